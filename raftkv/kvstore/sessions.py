"""Exactly-once writes: the results of each client's last writes, so that a repeated write is not applied again (B63).

A session keeps the results of the last :data:`~raftkv.kvstore.commands.SESSION_WINDOW` sequence numbers, counted from
the largest one; they may arrive in any order. Sessions have a last write time in cluster time and are removed only by a
command in the log, so that all nodes have the same ones (B34, B40).

A result is stored as one bytes object, with its fingerprint. Tuples would make the garbage collector visit a thousand
objects for each client. ``docs/decisions/full-memory.md`` says what bounds their memory.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

import msgpack
from crc32c import crc32c

from raftkv.kvstore import digest
from raftkv.kvstore.commands import (
    ANSWER_NOT_KEPT,
    FINGERPRINT_BYTES,
    MAX_KEPT_ANSWER_BYTES,
    PUT,
    SEQUENCE_REUSED,
    SESSION,
    SESSION_WINDOW,
    SMALL_ANSWER_BYTES,
    Command,
    Result,
    prefix_range,
)
from raftkv.kvstore.namespaces import OWNED_SESSION, session_group
from raftkv.kvstore.ordered_keys import OrderedKeys

_SEQUENCE_OFFSET = digest.SEQUENCE_OFFSET
_TOKEN_OFFSET = digest.TOKEN_OFFSET
_FREED_AT_ONCE: Final = 8 * SESSION_WINDOW  # results of removed sessions that each entry frees; takes about 0.5 ms
_SESSION_COST: Final = 8  # freeing a session takes as long as freeing so many results
_SESSION_BYTES: Final = 600  # memory of a session without its id and its results
_ANSWER_BYTES: Final = 140  # memory of a small result, and of a large one without its bytes
_HEAD_BYTES: Final = 11  # of a packed result up to its revision

PackedSession = tuple[bytes, int, tuple[tuple[int, bytes], ...]]  #: client id, last write time, sequences and answers


class Session:
    """The last results of one client.

    :ivar token: the factor of the client in the digest.
    :ivar last_write_ms: cluster time of the last command in this session.
    :ivar highest: the largest sequence number so far; -1 at first.
    :ivar answers: fingerprint and packed result by sequence number; at most one window.
    :ivar weight: the sum of the session in the digest, before the multiplication with the token.
    :ivar group: the number of its namespace as text.
    :ivar large_bytes: the size of the answers above ``SMALL_ANSWER_BYTES``.
    :ivar counted_bytes: the memory of the answers, as far as the sums of :class:`Sessions` include it.
    """

    __slots__ = ("answers", "counted_bytes", "group", "highest", "large_bytes", "last_write_ms", "token", "weight")

    def __init__(self, token: int, last_write_ms: int, group: bytes = b"0") -> None:
        self.token = token
        self.group = group
        self.large_bytes = self.counted_bytes = 0
        self.last_write_ms = last_write_ms
        self.highest = -1
        self.answers: dict[int, bytes] = {}
        self.weight = digest.LAST_WRITE * last_write_ms

    def copy(self) -> Session:
        """Return an independent copy for a snapshot."""
        twin = Session(self.token, self.last_write_ms)
        twin.highest = self.highest
        twin.answers = self.answers.copy()
        twin.weight = self.weight
        return twin

    def is_repeat(self, sequence: int) -> bool:
        """Return whether a command with this number is answered without being executed."""
        return sequence in self.answers or sequence <= self.highest - SESSION_WINDOW

    def packed(self, client_id: bytes) -> PackedSession:
        """Return the session as it is in a snapshot."""
        return client_id, self.last_write_ms, tuple(sorted(self.answers.items()))

    def _evict(self, highest: int) -> int:
        """Remove the results that leave the window when it moves up to ``highest``; return their weight."""
        floor = highest - SESSION_WINDOW
        answers = self.answers
        moved = highest - self.highest
        gone: Iterable[int]
        if moved <= len(answers):
            gone = range(max(floor - moved, -1) + 1, floor + 1)
        else:
            gone = [sequence for sequence in answers if sequence <= floor]
        weight = 0
        for sequence in gone:
            kept = answers.pop(sequence, None)
            if kept is not None:
                weight += digest.answer_weight(sequence, kept)
                if len(kept) > SMALL_ANSWER_BYTES:
                    self.large_bytes -= len(kept)
        return weight


class Sessions:
    """All sessions, their sum in the digest, and the old sessions that a snapshot still needs.

    :ivar weight: sum over the sessions of token times weight.
    :ivar size_bytes: their approximate memory.
    :ivar large_bytes: the part of it that :meth:`forget_answers` can free.
    """

    __slots__ = (
        *("_by_client", "_client_ids", "_counts", "_dropped", "_frontier", "_pack", "_preserved", "_sizes"),
        *("large_bytes", "size_bytes", "weight"),
    )

    def __init__(self) -> None:
        self.weight = self.size_bytes = self.large_bytes = 0
        self._by_client: dict[bytes, Session] = {}
        self._client_ids = OrderedKeys()  # sorting them for each snapshot could take 0.1 s
        self._counts: Counter[bytes] = Counter()  # by namespace
        self._sizes: Counter[bytes] = Counter()  # likewise
        self._pack = msgpack.Packer().pack
        # During a snapshot: copies of the sessions that have changed since, and the last client id that it has read.
        self._preserved: dict[bytes, Session] | None = None
        self._frontier = b""
        self._dropped: list[Session] = []

    def __len__(self) -> int:
        return len(self._by_client)

    def __contains__(self, client_id: bytes) -> bool:
        return client_id in self._by_client

    def count_in(self, namespace: int) -> int:
        """Return the number of sessions in a namespace."""
        return self._counts[b"%d" % namespace]

    def bytes_in(self, namespace: int) -> int:
        """Return the approximate memory of the sessions in a namespace."""
        return self._sizes[b"%d" % namespace]

    def get(self, client_id: bytes) -> Session | None:
        """Return the session of a client; only for reading."""
        return self._by_client.get(client_id)

    def with_large_answers(self) -> list[tuple[bytes, Session]]:
        """Return the sessions that have large answers, with their client ids; only for reading."""
        return [item for item in self._by_client.items() if item[1].large_bytes]

    def position(self, client_id: bytes) -> tuple[int, int]:
        """Return the largest sequence number and the last write time of a client; -1 and 0 without a session."""
        session = self._by_client.get(client_id)
        return (-1, 0) if session is None else (session.highest, session.last_write_ms)

    def touch(self, client_id: bytes, now_ms: int) -> Session:
        """Return the session of a client, and set its last write time to ``now_ms``. Create it if there is none.

        It must be called for every command of a session before the session is changed. A repeated write renews the
        session, too, since its client is still active.

        :param now_ms: cluster time, not earlier than in previous calls.
        """
        session = self._by_client.get(client_id)
        if session is None:
            return self._begin(client_id, now_ms)
        preserved = self._preserved
        if preserved is not None and client_id >= self._frontier and client_id not in preserved:
            preserved[client_id] = session.copy()
        if session.last_write_ms != now_ms:
            grown = digest.LAST_WRITE * (now_ms - session.last_write_ms)
            session.last_write_ms = now_ms
            session.weight += grown
            self.weight += session.token * grown
        return session

    def _begin(self, client_id: bytes, now_ms: int) -> Session:
        session = self._by_client[client_id] = Session(digest.token(client_id), now_ms, session_group(client_id))
        self._client_ids.add(client_id)
        self._counts[session.group] += 1
        self._resize(session.group, _SESSION_BYTES + len(client_id))
        self.weight += session.token * session.weight
        return session

    def remember(self, session: Session, sequence: int, fingerprint: bytes, result: Result) -> None:
        """Keep the result of a command, and remove the results that leave the window.

        :param session: returned by :meth:`touch` for the same command.
        """
        answer = self._pack(result)
        if len(answer) > MAX_KEPT_ANSWER_BYTES:
            answer = self._pack((ANSWER_NOT_KEPT, result[1]))  # only transactions have such results, with a revision
        kept = fingerprint + answer
        grown = digest.answer_weight(sequence, kept)
        answers, large_before = session.answers, session.large_bytes
        if sequence > session.highest:
            if sequence >= SESSION_WINDOW and answers:
                grown -= session._evict(sequence)
            session.highest = sequence
        answers[sequence] = kept
        if len(kept) > SMALL_ANSWER_BYTES:
            session.large_bytes += len(kept)
        self.large_bytes += session.large_bytes - large_before
        self._add(session, grown)

    def forget_answers(self, client_id: bytes, keep_bytes: int) -> int:
        """Execute a ``FORGET_ANSWERS``, and return the number of replaced results.

        Their sequence numbers and fingerprints stay, so no repeat is applied. The session is not renewed.
        """
        if (session := self._by_client.get(client_id)) is None:
            return 0
        self.touch(client_id, session.last_write_ms)
        answers, count, grown = session.answers, 0, 0
        for sequence in sorted(sequence for sequence, kept in answers.items() if len(kept) > SMALL_ANSWER_BYTES):
            if session.large_bytes <= keep_bytes:
                break
            kept = answers[sequence]
            answers[sequence] = kept[:FINGERPRINT_BYTES] + self._pack((ANSWER_NOT_KEPT, _revision_of(kept)))
            grown += digest.answer_weight(sequence, answers[sequence]) - digest.answer_weight(sequence, kept)
            session.large_bytes -= len(kept)
            self.large_bytes -= len(kept)
            count += 1
        self._add(session, grown)
        return count

    def carry_out(
        self,
        commands: Sequence[Command],
        now_ms: int,
        results: list[Result],
        *,
        put: Callable[[Command], Result],
        other: Callable[[Command], Result],
    ) -> None:
        """Execute the commands of an entry, and append their results.

        Most commands of an entry with sessions are plain puts with consecutive numbers of one client. For these,
        :meth:`touch` and :meth:`remember` are written out here, with one update of the digest for several commands.

        :param put: executes a plain ``PUT``.
        :param other: executes any other command, with its session if it has one.
        """
        pack, present, session, grown = self._pack, None, None, 0
        for command in commands:
            if command[0] == SESSION:
                _, client_id, sequence, fingerprint, inner = command
                if session is None or client_id != present:
                    self._add(session, grown)
                    grown = 0
                    session, present = self.touch(client_id, now_ms), client_id
                if (
                    sequence == session.highest + 1
                    and type(sequence) is int
                    and len(fingerprint) == FINGERPRINT_BYTES
                    and len(inner) == 4
                    and inner[0] == PUT
                ):
                    result = put(inner)
                    results.append(result)
                    kept = fingerprint + pack(result)
                    grown += (sequence + _SEQUENCE_OFFSET) * (crc32c(kept) + _TOKEN_OFFSET)
                    answers, left = session.answers, sequence - SESSION_WINDOW
                    gone = answers.pop(left, None)
                    if gone is not None:
                        grown -= (left + _SEQUENCE_OFFSET) * (crc32c(gone) + _TOKEN_OFFSET)
                        if len(gone) > SMALL_ANSWER_BYTES:
                            session.large_bytes -= len(gone)
                            self.large_bytes -= len(gone)
                    answers[sequence] = kept
                    session.highest = sequence
                    continue
            self._add(session, grown)
            session, grown = None, 0
            results.append(other(command))
        self._add(session, grown)

    def _add(self, session: Session | None, grown: int) -> None:
        """Add to the sum of a session in the digest, and count the memory of its answers."""
        if session is not None:
            session.weight += grown
            self.weight += session.token * grown
            if size_bytes := _ANSWER_BYTES * len(session.answers) + session.large_bytes - session.counted_bytes:
                session.counted_bytes += size_bytes
                self._resize(session.group, size_bytes)

    def _resize(self, group: bytes, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self._sizes[group] += size_bytes

    def idle_before(self, before_ms: int, limit: int) -> int:
        """Return the argument for the next :meth:`expire`; 0 if no session is idle.

        :param before_ms: sessions with an earlier last write are idle.
        :param limit: how many sessions to remove together. It can be exceeded if their last writes have the same time.
        """
        times = [session.last_write_ms for session in self._by_client.values() if session.last_write_ms < before_ms]
        if len(times) > limit:
            times.sort()
            return times[limit - 1] + 1
        return before_ms if times else 0

    def expire(self, before_ms: int) -> int:
        """Remove the sessions whose last write was before a cluster time; return their number."""
        idle = [item for item in self._by_client.items() if item[1].last_write_ms < before_ms]
        return self._remove(idle)

    def remove_prefix(self, prefix: bytes) -> None:
        """Remove the sessions whose client ids have a prefix."""
        self._remove([item for item in self._by_client.items() if item[0].startswith(prefix)])

    def remove_in(self, namespace: int, limit: int) -> int:
        """Remove the first ``limit`` sessions of a namespace other than ``default``; return their number."""
        runs = self._client_ids.runs(*prefix_range(b"%b%d," % (OWNED_SESSION, namespace)))
        return self._remove([(each, self._by_client[each]) for each in islice(chain.from_iterable(runs), limit)])

    def _remove(self, idle: list[tuple[bytes, Session]]) -> int:
        preserved = self._preserved
        for client_id, session in idle:
            if preserved is not None and client_id >= self._frontier:
                preserved.setdefault(client_id, session)
            del self._by_client[client_id]
            self._client_ids.remove(client_id)
            self.weight -= session.token * session.weight
            self.large_bytes -= session.large_bytes
            self._resize(session.group, -_SESSION_BYTES - len(client_id) - session.counted_bytes)
            self._dropped.append(session)
        self._counts -= Counter(session.group for _, session in idle)
        self._sizes = +self._sizes  # without the namespaces that have none left
        return len(idle)

    def reap(self) -> None:
        """Free the memory of some removed sessions, since freeing thousands at once would be a pause."""
        if self._dropped:
            _free(self._dropped.pop, len(self._dropped), _FREED_AT_ONCE)

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` results of a state that is no longer used; return whether sessions are left."""
        by_client = self._by_client
        _free(lambda: by_client.popitem()[1], len(by_client), limit)
        return self._client_ids.discard(limit) or bool(by_client)

    def restore(self, packed: PackedSession) -> None:
        """Add a session of a snapshot.

        :raises ValueError: the client has a session already, or the results exceed a window.
        :raises TypeError: a value has the wrong type.
        """
        client_id, last_write_ms, answers = packed
        if client_id in self._by_client:
            raise ValueError(f"client {client_id!r} has two sessions")
        session = self._begin(client_id, last_write_ms)
        session.answers = dict(answers)
        session.highest = max(session.answers, default=-1)
        if len(session.answers) != len(answers) or any(s <= session.highest - SESSION_WINDOW for s in session.answers):
            raise ValueError(f"the answers of client {client_id!r} do not fit into a window")
        session.large_bytes = sum([len(kept) for _, kept in answers if len(kept) > SMALL_ANSWER_BYTES])
        self.large_bytes += session.large_bytes
        self._add(session, sum([digest.answer_weight(sequence, kept) for sequence, kept in answers]))

    def capture(self) -> Iterator[PackedSession]:
        """Yield all current sessions by client id, even if writes follow before they are read. There may be one capture
        at a time.

        :meth:`end_capture` must follow, even if not all sessions were read.
        """
        self._preserved, self._frontier = {}, b""
        return self._draw(self._preserved, self._client_ids.share())

    def end_capture(self) -> None:
        """Stop keeping old sessions for a snapshot."""
        self._preserved = None
        self._client_ids.unshare()

    def _draw(self, preserved: dict[bytes, Session], blocks: Iterator[list[bytes]]) -> Iterator[PackedSession]:
        for client_id in chain.from_iterable(blocks):
            self._frontier = client_id
            session = preserved.pop(client_id, None)
            yield (self._by_client[client_id] if session is None else session).packed(client_id)


def _free(pop: Callable[[], Session], count: int, limit: int) -> None:
    """Free sessions with a total of about ``limit`` results.

    :param pop: removes one of ``count`` sessions and returns it.
    """
    while count and limit > 0:
        limit -= len(pop().answers) + _SESSION_COST
        count -= 1


def _revision_of(kept: bytes) -> int:
    """Return the revision in a large result, without unpacking its records."""
    unpacker = msgpack.Unpacker(max_buffer_size=_HEAD_BYTES)
    unpacker.feed(kept[FINGERPRINT_BYTES : FINGERPRINT_BYTES + _HEAD_BYTES])
    unpacker.read_array_header()
    unpacker.skip()
    revision: int = unpacker.unpack()
    return revision


def recall(kept: bytes, fingerprint: bytes) -> Result:
    """Return the stored result, or an error if the sequence number was used for another command.

    :param kept: fingerprint and packed result, from :attr:`Session.answers`.
    """
    if kept[:FINGERPRINT_BYTES] != fingerprint:
        return (SEQUENCE_REUSED,)
    answer: Result = msgpack.unpackb(kept[FINGERPRINT_BYTES:], use_list=False)
    return answer
