"""Restores a store from the chunks of a snapshot, in small portions, and verifies it."""

import re
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain, compress, repeat
from operator import is_, itemgetter
from typing import Any, Final

import msgpack
from crc32c import crc32c

from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import RevisionAuthors
from raftkv.kvstore.digest import Record
from raftkv.kvstore.displaced_changes import AccountChange
from raftkv.kvstore.feature_levels import ACCOUNTS_LEVEL
from raftkv.kvstore.history import SEGMENT_BYTES, SEGMENT_REVISIONS, History, RevisionTimes, WrongHistory
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.locks import Locks
from raftkv.kvstore.records import Records
from raftkv.kvstore.revision_slots import (
    RECORD_BYTES,
    Block,
    LargeRevision,
    Previous,
    Slot,
    sorted_blocks,
    stored_revision,
    value_bytes,
    without_value,
)
from raftkv.kvstore.sessions import Sessions
from raftkv.kvstore.snapshot_chunks import (
    ACCOUNTS,
    AUTHORS,
    CHUNK_NUMBERS,
    COUNTERS_TABLE,
    END,
    HISTORY,
    LEASES,
    MARKS,
    RECORDS,
    SESSIONS,
    TICKETS,
    SnapshotError,
    SnapshotHeader,
    account_tables,
)
from raftkv.kvstore.store import Store
from raftkv.kvstore.work_steps import PORTION_KEYS, SHARDS, ShardedDict, Steps

POSTPONED_CHUNKS: Final = 128  #: the default history fits; more would be a long wait for a read that needs them
_HISTORY_START: Final = msgpack.packb((HISTORY, 0, ()))[:-1]
# In msgpack, ``True`` and then the next change or the end. Keys, values and numbers can contain these bytes, too.
_POSSIBLE_DELETION: Final = re.compile(rb"\xc3(?:[\x91\x94]|\Z)")

_Changes = tuple[tuple[Any, ...], ...]


