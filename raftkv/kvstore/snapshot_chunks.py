"""A snapshot of the state at one moment, created in small portions while writes continue (B48).

A snapshot is a sequence of chunks. Each one is a msgpack array whose first element is its kind:

- ``(HEADER, format version, revision, applied index, cluster time, compact revision, last number, keys, leases,
  tickets, sessions, digest)``, and from feature level 1 on also ``feature level, ((member, alarm), ...)``.
  In a restored or recovered cluster, these are followed by the :class:`~raftkv.kvstore.origin.Origin`;
- ``(RECORDS, namespace, keys, records)``, sorted by key across all chunks;
- ``(HISTORY, namespace, ((revision, key, previous, whether it was deleted), ...))``, from the current revision back to
  the compact one. A revision without changes has only its number. ``previous`` is the previous record, the revision
  that deleted the key, or ``None``; the new record of each change is known from the chunks before it;
- ``(LEASES, namespace, ((number, ttl, deadline, kind), ...))``, by number;
- ``(TICKETS, namespace, ((number, name, token, lease, ttl, deadline, key, value[, label]), ...))``, by number;
- ``(MARKS, ((cluster time, revision), ...))``;
- ``(SESSIONS, ((client id, last write time, ((sequence, fingerprint + packed result), ...)), ...))``, by client id;
- from feature level 2 on, ``(ACCOUNTS, table, rows)`` for each of :func:`account_tables`, and ``(AUTHORS, ((first
  revision, Unix time, (user, token, address)), ...))``. Displaced changes of the accounts precede the tables as
  ``(ACCOUNTS, COUNTERS_TABLE, ((LAST_CHANGE, changes),))``. Revision ad3ab6f takes that for a row of the counters and
  replaces it with the real one, so they need no higher level. The keys that administrators have attached to the
  leases of others follow them in the same way, as pairs of key and lease;
- ``(END, number of chunks before this one, their checksum)``.

Equal states have equal bytes, however they were reached (B40). A new kind of chunk requires a new feature level;
readers refuse unknown versions, levels and kinds.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final

import msgpack
from crc32c import crc32c

from raftkv.kvstore.accounts import LAST_CHANGE, Accounts
from raftkv.kvstore.callers import Authorship
from raftkv.kvstore.digest import MODULUS, DigestedTable, Record, records_sum
from raftkv.kvstore.displaced_changes import AccountChange
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.kvstore.history import Mark
from raftkv.kvstore.leases import Leases, PackedLease
from raftkv.kvstore.locks import PackedTicket
from raftkv.kvstore.origin import Origin
from raftkv.kvstore.revision_slots import Slot
from raftkv.kvstore.sessions import PackedSession

SNAPSHOT_VERSION: Final = 2  #: at feature level 0
LEVEL_SNAPSHOT_VERSION: Final = 3  #: from feature level 1 on
ORIGIN_SNAPSHOT_VERSION: Final = 4  #: of a restored or recovered cluster

# Kinds of chunks: part of the format.
HEADER: Final = 0
RECORDS: Final = 1
SESSIONS: Final = 2
END: Final = 3
HISTORY: Final = 4
LEASES: Final = 5
TICKETS: Final = 6
MARKS: Final = 7
ACCOUNTS: Final = 8
AUTHORS: Final = 9

COUNTERS_TABLE: Final = 7  #: the place of ``Accounts.counters`` in :func:`account_tables`

# The sizes of chunks are part of the format, too, since equal states have equal bytes.
CHUNK_RECORDS: Final = 1000
CHUNK_BYTES: Final = 256 * 1024  # of keys and values; the record that reaches this limit is the last one of its chunk
CHUNK_CHANGES: Final = 1000
CHUNK_FOREIGN_KEYS: Final = 64
CHUNK_NUMBERS: Final = 4096  # leases, tickets, marks
CHUNK_ANSWERS: Final = 2048  # of sessions; the session that reaches this limit is the last one of its chunk
LARGE_CHUNK_BYTES: Final = 4 * 1024 * 1024  # likewise of tickets and sessions; ordinary ones end by their number first


def account_tables(accounts: Accounts, leases: Leases) -> list[tuple[DigestedTable[Any, Any], Callable[..., Any]]]:
    """Return the tables of feature level 2 in the order of their numbers, as :meth:`Accounts.tables` does."""
    return [(leases.owners, lambda number, user, namespace: (number, user, namespace)), *accounts.tables()]


class SnapshotError(ValueError):
    """The chunks are not a complete snapshot: they are damaged, truncated or of an unknown format."""


class LaterFormat(SnapshotError):
    """A later release has written the snapshot. That is no damage, so a node must not replace the file."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHeader:
    """The first chunk of a snapshot.

    :ivar revision: revision of the store; the other fields also have the values at the moment of the snapshot.
    :ivar applied_index: the last entry of the log that is included.
    :ivar last_number: the last number of a lease or ticket.
    :ivar keys: number of records in the snapshot; likewise ``leases``, ``tickets`` and ``sessions``.
    :ivar digest: of the state, see :meth:`raftkv.kvstore.store.Store.digest`.
    :ivar feature_level: in use; likewise ``alarms`` and ``origin``.
    """

    revision: int
    applied_index: int
    cluster_time_ms: int
    compact_revision: int
    last_number: int
    keys: int
    leases: int
    tickets: int
    sessions: int
    digest: str
    feature_level: int = 0
    alarms: tuple[tuple[int, int], ...] = ()
    origin: Origin | None = None

    def pack(self) -> bytes:
        """Return the first chunk."""
        version, more = SNAPSHOT_VERSION, list[Any]()
        if self.origin:
            version, more = ORIGIN_SNAPSHOT_VERSION, [self.feature_level, self.alarms, self.origin]
        elif self.feature_level:
            version, more = LEVEL_SNAPSHOT_VERSION, [self.feature_level, self.alarms]
        packed: bytes = msgpack.packb(
            (
                HEADER,
                version,
                self.revision,
                self.applied_index,
                self.cluster_time_ms,
                self.compact_revision,
                self.last_number,
                self.keys,
                self.leases,
                self.tickets,
                self.sessions,
                self.digest,
                *more,
            )
        )
        return packed

    @classmethod
    def unpacked(cls, chunk: tuple[Any, ...]) -> SnapshotHeader:
        """Return the header from the first chunk.

        :param chunk: unpacked.
        :raises SnapshotError: it is malformed or has an unknown format version.
        """
        if chunk[0] != HEADER:
            raise SnapshotError("a snapshot must begin with its header")
        length = {SNAPSHOT_VERSION: 12, LEVEL_SNAPSHOT_VERSION: 14, ORIGIN_SNAPSHOT_VERSION: 15}.get(chunk[1])
        if length is None:
            raise LaterFormat(f"the snapshot has the unknown format version {chunk[1]!r}")
        feature_level, alarms = chunk[12:14] if length >= 14 else (0, ())
        origin = Origin(*chunk[14]) if length == 15 else None
        numbers = (*chunk[2:11], feature_level, *chain.from_iterable(alarms))
        if len(chunk) != length or not all(type(n) is int and n >= 0 for n in numbers) or type(chunk[11]) is not str:
            raise SnapshotError("the header of the snapshot is malformed")
        if feature_level > HIGHEST_LEVEL:
            raise LaterFormat(f"the snapshot has feature level {feature_level}, which needs a later version of raftkv")
        return cls(
            revision=chunk[2],
            applied_index=chunk[3],
            cluster_time_ms=chunk[4],
            compact_revision=chunk[5],
            last_number=chunk[6],
            keys=chunk[7],
            leases=chunk[8],
            tickets=chunk[9],
            sessions=chunk[10],
            digest=chunk[11],
            feature_level=feature_level,
            alarms=alarms,
            origin=origin,
        )


