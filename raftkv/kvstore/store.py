"""The replicated state machine: reads the state, takes snapshots, and passes the entries of the log to
:mod:`raftkv.kvstore.entry_execution`.
"""

from collections.abc import Callable, Collection, Iterator
from itertools import chain, islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from raftkv.errors import Compacted, FutureRevision, InvariantViolation, NoLeader
from raftkv.kvstore import ranges
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import RevisionAuthors
from raftkv.kvstore.commands import DEFAULT_LOCK_TTL_MS, MAX_RANGE_BYTES, Command, Result
from raftkv.kvstore.digest import Record
from raftkv.kvstore.entry_execution import AppliedWork, EntryExecution
from raftkv.kvstore.history import RevisionTimes
from raftkv.kvstore.holdings import Holdings
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.lock_delay import prolong_blockers
from raftkv.kvstore.locks import Locks, Ticket
from raftkv.kvstore.namespaces import Namespace
from raftkv.kvstore.origin import REVISION_MARGIN, Origin, default_margin
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.page_cache import EncodedPage, Encoding, PageCache
from raftkv.kvstore.read_results import Change, LeaseView, LockView, RangePage, TicketView
from raftkv.kvstore.records import Records
from raftkv.kvstore.sessions import Sessions
from raftkv.kvstore.snapshot_chunks import SnapshotHeader, SnapshotView, account_tables
from raftkv.kvstore.transactions import TransactionExecution, check_scans
from raftkv.kvstore.work_steps import PORTION_KEYS, Pauses, Steps, WorkBudget, complete

if TYPE_CHECKING:
    from raftkv.config import Limits
    from raftkv.kvstore.command_checks import CommandLimits


def _read_only(path: str) -> Any:
    """Return a property for an attribute of a part. It has no Python frame, since each request reads several."""
    return property(attrgetter(path))


class StateDiscarded(BaseUnreadable):
    """The records were freed, since a snapshot replaces them."""

    code = NoLeader.code

    def __str__(self) -> str:
        return "this node is loading a snapshot; ask another node"