class Restorer:
    """Takes the chunks of a :class:`~raftkv.kvstore.snapshot_chunks.SnapshotView` in order.

    Each :meth:`feed` takes a few milliseconds. After an error, the restorer must not be used any more.

    :ivar header: the content of the first chunk; ``None`` before it.
    """

    def __init__(self, make_records: type[Records] = Records) -> None:
        self.header: SnapshotHeader | None = None
        self._leases = Leases()
        self._locks = Locks()
        self._records = make_records(self._leases)
        self._history_restorer: HistoryRestorer | None = None
        self._revision_times = RevisionTimes()
        self._sessions = Sessions()
        self._accounts = Accounts()
        self._authors = RevisionAuthors()
        self._chunks = 0
        self._checksum = 0
        self._ended = False

    def feed(self, chunk: bytes) -> None:
        """Process the next chunk.

        :raises SnapshotError: it is malformed or out of order.
        """
        try:
            self._feed(self._unpack(chunk), chunk)
        except SnapshotError, MemoryError:
            raise
        except Exception as error:
            # Malformed data can raise many kinds of exceptions here.
            raise SnapshotError(f"chunk {self._chunks} of the snapshot is malformed: {error!r}") from error
        self._chunks += 1
        self._checksum = crc32c(chunk, self._checksum)

    def finish(self) -> Store:
        """Return the store after all chunks.

        :raises SnapshotError: chunks are missing, or the content does not match the header.
        """
        header = self.header
        if header is None or not self._ended:
            raise SnapshotError(f"the snapshot is incomplete: it ends after {self._chunks} chunks")
        promised = (header.keys, header.leases, header.tickets, header.sessions)
        found = (len(self._records), len(self._leases), len(self._locks), len(self._sessions))
        if found != promised:
            raise SnapshotError(
                f"the snapshot holds {found} keys, leases, tickets, sessions, its header says {promised}"
            )
        try:
            self._finish_history()
        except ValueError as error:
            raise SnapshotError(f"the history of the snapshot is incomplete: {error}") from error
        store = Store.restored(
            header,
            records=self._records,
            leases=self._leases,
            locks=self._locks,
            sessions=self._sessions,
            revision_times=self._revision_times,
            accounts=self._accounts,
            authors=self._authors,
        )
        if store.digest() != header.digest:
            raise SnapshotError(f"the digest of the restored state is {store.digest()}, not {header.digest}")
        return store

    def _unpack(self, chunk: bytes) -> Any:
        return _unpacked(chunk)

    def _finish_history(self) -> None:
        self._records.history = self._history().finish()

    def _history(self) -> HistoryRestorer:
        if self._history_restorer is None:
            header = self.header
            assert header is not None  # for mypy: the header is the first chunk
            self._history_restorer = HistoryRestorer(
                self._records, revision=header.revision, compact_revision=header.compact_revision
            )
        return self._history_restorer

    def _feed(self, chunk: tuple[Any, ...], packed: bytes) -> None:
        if self.header is None:
            self.header = SnapshotHeader.unpacked(chunk)
            return
        if self._ended:
            raise SnapshotError("the snapshot has chunks after its end")
        kind, *contents = chunk
        if kind == RECORDS:
            self._feed_records(*contents)
        elif kind == MARKS:
            self._revision_times.restore(*contents)
        elif kind == SESSIONS:
            self._feed_sessions(*contents)
        elif kind == ACCOUNTS and self.header.feature_level >= ACCOUNTS_LEVEL:
            self._feed_table(*contents)
        elif kind == AUTHORS and self.header.feature_level >= ACCOUNTS_LEVEL:
            self._authors.restore(*contents)
        elif kind == END:
            self._feed_end(*contents)
        else:
            self._feed_of_namespace(packed, kind, *contents)

    def _feed_of_namespace(self, packed: bytes, kind: int, namespace: int, contents: tuple[Any, ...]) -> None:
        _check_namespace(namespace)
        if kind == HISTORY:
            self._feed_history(contents, packed)
        elif kind == LEASES:
            self._leases.restore(contents)
        elif kind == TICKETS:
            self._locks.restore(contents)
        else:
            raise SnapshotError(f"chunk {self._chunks} of the snapshot has the unknown kind {kind!r}")

    def _feed_history(self, changes: tuple[tuple[Any, ...], ...], packed: bytes) -> None:
        self._history().feed(changes, self._records.get)

    def _feed_records(self, namespace: int, keys: tuple[bytes, ...], records: tuple[Record, ...]) -> None:
        _check_namespace(namespace)
        if self._history_restorer is not None:
            raise SnapshotError("records follow the history of the snapshot")
        # With an object for each number, small records would take an eighth more memory than before the restart.
        numbers: dict[int, int] = {}
        same = numbers.setdefault
        self._records.extend(
            keys,
            [
                (value, same(created, created), same(modified, modified), version, lease)
                for value, created, modified, version, lease in records
            ],
        )

    def _feed_sessions(self, sessions: tuple[Any, ...]) -> None:
        for session in sessions:
            self._sessions.restore(session)

    def _feed_table(self, number: int, rows: tuple[tuple[Any, ...], ...]) -> None:
        table, make_row = account_tables(self._accounts, self._leases)[number]
        for fields in rows:
            if number != COUNTERS_TABLE or type(fields[1]) is not tuple:
                table.set(fields[0], make_row(*fields))
            elif len(fields[1][0]) == 2:
                self._leases.foreign_keys.update(fields[1])
            else:
                for change in fields[1]:
                    self._accounts.displaced.add(AccountChange(*change))

    def _feed_end(self, chunks: int, checksum: int) -> None:
        if (chunks, checksum) != (self._chunks, self._checksum):
            raise SnapshotError(
                f"the snapshot has {self._chunks} chunks, or other ones than the {chunks} that its end states"
            )
        self._ended = True