def record_chunks(source: Iterable[tuple[bytes, Record]], records_weight: int) -> Iterator[bytes]:
    """Yield the chunks of records that are in key order.

    :raises SnapshotError: they do not have this part of the digest.
    """
    pack, weight = msgpack.Packer().pack, 0
    keys: list[bytes] = []
    records: list[Record] = []
    chunk_bytes = 0
    for key, record in source:
        keys.append(key)
        records.append(record)
        chunk_bytes += len(key) + len(record[0])
        if chunk_bytes >= CHUNK_BYTES or len(keys) == CHUNK_RECORDS:
            weight += records_sum(keys, records)
            yield pack((RECORDS, 0, keys, records))
            keys, records, chunk_bytes = [], [], 0
    if (weight + records_sum(keys, records) - records_weight) % MODULUS:
        raise SnapshotError("the records do not match the digest of the state")
    if keys:
        yield pack((RECORDS, 0, keys, records))


def history_chunks(history: Iterable[tuple[int, Slot | None]], compact_revision: int) -> Iterator[bytes]:
    """Yield the chunks of the slots that :meth:`raftkv.kvstore.history.History.capture` yields."""
    pack = msgpack.Packer().pack
    changes: list[tuple[Any, ...]] = []
    chunk_bytes = 0
    for change in _changes(history, compact_revision):
        changes.append(change)
        if len(change) > 1:
            previous = change[2]
            chunk_bytes += len(change[1]) + (len(previous[0]) if type(previous) is tuple else 0)
        if chunk_bytes >= CHUNK_BYTES or len(changes) == CHUNK_CHANGES:
            yield pack((HISTORY, 0, changes))
            changes, chunk_bytes = [], 0
    if changes:
        yield pack((HISTORY, 0, changes))