class Store:
    """The keys with their history, sessions, leases, locks, accounts, and the cluster time.

    Only the methods that apply entries change the state. Reads return the state of this node at one moment; ReadIndex
    decides elsewhere when a caller may read. Ranges are ``start <= key < end``; ``b""`` for no upper end. Keys are
    stored ones, see :mod:`raftkv.kvstore.namespaces`.

    An entry with much work can be applied in steps. Between two steps, keys and history are those of the last complete
    revision, and the applied index and the digest are those before the entry.
    """

    __slots__ = ("_capture", "_continued", "_is_discarded", "_leases_and_locks", "_records", "_sessions", "_state")

    def __init__(self, make_records: type[Records] = Records) -> None:
        leases = Leases()
        records = make_records(leases)
        self._start(records, LeasesAndLocks(records=records, leases=leases, locks=Locks(), last_number=0), Sessions())

    def _start(self, records: Records, leases_and_locks: LeasesAndLocks, sessions: Sessions) -> None:
        self._records = records
        self._leases_and_locks = leases_and_locks
        self._sessions = sessions
        self._state = EntryExecution(records, leases_and_locks, sessions)
        self._continued = 0  # not part of the state; see take_continued()
        self._capture: SnapshotView | None = None
        self._is_discarded = False

    # -- the log -------------------------------------------------------------------------------------------------

    def apply(self, index: int, payload: bytes, *, is_awaited: bool = True) -> list[Result]:
        """Apply the commands of one entry and return their results.

        :param index: the entry's index in the log.
        :param payload: a batch of commands, see :func:`raftkv.kvstore.commands.pack_batch`.
        :param is_awaited: false if no client waits for the results. They may then have only their codes, since the
            records in them could exceed the memory. Sessions still keep whole answers.
        :raises InvariantViolation: the entry was applied before (B39), is malformed, or has an unknown command or
            format version. Then the node must stop: if one node skipped a command that others apply, their states would
            differ.
        """
        results = self._state.begin(index, payload, is_awaited)
        while results is None:
            results = self._state.resume()
        return results

    def begin(self, index: int, payload: bytes, step_keys: int = 0, *, is_awaited: bool = True) -> list[Result] | None:
        """Do the same, but return ``None`` if the work of one step is done first. Then :meth:`resume` must follow.

        :param step_keys: begin a step that reads or deletes about so many keys of ranges and leases; 0 to continue the
            step of the previous entry.
        """
        if step_keys:
            self._leases_and_locks.budget.begin_step(step_keys)
        return self._state.begin(index, payload, is_awaited)

    def resume(self) -> list[Result] | None:
        """Run the next step of an entry; otherwise like :meth:`begin`."""
        return self._state.resume()

    @property
    def is_applying(self) -> bool:
        """Whether an entry is between two steps."""
        return self._state.remaining_steps is not None

    @property
    def is_readable(self) -> bool:
        """Whether leases and locks match the revision. They have no history, so a step may leave them half changed."""
        state = self._state
        return state.remaining_steps is None or not (state.is_ending_leases or self._leases_and_locks.leases.changing)

    def skip(self, index: int) -> None:
        """Note an entry without commands: a new leader's first one, or a configuration.

        :raises InvariantViolation: the entry was applied before (B39).
        """
        self._state.skip(index)

    def scale_down(self, *, first_table_keys: int, block_keys: int) -> None:
        """Give a few keys the many tables and blocks of a large store; the simulator calls it after each entry."""
        self._records.scale_down(first_table_keys=first_table_keys, block_keys=block_keys)

    def take_changed_tickets(self) -> list[int]:
        """Return the tickets that acquired their lock or ended since the last call. There may be only one caller."""
        locks = self._leases_and_locks.locks
        changed, locks.changed = locks.changed, []
        return changed

    def tidy(self, limit: int) -> bool:
        """Free the memory of about ``limit`` compacted revisions and some removed sessions; return whether more
        revisions are left.

        This does not change the state. Applying entries frees some, too.
        """
        self._sessions.reap()
        return not self._is_discarded and self._records.tidy(limit)

    # -- status ------------------------------------------------------------------------------------------------------

    #: The revision of the last change; 0 before the first one.
    revision: int = _read_only("_records.revision")
    #: The oldest revision that can be read; 0 if nothing was compacted.
    compact_revision: int = _read_only("_state.compact_revision")
    #: The last applied entry of the log.
    applied_index: int = _read_only("_state.applied_index")
    #: How much this store has applied, which decides when the next snapshot is due.
    applied_work: AppliedWork = _read_only("_state.applied_work")
    #: The cluster time in milliseconds, from the log; it never decreases.
    cluster_time_ms: int = _read_only("_state.cluster_time_ms")
    #: The level of the replicated format, see :mod:`raftkv.kvstore.feature_levels`.
    feature_level: int = _read_only("_state.feature_level")
    #: Users, roles, tokens and namespaces; only for reading.
    accounts: Accounts = _read_only("_state.accounts")
    #: ``None`` unless the cluster was restored or recovered.
    origin: Origin | None = _read_only("_state.origin")

    @property
    def awaits_history(self) -> bool:
        """Whether this is the state of a restored or recovered cluster before its first entry; no client may see it."""
        return self.origin is not None and not self.origin.history_id

    @property
    def delays_locks(self) -> bool:
        """Whether clients of the former cluster may still hold locks with the default time to live."""
        return self.origin is not None and self.cluster_time_ms < self.origin.locks_from_ms

    @property
    def alarms(self) -> tuple[tuple[int, int], ...]:
        """The alarms of :func:`raftkv.kvstore.commands.set_alarm`, sorted by member and type."""
        return self._state.alarms

    @property
    def key_count(self) -> int:
        """Number of keys."""
        return len(self._records) - self._records.open_growth()[0]

    @property
    def authors(self) -> RevisionAuthors:
        """The authors of the revisions; only for reading."""
        return self._state.authors

    @property
    def holdings(self) -> Holdings:
        """The numbers of sessions, leases and locks in each namespace."""
        return self._state.holdings

    def usage(self, namespace: Namespace) -> tuple[int, int]:
        """Return the number of keys in a namespace, and the size of its keys and values."""
        records = self._records
        keys, size_bytes = records.usage.of(namespace)
        start, end = namespace.range(b"", b"")
        # A revision changes only one namespace, so its first key decides.
        if records.is_open and start <= next(records.blocks_after(records.revision))[0] < end:
            open_keys, open_bytes = records.open_growth()
            return keys - open_keys, size_bytes - open_bytes + open_keys * len(namespace.prefix)
        return keys, size_bytes

    def __len__(self) -> int:
        return self.key_count

    def digest(self) -> str:
        """Return 16 hex digits over keys, values, revisions, sessions, leases, locks and accounts, not the history.

        Equal states have equal digests, however they were reached.
        """
        return self._state.digest()

    # -- sessions ------------------------------------------------------------------------------------------------

    @property
    def session_count(self) -> int:
        """Number of clients with a session."""
        return len(self._sessions)

    #: The sessions with their sizes; only for reading.
    sessions: Sessions = _read_only("_sessions")

    def has_session(self, client_id: bytes) -> bool:
        """Return whether a client has a session."""
        return client_id in self._sessions

    def session_position(self, client_id: bytes) -> tuple[int, int]:
        """Return the largest sequence number of a client, and the cluster time of its last write; -1 and 0 if none."""
        return self._sessions.position(client_id)

    def idle_sessions_before(self, before_ms: int, limit: int) -> int:
        """Return the argument for the next :func:`raftkv.kvstore.commands.expire_sessions`: 0 if no session is idle.

        :param before_ms: sessions whose last write was earlier are idle.
        :param limit: about how many sessions to drop together.
        """
        return self._sessions.idle_before(before_ms, limit)

    # -- records -------------------------------------------------------------------------------------------------

    def get(self, key: bytes, revision: int = 0) -> Record | None:
        """Return the record of a key, or ``None``.

        :param revision: read the state at this revision; 0 for the current one.
        :raises Compacted: the revision was compacted.
        :raises FutureRevision: the revision does not exist yet.
        """
        if not revision and self._state.remaining_steps is None and not self._is_discarded:
            return self._records.get(key)
        return self._records.get_at(key, self._revision_to_read(revision) or self._records.revision)

    def scan(self, start: bytes, end: bytes | None, limit: int) -> Iterator[tuple[bytes, Record]]:
        """Yield up to ``limit`` records with ``start <= key`` and, unless ``end`` is ``None``, ``key < end``, in order.

        If entries are applied meanwhile, each key that exists all the time is returned once, with its current record.
        """
        place: bytes | None = start
        while place is not None and limit > 0 and end != b"":
            items, _, place = self.page(place, end or b"", min(limit, PORTION_KEYS), max_bytes=MAX_RANGE_BYTES)
            for key, _ in items:
                if record := self.get(key):
                    limit -= 1
                    yield key, record

    def page(
        self,
        start: bytes,
        end: bytes,
        limit: int,
        *,
        revision: int = 0,
        reverse: bool = False,
        prefix: bytes = b"",
        delimiter: bytes = b"",
        max_bytes: int | None = None,
        max_looks: int | None = None,
        keys_only: bool = False,
    ) -> RangePage:
        """Return the first records of a range, in about a microsecond for each.

        At an earlier revision, keys that did not exist then take as long.

        :param limit: the largest number of records and folders, from 1.
        :param revision: read the state at this revision; 0 for the current one.
        :param reverse: start with the last key.
        :param delimiter: return keys with this delimiter after ``prefix`` as one folder; ``b""`` for no folders.
        :param max_bytes: end the page when keys, values and folders have this size.
        :param max_looks: end the page, even if it is empty, after checking so many keys.
        :param keys_only: values that are in memory do not count for ``max_bytes``.
        :raises Compacted: the revision was compacted; likewise :exc:`FutureRevision`.
        """
        revision = self._revision_to_read(revision)
        if delimiter:
            return ranges.folder_page(
                self._records,
                start,
                end or None,
                limit,
                prefix=prefix,
                delimiter=delimiter,
                revision=revision,
                reverse=reverse,
                max_bytes=max_bytes,
                max_looks=max_looks,
                keys_only=keys_only,
            )
        return ranges.page(
            self._records,
            start,
            end or None,
            limit,
            revision=revision,
            reverse=reverse,
            max_bytes=max_bytes,
            max_looks=max_looks,
            keys_only=keys_only,
        )

    def encoded_page(
        self,
        start: bytes,
        end: bytes,
        limit: int,
        encoding: Encoding,
        *,
        cache: PageCache,
        revision: int,
        max_bytes: int,
    ) -> EncodedPage:
        """Return the first records of a range for a response: like :meth:`page`, but no more than a step can read.

        :param max_bytes: end the page when the encoded records have this size.
        """
        revision = self._revision_to_read(revision) or self._records.revision
        return cache.page(self._records, start, end, limit, revision, encoding, max_bytes)

    def count(self, start: bytes, end: bytes | None, revision: int = 0) -> int:
        """Return the number of keys in a range.

        :raises Compacted: the revision was compacted; likewise :exc:`FutureRevision`.
        """
        return complete(self.count_in_steps(start, end, revision))

    def count_latest(self, start: bytes, end: bytes) -> int:
        """Do the same with the changes of an incomplete revision, which is always quick."""
        self._revision_to_read(0)
        return self._records.count(start, end or None)

    def count_in_steps(self, start: bytes, end: bytes | None, revision: int) -> Steps[int]:
        """Do the same as :meth:`count`. Entries may be applied between two steps.

        :raises NoLeader: a snapshot has replaced this store meanwhile.
        """
        revision, budget = self._revision_to_read(revision), WorkBudget(self._leases_and_locks.budget.step_keys)
        steps = ranges.count(self._records, start, end or None, revision, budget)
        return self._checked(steps, lambda: self._revision_to_read(revision))

    def _checked[T](self, steps: Steps[T], check: Callable[[], object]) -> Steps[T]:
        """Run the steps of a read, and check after each pause that it can continue."""
        for _ in (pauses := Pauses(steps)):
            yield
            if self._is_discarded:
                raise NoLeader()
            check()
        return pauses.result

    def _revision_to_read(self, revision: int) -> int:
        """Check the revision of a read; return 0 if the records are in that state, and otherwise its number."""
        records = self._records
        if self._is_discarded:
            raise StateDiscarded()
        if revision > records.revision:
            raise FutureRevision(records.revision)
        if revision and revision < self._state.compact_revision:
            raise Compacted(self._state.compact_revision)
        if revision in (0, records.revision):
            return records.revision if records.is_open else 0
        return revision

    def check_not_discarded(self) -> None:
        """Raise :exc:`StateDiscarded` if the records and the history are being freed."""
        if self._is_discarded:
            raise StateDiscarded()

    def check_scans(self, command: Command, limits: CommandLimits | Limits) -> None:
        """Raise :exc:`BadRequest` if a valid command is a transaction that would delay other writes for too long."""
        self.check_not_discarded()
        check_scans(self._records, command, limits)

    def read_transaction(self, command: Command) -> Steps[Result]:
        """Return the result of a transaction that only reads, without an entry in the log, and without a size limit.

        It reads the revision of its first step. Entries may be applied between two steps.

        :param command: as :func:`raftkv.kvstore.commands.transaction` returns it, and valid.
        :raises ValueError: it writes; nothing has changed then.
        :raises Compacted: a revision that it reads was compacted meanwhile.
        :raises NoLeader: a snapshot has replaced this store meanwhile.
        """
        state, revision = self._state, self._revision_to_read(self._records.revision) or self._records.revision
        execution = TransactionExecution(
            self._records,
            self._leases_and_locks,
            WorkBudget(self._leases_and_locks.budget.step_keys),
            state.compact_revision,
            state.cluster_time_ms,
            read_revision=revision,
        )
        steps = execution.carry_out(command)
        if not revision:  # the empty state cannot be read later
            return complete(steps)
        return (yield from self._checked(steps, lambda: execution.note_compaction(state.compact_revision)))

    # -- ranges that are read page by page -----------------------------------------------------------------------

    def will_continue(self, revision: int) -> None:
        """Note that a client will continue to read a range at a revision."""
        self._continued = min(self._continued or revision, revision)

    def take_continued(self) -> int:
        """Return the lowest revision of :meth:`will_continue` since the last call; 0 for none."""
        revision, self._continued = self._continued, 0
        return revision

    # -- history -------------------------------------------------------------------------------------------------

    def changes(self, from_revision: int, limit: int) -> list[tuple[int, list[Change]]]:
        """Return up to ``limit`` revisions with their changes, the oldest first.

        The revision of an acquired lock may have no changes.

        :param from_revision: from 1; there is nothing after the current revision.
        :raises Compacted: that revision was compacted.
        """
        stop = min(from_revision + limit, self._records.revision + 1)
        return [(revision, self.changes_of(revision, 0, None)) for revision in range(from_revision, stop)]

    def changes_of(self, revision: int, start: int, limit: int | None, *, with_values: bool = True) -> list[Change]:
        """Return up to ``limit`` changes of one revision, in order; for revisions with many changes.

        :param revision: from 1 to the current one.
        :param start: number of changes to skip.
        :param with_values: whether to read the values that are on disk; :meth:`with_values` can do that later.
        :raises Compacted: that revision was compacted.
        """
        if self._is_discarded:
            raise StateDiscarded()
        if revision < max(self._state.compact_revision, 1):
            raise Compacted(self._state.compact_revision)
        changes = self._records.history.changes(revision, start, limit)
        return [*map(self.with_values, changes)] if with_values else changes

    def with_values(self, change: Change) -> Change:
        """Return a change that was not compacted with its values; the same object if none is on disk."""
        key, record, previous = change
        if (record is None or type(record[0]) is bytes) and (previous is None or type(previous[0]) is bytes):
            return change
        read = self._records.with_value
        return Change(key, record and read(key, record), previous and read(key, previous))

    def revision_at(self, cluster_time_ms: int) -> int:
        """Return the last revision that is known to have existed at a cluster time; 0 for none."""
        return self._state.revision_times.revision_at(cluster_time_ms)

    def age_ms(self, revision: int) -> int:
        """Return for how long a revision has existed in cluster time, as far as this is known: it may be older."""
        written_ms = self._state.revision_times.time_of(revision)
        return 0 if written_ms is None else self._state.cluster_time_ms - written_ms

    def load_history(self) -> bool:
        """Load a part of the history that a restorer has postponed; return whether more is left.

        Until then, :attr:`history_bytes` and :attr:`replaced_bytes` do not count it.

        :raises InvariantViolation: it is malformed.
        """
        return self._records.history.load_earlier()

    def load_history_for(self, revision: int) -> bool:
        """Do the same if a read at a revision may need that history, since the read would load all of it at once."""
        return revision > 0 and self._records.history.load_towards(revision + 1)

    @property
    def history_revisions(self) -> int:
        """Number of earlier revisions that can be read."""
        return self._records.revision - max(self._state.compact_revision, 1) if self._records.revision else 0

    @property
    def history_bytes(self) -> int:
        """Approximate memory of the records that these revisions have written."""
        return self._records.history.size_bytes

    @property
    def replaced_bytes(self) -> int:
        """Size of the values that these revisions have deleted or overwritten, in memory or on disk."""
        return self._records.history.replaced_bytes

    @property
    def retained_bytes(self) -> int:
        """Size of the replaced values with the objects around them: the memory that a compaction can free."""
        return self._records.history.retained_bytes

    @property
    def forgotten_bytes(self) -> int:
        """Size of such values that compactions have removed from this object. It is not part of the state."""
        return self._records.history.forgotten_bytes

    def first_within(self, size_bytes: int) -> int:
        """Return the oldest revision after which :attr:`history_bytes` is about ``size_bytes`` or less."""
        return max(min(self._records.history.first_within(size_bytes), self._records.revision) - 1, 0)

    def last_replacing(self, size_bytes: int) -> int:
        """Return the last revision from which on :attr:`retained_bytes` exceeds ``size_bytes``; 0 for none."""
        return self._records.history.last_replacing(size_bytes)

    # -- leases and locks ----------------------------------------------------------------------------------------

    #: The leases with their keys and deadlines; only for reading.
    lease_table: Leases = _read_only("_leases_and_locks.leases")
    #: Likewise the tickets of the locks.
    lock_table: Locks = _read_only("_leases_and_locks.locks")

    @property
    def next_deadline_ms(self) -> int | None:
        """The cluster time at which the next lease or wait for a lock expires; ``None`` for none. It may take long."""
        return self._leases_and_locks.next_deadline_ms()

    def needs_expiry(self, now_ms: int) -> bool:
        """Return whether an ``EXPIRE`` would have work at a cluster time. This takes at most one step."""
        return self._leases_and_locks.needs_expiry(now_ms)

    @property
    def lease_count(self) -> int:
        """Number of leases."""
        return len(self._leases_and_locks.leases)

    def lease(self, lease: int) -> LeaseView | None:
        """Return a lease, or ``None``. Its time may be over if the log has not ended it yet."""
        leases = self._leases_and_locks.leases
        found = leases.get(lease)
        return None if found is None else LeaseView(lease, found[0], found[1], leases.key_count(lease))

    def lease_kind(self, lease: int) -> int | None:
        """Return what has created a lease, see :mod:`raftkv.kvstore.leases`; ``None`` if it does not exist."""
        found = self._leases_and_locks.leases.get(lease)
        return None if found is None else found[2]

    def lease_has_tickets(self, lease: int) -> bool:
        """Return whether a client holds a lock with this lease, or waits for one."""
        return lease in self._leases_and_locks.locks.leases

    def lease_owner(self, lease: int) -> tuple[int, int] | None:
        """Return the numbers of the user and the namespace of a lease; ``None`` if it does not exist."""
        return self._leases_and_locks.leases.owner(lease)

    def owned_leases(
        self, namespace: int, users: Collection[int] | None, after: int = 0, limit: int | None = None
    ) -> list[int]:
        """Return the numbers of the leases of some users in a namespace, in order; ``None`` for all users."""
        return [*islice(self._leases_and_locks.leases.numbers_after(after, namespace, users), limit)]

    def owned_lease_count(self, namespace: int, users: Collection[int] | None) -> int:
        """Return how many such leases there are."""
        return self._leases_and_locks.leases.count_owned(namespace, users)

    def is_lease_changing(self, lease: int) -> bool:
        """Return whether an entry between two steps has added or removed keys of a lease."""
        return lease in self._leases_and_locks.leases.changing

    def is_attached_by_administrator(self, key: bytes) -> bool:
        """Return whether an administrator is known to have attached a key to the lease of another user."""
        return key in self._leases_and_locks.leases.foreign_keys

    def lease_tickets(self, lease: int) -> list[Ticket]:
        """Return the tickets for the locks that a lease holds or waits for."""
        locks = self._leases_and_locks.locks
        return [*filter(None, map(locks.get, locks.of_lease(lease)))]

    def leases(self, after: int = 0, *, limit: int) -> list[LeaseView]:
        """Return up to ``limit`` leases with numbers greater than ``after``, in order."""
        numbers = islice(self._leases_and_locks.leases.numbers_after(after, None, None), limit)
        return [view for number in numbers if (view := self.lease(number)) is not None]

    def lease_keys(self, lease: int, after: bytes = b"", *, limit: int) -> list[bytes]:
        """Return up to ``limit`` keys of a lease after the key ``after``, in order."""
        return [*islice(self.lease_keys_from(lease, after + b"\0"), limit)]

    def lease_keys_from(self, lease: int, start: bytes) -> Iterator[bytes]:
        """Return the keys of a lease from ``start`` on, in order. The store must not change meanwhile."""
        return chain.from_iterable(self._leases_and_locks.leases.key_runs(lease, start))

    @property
    def last_number(self) -> int:
        """The last number of a lease, ticket or user, at the applied index."""
        return self._state.last_number_before if self.is_applying else self._leases_and_locks.last_number

    @property
    def ticket_count(self) -> int:
        """Number of holders of locks and waiting clients."""
        return len(self._leases_and_locks.locks)

    def lock(self, name: bytes) -> LockView | None:
        """Return a lock, or ``None`` if it is free."""
        locks = self._leases_and_locks.locks
        found = locks.first(name)
        if found is None:
            return None
        ticket, holder = found
        return LockView(name, holder.token, holder.lease, ticket, locks.queued(name) - 1, holder.label)

    def locks(self, after: bytes = b"", *, limit: int, start: bytes = b"", end: bytes = b"") -> list[LockView]:
        """Return up to ``limit`` held locks of a range with names after ``after``, in order."""
        names = islice(self._leases_and_locks.locks.names(max(start, after + b"\0"), end or None), limit)
        return [view for name in names if (view := self.lock(name)) is not None]

    def waiter_labels(self, name: bytes, *, limit: int) -> list[bytes]:
        """Return the labels of up to ``limit`` clients that wait for a lock, the next holder first."""
        return self._leases_and_locks.locks.waiter_labels(name, limit)

    def ticket(self, ticket: int) -> TicketView | None:
        """Return a ticket of a holder or a waiting client, or ``None``."""
        found = self._leases_and_locks.locks.get(ticket)
        if found is None:
            return None
        return TicketView(ticket, found.name, found.token, found.lease, found.deadline_ms)

    # -- snapshots -----------------------------------------------------------------------------------------------

    @property
    def records(self) -> Records:
        """The records and their history, for the commits of a storage engine."""
        return self._records

    def capture(self, *, with_records: bool = True) -> SnapshotView:
        """Return the current state as a snapshot, which can be read while further entries are applied (B48).

        :param with_records: whether to include the records and their history.
        :raises InvariantViolation: the previous snapshot was neither read to its end nor closed, or an entry is
            between two steps.
        """
        if self.is_applying:
            raise InvariantViolation("a snapshot cannot begin in the middle of an entry")
        if self._capture is not None:
            raise InvariantViolation("a snapshot is already being taken")
        leases_and_locks = self._leases_and_locks
        header = SnapshotHeader(
            revision=self._records.revision,
            applied_index=self._state.applied_index,
            cluster_time_ms=self._state.cluster_time_ms,
            compact_revision=self._state.compact_revision,
            last_number=leases_and_locks.last_number,
            keys=len(self._records),
            leases=len(leases_and_locks.leases),
            tickets=len(leases_and_locks.locks),
            sessions=len(self._sessions),
            digest=self.digest(),
            feature_level=self._state.feature_level,
            alarms=self._state.alarms,
            origin=self._state.origin,
        )
        self._capture = SnapshotView(
            header=header,
            is_without_users=self.accounts.is_without_users,
            records=self._records.with_moves(self._records.capture()) if with_records else iter(()),
            records_weight=self._records.weight if with_records else 0,
            history=self._records.capture_history() if with_records else iter(()),
            leases=leases_and_locks.leases.capture(),
            tickets=leases_and_locks.locks.capture(),
            marks=self._state.revision_times.marks(),
            sessions=self._sessions.capture(),
            tables=[table.capture() for table, _ in account_tables(self.accounts, leases_and_locks.leases)],
            displaced=self.accounts.displaced.changes.copy(),
            foreign_keys=leases_and_locks.leases.foreign_keys.copy(),
            authors=self.authors.capture(),
            closed=self._capture_ended,
        )
        return self._capture

    def _capture_ended(self) -> None:
        self._capture = None
        self._records.end_capture()
        self._sessions.end_capture()

    def discard(self, limit: int) -> bool:
        """Free a part of a store that was replaced, since freeing a million records at once would be a pause.

        :param limit: about how many records to free.
        :return: whether more are left. After the first call, the store must not be used in any other way.
        """
        left = [
            self.discard_records(limit),
            self._leases_and_locks.leases.discard(limit),
            self._leases_and_locks.locks.discard(limit),
        ]
        return any(left)

    def discard_records(self, limit: int) -> bool:
        """Do the same only for records, history and sessions. Reads of keys then raise :exc:`StateDiscarded`.

        The accounts and the position in the log stay, so the store can remain a node's state until another is loaded.
        """
        self._is_discarded = True
        self._state.abandon()
        return any([self._records.discard(limit), self._sessions.discard(limit)])

    @classmethod
    def restored(
        cls,
        header: SnapshotHeader,
        *,
        records: Records,
        leases: Leases,
        locks: Locks,
        sessions: Sessions,
        revision_times: RevisionTimes,
        accounts: Accounts,
        authors: RevisionAuthors,
    ) -> Store:
        """Return a store with the parts of a snapshot, which :mod:`raftkv.kvstore.store_restorer` has checked."""
        store = cls()
        records.revision = header.revision
        complete(records.history.forget_previous(WorkBudget()))  # only for old data: 0.1.0 has saved them
        leases_and_locks = LeasesAndLocks(records=records, leases=leases, locks=locks, last_number=header.last_number)
        store._start(records, leases_and_locks, sessions)
        store._state.revision_times = revision_times
        store._state.compact_revision = header.compact_revision
        store._state.cluster_time_ms = header.cluster_time_ms
        store._state.applied_index = header.applied_index
        store._state.feature_level = header.feature_level
        store._state.alarms = header.alarms
        store._state.origin = header.origin
        store._state.accounts, store._state.authors = accounts, authors
        return store

    # -- another cluster ------------------------------------------------------------------------------------------

    def begin_anew(self, margin: int | None = None) -> None:
        """Continue as the state of a new cluster, without reusing revisions and numbers of the old one.

        The revision increases, and all earlier ones are compacted. So a client that watches from a revision of the old
        cluster gets an error, rather than other changes than it expects (B61). The numbers of leases and tickets
        increase, too, so that clients of the old cluster cannot end those of others. Keys, leases, locks, sessions and
        accounts are kept. The first entry raises both further, see :mod:`raftkv.kvstore.origin`.

        :param margin: the least amount to add to the revision, at least 1; ``None`` for the default.
        :raises InvariantViolation: it is smaller, or a snapshot is being taken.
        """
        margin = default_margin(self.revision) if margin is None else margin
        if margin < 1 or self._capture is not None:
            raise InvariantViolation(f"cannot begin a new cluster: margin {margin}, or a snapshot is being taken")
        state, former_clock = self._state, self.origin.clock if self.origin else 0
        # These numbers cannot wait for the first entry: depose_holders() needs some that no client has.
        last_number = self.last_number + max(margin, REVISION_MARGIN)
        state.continue_at(revision=self.revision + margin, last_number=last_number)
        state.origin = Origin("", former_clock, self.cluster_time_ms + DEFAULT_LOCK_TTL_MS)

    def depose_holders(self) -> None:
        """Take all locks and leases from their clients, directly after :meth:`begin_anew`. Only a snapshot may follow.

        Lost entries may have passed a lock on, and may have used any lease for a lock or a key. Each lock stays blocked
        for the longest time to live of its holder and its waiters, and at least for the default one, since any of them
        or an unknown client may believe that it holds the lock.

        The keys of a lease remain for one time to live, since its last keepalives may be lost. A key with its own time
        to live keeps its deadline.
        """
        self._leases_and_locks.depose_holders(self._state.cluster_time_ms)
        prolong_blockers(self._leases_and_locks, self._state.cluster_time_ms)

    def apply_up_to(self, index: int, payload: bytes, last_revision: int) -> bool:
        """Apply the commands of an entry up to a revision, for a restore to a point in time; never on a running node.

        :param last_revision: stop when the store has this revision.
        :return: whether all commands were applied.
        :raises InvariantViolation: as :meth:`apply`.
        """
        return all(list(self.apply_by_command(index, payload, last_revision)))

    def apply_by_command(self, index: int, payload: bytes, last_revision: float = float("inf")) -> Iterator[bool]:
        """Do the same, and yield ``True`` after each command, or ``False`` in place of the first one that is left."""
        return self._state.apply_by_command(index, payload, last_revision)