class StartRestorer(Restorer):
    """Restores the first state of a process, and leaves the history to :meth:`Store.load_history`.

    The checksums and the digest are verified as usual. Whether the changes are well-formed and fit the records is
    checked when they are loaded, which precedes any use of them.
    """

    def __init__(self) -> None:
        super().__init__()
        self._postponed: deque[bytes | _Changes] = deque()

    def _unpack(self, chunk: bytes) -> Any:
        """Treat a history chunk without deletions as empty: only deletions are needed before the history is loaded."""
        if chunk.startswith(_HISTORY_START) and not _POSSIBLE_DELETION.search(chunk):
            return (HISTORY, 0, ())
        return _unpacked(chunk)

    def _feed_history(self, changes: tuple[tuple[Any, ...], ...], packed: bytes) -> None:
        self._history().add_tombstones(changes)
        self._postponed.append(changes or packed)  # unpacked again, the keys of tombstones would be in memory twice
        if len(self._postponed) > POSTPONED_CHUNKS:
            self._history().feed(_changes_of(self._postponed.popleft()), self._records.get)

    def _finish_history(self) -> None:
        restorer = self._history()
        self._records.history = History.restored((), restorer.revision + 1)
        self._records.history.postpone(_load_history(restorer, self._postponed, self._records))


def _load_history(restorer: HistoryRestorer, chunks: deque[bytes | _Changes], records: Records) -> Steps[History]:
    """Load one chunk in each step, while the records change."""
    try:
        while chunks:
            restorer.feed(_changes_of(chunks.popleft()), partial(records.find_at, revision=restorer.revision))
            yield
        return restorer.finish()
    except Exception as error:
        # Malformed data can raise many kinds of exceptions. A ValueError must not pass for an invalid command.
        raise WrongHistory() from error


def _changes_of(postponed: bytes | _Changes) -> _Changes:
    return _unpacked(postponed)[2] if isinstance(postponed, bytes) else postponed


def _unpacked(chunk: bytes) -> Any:
    # msgpack allocates the stated length of each array, and a thousand may be nested.
    return msgpack.unpackb(chunk, use_list=False, max_array_len=CHUNK_NUMBERS, max_map_len=0, max_ext_len=0)


def _check_namespace(namespace: int) -> None:
    if namespace != 0:
        raise SnapshotError(f"the snapshot has the unknown namespace {namespace!r}")