def _changes(history: Iterable[tuple[int, Slot | None]], oldest: int) -> Iterator[tuple[Any, ...]]:
    for revision, slot in history:
        if slot is None:
            yield (revision,)
        else:
            key, record, previous = slot
            # Nodes remember deletions before the compact revision for different times; leave them out.
            known = previous if type(previous) is not int or previous >= oldest else None
            yield (revision, key, known, record is None)


def with_end(chunks: Iterable[bytes], before_end: Callable[[], object] = bool) -> Iterator[bytes]:
    """Yield all other chunks of a snapshot, and then the last one."""
    count = checksum = 0
    for chunk in chunks:
        count += 1
        checksum = crc32c(chunk, checksum)
        yield chunk
    before_end()
    yield msgpack.packb((END, count, checksum))


class SnapshotView:
    """The state at one moment as chunks, which are created when they are read. It can be read once.

    The store keeps the old data until the last chunk was read or :meth:`close` was called. Reading raises
    :exc:`SnapshotError` if the records do not match the digest, as after a memory error.

    :ivar header: the content of the first chunk.
    :ivar is_without_users: whether the cluster is open, and has no users.
    """

    def __init__(
        self,
        *,
        header: SnapshotHeader,
        is_without_users: bool,
        records: Iterator[tuple[bytes, Record]],
        records_weight: int,
        history: Iterator[tuple[int, Slot | None]],
        leases: Iterator[PackedLease],
        tickets: Iterator[PackedTicket],
        marks: Sequence[Mark],
        sessions: Iterator[PackedSession],
        tables: Sequence[Iterator[tuple[Any, ...]]],
        displaced: Sequence[AccountChange],
        foreign_keys: dict[bytes, int],
        authors: Iterator[Authorship],
        closed: Callable[[], None],
    ) -> None:
        """Create the view; for :meth:`raftkv.kvstore.store.Store.capture`.

        :param records: all records in key order; the other iterators have their own order.
        :param records_weight: their part of the digest.
        :param closed: called once, when nothing more will be read.
        """
        self.header = header
        self.is_without_users = is_without_users
        self._records = records
        self._records_weight = records_weight
        self._history = history
        self._leases = leases
        self._tickets = tickets
        self._marks = marks
        self._sessions = sessions
        self._tables = tables
        self._displaced = displaced
        self._foreign_keys = foreign_keys
        self._authors = authors
        self._closed: Callable[[], None] | None = closed
        self._chunks = self._make_chunks()

    def __iter__(self) -> Iterator[bytes]:
        return self._chunks

    def close(self) -> None:
        """End the snapshot; nothing more can be read. Closing twice is allowed."""
        self._chunks.close()
        self._end()

    def _end(self) -> None:
        if self._closed is not None:
            closed, self._closed = self._closed, None
            closed()

    def _make_chunks(self) -> Generator[bytes]:
        yield from with_end(
            chain(
                [self.header.pack()],
                record_chunks(self._records, self._records_weight),
                history_chunks(self._history, self.header.compact_revision),
                self._lease_chunks(),
                self._ticket_chunks(),
                self._mark_chunks(),
                self._session_chunks(),
                self._account_chunks(),
            ),
            self._end,
        )

    def _account_chunks(self) -> Iterator[bytes]:
        pack = msgpack.Packer().pack
        for start in range(0, len(self._displaced), CHUNK_CHANGES):
            yield pack((ACCOUNTS, COUNTERS_TABLE, ((LAST_CHANGE, self._displaced[start : start + CHUNK_CHANGES]),)))
        foreign = ((key, self._foreign_keys[key]) for key in sorted(self._foreign_keys))
        while pairs := list(islice(foreign, CHUNK_FOREIGN_KEYS)):
            yield pack((ACCOUNTS, COUNTERS_TABLE, ((LAST_CHANGE, pairs),)))
        for number, table in enumerate(self._tables):
            rows, rows_bytes = [], 0
            for row in table:
                rows.append(row)
                rows_bytes += len(pack(row))
                if rows_bytes >= CHUNK_BYTES or len(rows) == CHUNK_RECORDS:
                    yield pack((ACCOUNTS, number, rows))
                    rows, rows_bytes = [], 0
            if rows:
                yield pack((ACCOUNTS, number, rows))
        while authors := list(islice(self._authors, CHUNK_CHANGES)):
            yield pack((AUTHORS, authors))

    def _lease_chunks(self) -> Iterator[bytes]:
        while leases := list(islice(self._leases, CHUNK_NUMBERS)):
            yield msgpack.packb((LEASES, 0, leases))

    def _ticket_chunks(self) -> Iterator[bytes]:
        tickets: list[PackedTicket] = []
        chunk_bytes = 0
        for ticket in self._tickets:
            tickets.append(ticket)
            chunk_bytes += len(ticket[1]) + sum(map(len, ticket[6:]))
            if chunk_bytes >= LARGE_CHUNK_BYTES or len(tickets) == CHUNK_NUMBERS:
                yield msgpack.packb((TICKETS, 0, tickets))
                tickets, chunk_bytes = [], 0
        if tickets:
            yield msgpack.packb((TICKETS, 0, tickets))

    def _mark_chunks(self) -> Iterator[bytes]:
        if self._marks:
            yield msgpack.packb((MARKS, self._marks))

    def _session_chunks(self) -> Iterator[bytes]:
        pack = msgpack.Packer().pack
        sessions: list[PackedSession] = []
        answers = chunk_bytes = 0
        for session in self._sessions:
            sessions.append(session)
            answers += 1 + len(session[2])
            chunk_bytes += sum([len(kept) for _, kept in session[2]])
            if answers >= CHUNK_ANSWERS or chunk_bytes >= LARGE_CHUNK_BYTES:
                yield pack((SESSIONS, sessions))
                sessions, answers, chunk_bytes = [], 0, 0
        if sessions:
            yield pack((SESSIONS, sessions))