class HistoryRestorer:
    """Builds a history from the changes of a snapshot, which come with the newest first.

    A snapshot has only the previous record of each change. Going back from the current records, the new record of a
    change is always known already. So each record is stored once in the snapshot, and is one object in memory.

    :param records: all records at ``revision``; it gets the tombstones.
    :param compact_revision: the oldest revision in the snapshot; 0 if nothing was compacted.
    """

    def __init__(self, records: Records, *, revision: int, compact_revision: int) -> None:
        self._records = records
        self.revision = revision
        self._oldest = max(compact_revision, 1)
        self._current = revision + 1  # the revision of the last change so far
        self._slots: list[Slot] = []  # of this revision, the last one first
        self._blocks: list[Block] = []  # with its later slots, if there are many; likewise
        self._segment: list[Block] = []  # the newest first
        self._segment_bytes = 0  # memory of the records that it has written
        self._history = History.restored((), revision + 1)
        self._expected: ShardedDict[Previous] = ShardedDict()  # the states of keys whose changes have yet to come

    def add_tombstones(self, changes: tuple[tuple[Any, ...], ...]) -> None:
        """Add the tombstones of further changes ahead of :meth:`feed`, since writes need them."""
        records, shared = self._records, 0
        for revision, key, _, _ in compress(changes, map(is_, map(itemgetter(-1), changes), repeat(True))):
            if type(key) is bytes and records.get(key) is None and records.tombstones.revisions.get(key) is None:
                shared = shared if revision == shared else revision  # one object for the keys of a large delete
                records.tombstones.add(key, shared)
                self._expected[key] = shared

    def feed(self, changes: Iterable[tuple[Any, ...]], get: Callable[[bytes], Record | None]) -> None:
        """Process further changes.

        :param get: returns the record of a key at :attr:`revision`.
        :raises ValueError: they do not follow the previous ones; likewise :exc:`TypeError`.
        """
        # The usual change needs only one call of a Python function, since this loop is a large part of a restart.
        slots, segment, oldest = self._slots, self._segment, self._oldest
        shards, large_bytes = self._expected.shards, self._records.large_bytes
        same = dict[int, int]().setdefault  # one object for equal numbers, which saves memory
        for change in changes:
            revision = change[0]
            if revision != self._current or not slots or len(change) == 1:
                if revision != self._current - 1 or revision < oldest:
                    raise ValueError(f"revision {revision!r} follows {self._current}")
                self._current = revision
                if len(slots) == 1 and not self._blocks:
                    segment.append(slots.pop())
                else:
                    self._end_revision()
                if len(segment) >= SEGMENT_REVISIONS or self._segment_bytes >= SEGMENT_BYTES:
                    self._end_segment()
                if len(change) == 1:
                    segment.append(stored_revision(()))
                    continue
            elif len(slots) == PORTION_KEYS:
                self._end_block()
            _, key, previous, deleted = change
            expected = shards[hash(key) % SHARDS]
            since = expected.pop(key, None) or get(key)
            record = since if deleted is False and type(since) is tuple and since[2] == revision else None
            if record is None:
                self._check_deletion(revision, key, since, deleted)
                if type(previous) is tuple:  # deleted records may be most of the state
                    value, created, modified, version, lease = previous
                    previous = (value, same(created, created), same(modified, modified), version, same(lease, lease))
            elif type(value := record[0]) is bytes and len(value) < large_bytes:
                self._segment_bytes += RECORD_BYTES + len(key) + len(value)
            else:
                self._segment_bytes += RECORD_BYTES + len(key) + value_bytes(record)
                record = without_value(record, large_bytes)
            if previous is not None or record is None or record[3] != 1:
                if type(previous) is tuple:
                    if len(previous[0]) >= large_bytes:
                        previous = without_value(previous, large_bytes)
                    elif record is not None and previous[0] == record[0]:
                        # One object, as after etcd's ignore_value. Copies could exceed the memory at each start.
                        previous = (record[0], *previous[1:])
                if not _can_precede(previous, record, revision):
                    raise ValueError(f"before revision {revision}, {key!r} cannot have been {previous!r}")
                if (previous if type(previous) is int else previous[2]) >= oldest:
                    expected[key] = previous
            slots.append((key, record, previous))

    def finish(self) -> History:
        """Return the history.

        :raises ValueError: it is incomplete.
        """
        if self._current > self._oldest:
            raise ValueError(f"it ends at revision {self._current}, not at {self._oldest}")
        if (key := min(self._expected, default=None)) is not None:
            raise ValueError(f"it has no change with the previous record of {key!r}")
        self._end_revision()
        self._end_segment()
        return self._history

    def _check_deletion(self, revision: int, key: bytes, since: Previous, deleted: bool) -> None:
        """Accept a change that is no put of the record ``since`` only as a deletion, and add its tombstone."""
        tombstones = self._records.tombstones
        if deleted is True and since is None and type(key) is bytes and tombstones.revisions.get(key) is None:
            tombstones.add(key, self._current)
        elif deleted is not True or since != revision:
            raise ValueError(
                f"revision {revision} cannot have been a change of {key!r}, which was {since!r} afterwards"
            )

    def _end_block(self) -> None:
        self._blocks += reversed(sorted_blocks(self._slots[::-1]))
        self._slots.clear()

    def _end_revision(self) -> None:
        if self._blocks:
            self._end_block()
            self._segment.append((LargeRevision(reversed(self._blocks)), None, None))
            self._blocks = []
        elif self._slots:
            self._segment.append(stored_revision(self._slots[::-1]))
            self._slots.clear()

    def _end_segment(self) -> None:
        segment = list(chain.from_iterable(reversed(self._segment)))
        self._history.prepend(segment, self._segment_bytes)
        self._segment_bytes = 0
        self._segment.clear()


def _can_precede(previous: Previous, record: Record | None, revision: int) -> bool:
    """Return whether a key that became ``record`` at a revision can have been ``previous`` before."""
    if type(previous) is tuple:
        _, created, modified, version, _ = previous
        return modified < revision and (record is None or (record[1], record[3]) == (created, version + 1))
    if record is None or record[3] != 1:
        return False
    return previous is None or (type(previous) is int and 0 < previous < revision)
