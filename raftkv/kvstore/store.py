"""The replicated state machine: applies the entries of the log, and reads the state.

:meth:`Store.apply` uses only the entry and the state, so that all nodes have the same state: no clock, no randomness,
    and no order of a dictionary or set (B40). Limits are checked before a command is proposed, never here: with
    different settings, the states of two nodes would differ forever.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from heapq import nsmallest
from typing import Final, NoReturn

from raftkv.errors import Compacted, FutureRevision, InvariantViolation
from raftkv.kvstore import digest, ranges
from raftkv.kvstore.account_changes import FREED_REVISION, AccountExecution
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import NODE_AUTHOR, Author, AuthorRuns, RevisionAuthors, Signature
from raftkv.kvstore.commands import (
    ACCOUNT_CODES,
    COMPACT,
    COMPACTED,
    DELETE,
    DELETE_RANGE,
    EXPIRE,
    EXPIRE_SESSIONS,
    FEATURES_IN_USE,
    FENCED,
    FINGERPRINT_BYTES,
    FUTURE_REVISION,
    GRANT,
    INCREMENT,
    KEEPALIVE,
    LOCK,
    MAX_ALARMS,
    MAX_READ_BYTES,
    OK,
    PUT,
    QUOTA_EXCEEDED,
    REVOKE,
    SEQUENCE_TOO_OLD,
    SESSION,
    SESSION_WINDOW,
    SET_ALARM,
    SET_FEATURE_LEVEL,
    TXN,
    UNLOCK,
    Command,
    Result,
    unpack_payload,
)
from raftkv.kvstore.digest import Record
from raftkv.kvstore.feature_levels import ACCOUNTS_LEVEL, HIGHEST_LEVEL
from raftkv.kvstore.history import RevisionTimes
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.locks import Locks
from raftkv.kvstore.namespaces import OWNED_SESSION, Namespace
from raftkv.kvstore.quotas import Quota
from raftkv.kvstore.read_results import Change, LeaseView, LockView, RangePage, TicketView
from raftkv.kvstore.records import Records
from raftkv.kvstore.sessions import Sessions, recall
from raftkv.kvstore.snapshot_chunks import SnapshotHeader, SnapshotView, account_tables
from raftkv.kvstore.transactions import TransactionExecution, increment

_FREED_AT_ONCE: Final = 64  # compacted revisions that each entry frees, in addition to one for each command
_CACHED_AUTHORS: Final = 4096


class Store:
    """The keys with their history, sessions, leases, locks, accounts, and the cluster time.

    Only the methods that apply entries change the state. Reads return the state of this node at one moment; ReadIndex
    decides elsewhere when a caller may read. Ranges are ``start <= key < end``; ``b""`` for no upper end. Keys are
    stored ones, see :mod:`raftkv.kvstore.namespaces`.

    :ivar accounts: users, roles, tokens and namespaces; only for reading.
    :ivar authors: of the revisions; only for reading.
    """

    __slots__ = (
        *("_alarms", "_applied_index", "_capture", "_cluster_time_ms", "_compact_revision", "_continued"),
        *("_feature_level", "_leases_and_locks", "_records", "_revision_times", "_sessions"),
        *("_known_authors", "_quota", "_signature", "_wall_ms", "accounts", "authors"),
    )

    def __init__(self, make_records: type[Records] = Records) -> None:
        leases = Leases()
        records = make_records(leases)
        self._start(records, LeasesAndLocks(records=records, leases=leases, locks=Locks(), last_number=0), Sessions())

    def _start(self, records: Records, leases_and_locks: LeasesAndLocks, sessions: Sessions) -> None:
        self._records = records
        self._leases_and_locks = leases_and_locks
        self._sessions = sessions
        self._revision_times = RevisionTimes()
        self._compact_revision = 0
        self._continued = 0  # not part of the state; see take_continued()
        self._cluster_time_ms = 0  # the largest one of all entries, so it never decreases
        self._applied_index = 0
        self._feature_level = 0
        self._alarms: tuple[tuple[int, int], ...] = ()  # sorted
        self._capture: SnapshotView | None = None
        self.accounts = Accounts()
        self.authors = RevisionAuthors()
        # Not part of the state: the time, author and quota of the current command, and a cache of the last two.
        self._wall_ms = 0
        self._signature: Signature = ("", "", "")
        self._quota: Quota | None = None
        self._known_authors: dict[Author, tuple[Signature, Quota | None]] = {}

    # -- the log -------------------------------------------------------------------------------------------------

    def apply(self, index: int, payload: bytes) -> list[Result]:
        """Apply the commands of one entry and return their results.

        :param index: the entry's index in the log.
        :param payload: a batch of commands, see :func:`raftkv.kvstore.commands.pack_batch`.
        :raises InvariantViolation: the entry was applied before (B39), is malformed, or has an unknown command or
            format version. Then the node must stop: if one node skipped a command that others apply, their states would
            differ.
        """
        if index <= self._applied_index:
            self._refuse_again(index)
        try:
            cluster_time_ms, self._wall_ms, commands, authors = unpack_payload(payload)
            if cluster_time_ms > self._cluster_time_ms:
                self._cluster_time_ms = cluster_time_ms
            put, other = self._records.put, self._execute
            if authors or self._feature_level >= ACCOUNTS_LEVEL:
                results = self._execute_authored(commands, authors)
            elif commands and commands[0][0] == SESSION:
                results = self._sessions.carry_out(commands, self._cluster_time_ms, put=put, other=other)
            else:
                results = [
                    put(command) if len(command) == 4 and command[0] == PUT else other(command) for command in commands
                ]
        except (ValueError, TypeError, LookupError, OverflowError) as error:
            raise InvariantViolation(f"entry {index} cannot be applied: {error!r}") from error
        self._applied_index = index
        self._end_entry(len(payload), len(results))
        return results

    def _execute_authored(self, commands: Sequence[Command], authors: AuthorRuns) -> list[Result]:
        """Execute commands in the name of their authors; without any, in the name of the node."""
        records, known, leases_and_locks = self._records, self._known_authors, self._leases_and_locks
        results: list[Result] = []
        start = 0
        for author, count in authors or ((NODE_AUTHOR, len(commands)),):
            self._signature, self._quota = signature, quota = known.get(author) or self._look_up(author)
            has_accounts = self._feature_level >= ACCOUNTS_LEVEL
            leases_and_locks.author = author if has_accounts else None
            revision, run = records.revision, commands[start : start + count]
            start += count
            if quota is not None:
                results += map(self._execute, run)
            elif run and run[0][0] == SESSION:
                results += self._sessions.carry_out(run, self._cluster_time_ms, put=records.put, other=self._execute)
            else:
                for each in run:
                    results.append(records.put(each) if len(each) == 4 and each[0] == PUT else self._execute(each))
            if records.revision > revision and self._feature_level >= ACCOUNTS_LEVEL:
                self.authors.note((revision + 1, self._wall_ms, signature))
        leases_and_locks.author, self._quota, self._signature = None, None, ("", "", "")
        if start != len(commands):
            raise ValueError(f"the entry has {len(commands)} commands, and authors for {start}")
        return results

    def _look_up(self, author: Author) -> tuple[Signature, Quota | None]:
        user, token, address, number, _ = author
        namespace, quota = self.accounts.namespace_by_number(number), None
        if namespace is not None and (namespace.max_keys or namespace.max_bytes):
            quota = Quota(namespace, self._records, self._leases_and_locks.locks)
        if len(self._known_authors) >= _CACHED_AUTHORS:
            self._known_authors.clear()
        found = self._known_authors[author] = ((self.accounts.name_of(user), token, address), quota)
        return found

    def _end_entry(self, size_bytes: int, commands: int) -> None:
        records = self._records
        records.history.grow(size_bytes)
        if self._cluster_time_ms >= self._revision_times.next_ms:
            self._revision_times.note(self._cluster_time_ms, records.revision)
        self._sessions.reap()
        records.tidy(commands + _FREED_AT_ONCE)

    def skip(self, index: int) -> None:
        """Note an entry without commands: a new leader's first one, or a configuration.

        :raises InvariantViolation: the entry was applied before (B39).
        """
        if index <= self._applied_index:
            self._refuse_again(index)
        self._applied_index = index

    def _refuse_again(self, index: int) -> NoReturn:
        raise InvariantViolation(f"entry {index} was applied before: the state includes entry {self._applied_index}")

    def take_changed_tickets(self) -> list[int]:
        """Return the tickets that acquired their lock or ended since the last call. There may be only one caller."""
        locks = self._leases_and_locks.locks
        changed, locks.changed = locks.changed, []
        return changed

    def tidy(self, limit: int) -> bool:
        """Free the memory of about ``limit`` compacted revisions; return whether more are left.

        This does not change the state. Applying entries frees some, too.
        """
        return self._records.tidy(limit)

    # -- commands ------------------------------------------------------------------------------------------------

    def _execute(self, command: Command) -> Result:
        code = command[0]
        if code == SESSION:
            return self._in_session(command)
        if code == EXPIRE:
            return self._leases_and_locks.expire(command, self._cluster_time_ms)
        if code == EXPIRE_SESSIONS:
            return self._expire_sessions(command)
        if code == SET_FEATURE_LEVEL:
            return self._set_feature_level(command)
        if code == SET_ALARM:
            return self._set_alarm(command)
        if code in ACCOUNT_CODES:
            return self._change_accounts(command)
        return self._write(command)

    def _write(self, command: Command) -> Result:
        """Execute a command that may be in a session."""
        code, author = command[0], self._leases_and_locks.author
        if author is not None and code != FENCED:
            error = self._leases_and_locks.error_of_owner(command, author)
            if error is not None or (self._quota is not None and (error := self._quota.before(command)) is not None):
                return error
        if code == PUT:
            if len(command) == 4:
                return self._records.put(command)
            if len(command) == 5:
                return self._records.put_if(command)
            return self._leases_and_locks.put(command, self._cluster_time_ms)
        if code == DELETE:
            return self._records.delete(command)
        if code == FENCED:
            return self._fenced(command)
        return self._write_rarely(command)

    def _write_rarely(self, command: Command) -> Result:
        code, now_ms, leases_and_locks = command[0], self._cluster_time_ms, self._leases_and_locks
        if code == TXN:
            return self._execute_transaction(command)
        if code == KEEPALIVE:
            return leases_and_locks.keep_alive(command, now_ms)
        if code == INCREMENT:
            return increment(self._records, leases_and_locks, command, now_ms)
        if code == DELETE_RANGE:
            return self._delete_range(command)
        if code == GRANT:
            return leases_and_locks.grant(command, now_ms)
        if code == REVOKE:
            return leases_and_locks.revoke(command, now_ms)
        if code == LOCK:
            return leases_and_locks.lock(command, now_ms)
        if code == UNLOCK:
            return leases_and_locks.unlock(command, now_ms)
        if code == COMPACT:
            return self._compact(command)
        raise ValueError(f"unknown command {code!r}")

    def _execute_transaction(self, command: Command, max_read_bytes: int | None = MAX_READ_BYTES) -> Result:
        return TransactionExecution(
            records=self._records,
            leases_and_locks=self._leases_and_locks,
            compact_revision=self._compact_revision,
            now_ms=self._cluster_time_ms,
            max_read_bytes=max_read_bytes,
            check_quota=None if self._quota is None else self._quota.after,
        ).carry_out(command)

    def _fenced(self, command: Command) -> Result:
        _, namespace, name, token, inner = command
        if namespace != 0 or inner[0] == FENCED:
            raise ValueError(f"not a fenced command of this namespace: {namespace!r}, {inner[0]!r}")
        refusal = self._leases_and_locks.error_of_fence(name, token, self._cluster_time_ms)
        return self._write(inner) if refusal is None else refusal

    def _delete_range(self, command: Command) -> Result:
        if len(command) > 4:
            result = self._execute_transaction((TXN, 0, (), (command,), ()))
            return (OK, result[1], *result[3][0][1:]) if result[0] == OK else result
        _, namespace, start, end = command
        if namespace != 0 or type(start) is not bytes or type(end) is not bytes:
            raise ValueError(f"not a range of this namespace: {namespace!r}, {start!r}, {end!r}")
        records = self._records
        keys = list(records.keys(start, end or None, reverse=False))
        slots = [slot for key in keys if (slot := records.remove(key)) is not None]
        return (OK, records.commit(slots) if slots else records.revision, len(slots))

    def _compact(self, command: Command) -> Result:
        _, namespace, revision = command
        if namespace != 0 or type(revision) is not int or revision <= 0:
            raise ValueError(f"not a revision of this namespace: {namespace!r}, {revision!r}")
        if revision > self._records.revision:
            return (FUTURE_REVISION, self._records.revision)
        if revision < self._compact_revision:
            return (COMPACTED, self._compact_revision)
        self._compact_revision = revision
        self._records.history.compact(revision)
        self._revision_times.compact(revision)
        self.authors.compact(revision)
        return (OK, revision)

    def _in_session(self, command: Command) -> Result:
        _, client_id, sequence, fingerprint, inner = command
        if type(sequence) is not int or sequence < 0 or len(fingerprint) != FINGERPRINT_BYTES:
            raise ValueError(f"not a sequence number and a fingerprint: {sequence!r}, {fingerprint!r}")
        session = self._sessions.touch(client_id, self._cluster_time_ms)
        if sequence <= session.highest:
            kept = session.answers.get(sequence)
            if kept is not None:
                return recall(kept, fingerprint)
            if sequence <= session.highest - SESSION_WINDOW:
                return (SEQUENCE_TOO_OLD,)
        result = self._write(inner)
        if result[0] == QUOTA_EXCEEDED:
            return result
        self._sessions.remember(session, sequence, fingerprint, result)
        return result

    def _set_feature_level(self, command: Command) -> Result:
        _, level = command
        if type(level) is not int or not 0 <= level <= HIGHEST_LEVEL:
            raise ValueError(f"this program implements feature levels up to {HIGHEST_LEVEL}, not {level!r}")
        if level < ACCOUNTS_LEVEL and (in_use := self.accounts.in_use()):
            return (FEATURES_IN_USE, in_use)
        if level == 0 and (names := self._features_in_use()):
            return (FEATURES_IN_USE, names)
        if level >= ACCOUNTS_LEVEL:
            self._records.count_usage()
        elif self._feature_level >= ACCOUNTS_LEVEL:
            self._drop_accounts()
        self._feature_level = level
        return (OK, level)

    def _change_accounts(self, command: Command) -> Result:
        if self._feature_level < ACCOUNTS_LEVEL:
            raise ValueError(f"command {command[0]} needs feature level {ACCOUNTS_LEVEL}")
        self._known_authors.clear()
        execution = AccountExecution(
            self.accounts, self._records, self._leases_and_locks, self._signature, self._wall_ms
        )
        return execution.carry_out(command, self._cluster_time_ms)

    def _drop_accounts(self) -> None:
        """Remove what is left of removed users and namespaces, since a program of a lower level cannot hold it."""
        if freed_revision := self.accounts.counter(FREED_REVISION):
            self._compact((COMPACT, 0, freed_revision))
        self._sessions.remove_prefix(OWNED_SESSION)
        self._leases_and_locks.leases.owners = digest.DigestedTable()
        self._leases_and_locks.author = None
        self.accounts = Accounts()
        self.authors.clear()

    def _features_in_use(self) -> tuple[str, ...]:
        """Return the data that a program of level 0 could not handle."""
        chosen = next(reversed(self._leases_and_locks.leases.numbers()), 0) > self._leases_and_locks.last_number
        return (*(("leases with chosen ids",) if chosen else ()), *(("alarms",) if self._alarms else ()))

    def _set_alarm(self, command: Command) -> Result:
        _, member, alarm, active = command
        if type(member) is not int or type(alarm) is not int or type(active) is not bool:
            raise ValueError(f"not an alarm: {command!r}")
        alarms = {*self._alarms, (member, alarm)} if active else {*self._alarms} - {(member, alarm)}
        if len(alarms) == len(self._alarms) or len(alarms) > MAX_ALARMS:
            return (OK, False)
        self._alarms = tuple(sorted(alarms))
        return (OK, True)

    def _expire_sessions(self, command: Command) -> Result:
        _, before_ms = command
        if type(before_ms) is not int:
            raise ValueError(f"not a cluster time: {before_ms!r}")
        return (OK, self._sessions.expire(before_ms))

    # -- status ------------------------------------------------------------------------------------------------------

    @property
    def revision(self) -> int:
        """The revision of the last change; 0 before the first one."""
        return self._records.revision

    @property
    def compact_revision(self) -> int:
        """The oldest revision that can be read; 0 if nothing was compacted."""
        return self._compact_revision

    @property
    def applied_index(self) -> int:
        """The last applied entry of the log."""
        return self._applied_index

    @property
    def cluster_time_ms(self) -> int:
        """The cluster time in milliseconds, from the log; it never decreases."""
        return self._cluster_time_ms

    @property
    def feature_level(self) -> int:
        """The level of the replicated format, see :mod:`raftkv.kvstore.feature_levels`."""
        return self._feature_level

    @property
    def alarms(self) -> tuple[tuple[int, int], ...]:
        """The alarms of :func:`raftkv.kvstore.commands.set_alarm`, sorted by member and type."""
        return self._alarms

    @property
    def key_count(self) -> int:
        """Number of keys."""
        return len(self._records)

    def usage(self, namespace: Namespace) -> tuple[int, int]:
        """Return the number of keys in a namespace, and the size of its keys and values."""
        return self._records.count_usage().of(namespace)

    def __len__(self) -> int:
        return len(self._records)

    def digest(self) -> str:
        """Return 16 hex digits over keys, values, revisions, sessions, leases, locks and accounts, not the history.

        Equal states have equal digests, however they were reached.
        """
        leases_and_locks = self._leases_and_locks
        tables = account_tables(self.accounts, leases_and_locks.leases)
        return digest.combine(
            tables_sum=sum([number * table.weight for number, (table, _) in enumerate(tables, 1)]),
            records_sum=self._records.weight,
            sessions_sum=self._sessions.weight,
            numbered_sum=leases_and_locks.leases.weight + leases_and_locks.locks.weight,
            last_number=leases_and_locks.last_number,
            revision=self._records.revision,
            compact_revision=self._compact_revision,
            feature_level=self._feature_level,
            alarms=self._alarms,
        )

    # -- sessions ------------------------------------------------------------------------------------------------

    @property
    def session_count(self) -> int:
        """Number of clients with a session."""
        return len(self._sessions)

    def has_session(self, client_id: bytes) -> bool:
        """Return whether a client has a session."""
        return client_id in self._sessions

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
        if not revision:
            return self._records.get(key)
        self._check_revision(revision)
        return self._records.get_at(key, revision)

    def scan(self, start: bytes, end: bytes | None, limit: int) -> Iterator[tuple[bytes, Record]]:
        """Yield up to ``limit`` records with ``start <= key`` and, unless ``end`` is ``None``, ``key < end``, in order.

        If entries are applied meanwhile, each key that exists all the time is returned once, with its current record.
        """
        return ranges.scan(self._records, start, end, limit)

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
    ) -> RangePage:
        """Return the first records of a range, in about a microsecond for each.

        At an earlier revision, keys that did not exist then take as long.

        :param limit: the largest number of records and folders, from 1.
        :param revision: read the state at this revision; 0 for the current one.
        :param reverse: start with the last key.
        :param delimiter: return keys with this delimiter after ``prefix`` as one folder; ``b""`` for no folders.
        :param max_bytes: end the page when keys, values and folders have this size.
        :param max_looks: end the page, even if it is empty, after checking so many keys.
        :raises Compacted: the revision was compacted; likewise :exc:`FutureRevision`.
        """
        if revision:
            self._check_revision(revision)
            if revision == self._records.revision:
                revision = 0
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
        )

    def count(self, start: bytes, end: bytes | None, revision: int = 0) -> int:
        """Return the number of keys in a range.

        :raises Compacted: the revision was compacted; likewise :exc:`FutureRevision`.
        """
        if revision:
            self._check_revision(revision)
        return ranges.count(self._records, start, end or None, revision)

    def quick_count(self, start: bytes, end: bytes | None, revision: int, *, max_looks: int) -> int | None:
        """Return the same as :meth:`count`, or ``None`` if about ``max_looks`` keys must be checked, or more."""
        if revision:
            self._check_revision(revision)
        return ranges.quick_count(self._records, start, end or None, revision, max_looks=max_looks)

    def _check_revision(self, revision: int) -> None:
        if revision > self._records.revision:
            raise FutureRevision(self._records.revision)
        if revision < self._compact_revision:
            raise Compacted(self._compact_revision)

    def read_transaction(self, command: Command) -> Result:
        """Return the result of a transaction that only reads, without an entry in the log.

        Its ranges have no size limit, so a large one delays all other requests.

        :param command: as :func:`raftkv.kvstore.commands.transaction` returns it, and valid.
        :raises ValueError: it writes; nothing has changed then.
        """
        return self._execute_transaction(command, max_read_bytes=None)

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
        if from_revision < self._compact_revision:
            raise Compacted(self._compact_revision)
        history = self._records.history
        stop = min(from_revision + limit, self._records.revision + 1)
        return [(revision, history.changes(revision)) for revision in range(from_revision, stop)]

    def changes_of(self, revision: int, start: int, limit: int) -> list[Change]:
        """Return up to ``limit`` changes of one revision, in order; for revisions with many changes.

        :param revision: from 1 to the current one.
        :param start: number of changes to skip.
        :raises Compacted: that revision was compacted.
        """
        if revision < max(self._compact_revision, 1):
            raise Compacted(self._compact_revision)
        return self._records.history.changes(revision, start, limit)

    def revision_at(self, cluster_time_ms: int) -> int:
        """Return the last revision that is known to have existed at a cluster time; 0 for none."""
        return self._revision_times.revision_at(cluster_time_ms)

    def age_ms(self, revision: int) -> int:
        """Return for how long a revision has existed in cluster time, as far as this is known: it may be older."""
        written_ms = self._revision_times.time_of(revision)
        return 0 if written_ms is None else self._cluster_time_ms - written_ms

    @property
    def history_revisions(self) -> int:
        """Number of earlier revisions that can be read."""
        return self._records.revision - max(self._compact_revision, 1) if self._records.revision else 0

    @property
    def history_bytes(self) -> int:
        """Approximate size of the log entries of these revisions."""
        return self._records.history.size_bytes

    def first_within(self, size_bytes: int) -> int:
        """Return the oldest revision after which the log entries have a total size of about ``size_bytes`` or less."""
        return min(self._records.history.first_within(size_bytes), self._records.revision)

    # -- leases and locks ----------------------------------------------------------------------------------------

    @property
    def next_deadline_ms(self) -> int | None:
        """The cluster time at which the next lease or wait for a lock expires; ``None`` for none."""
        return self._leases_and_locks.next_deadline_ms()

    @property
    def lease_count(self) -> int:
        """Number of leases."""
        return len(self._leases_and_locks.leases)

    def lease(self, lease: int) -> LeaseView | None:
        """Return a lease, or ``None``. Its time may be over if the log has not ended it yet."""
        leases = self._leases_and_locks.leases
        found = leases.get(lease)
        return None if found is None else LeaseView(lease, found[0], found[1], leases.key_count(lease))

    def lease_owner(self, lease: int) -> tuple[int, int] | None:
        """Return the numbers of the user and the namespace of a lease; ``None`` if it does not exist."""
        return self._leases_and_locks.leases.owner(lease)

    def owned_leases(self, namespace: int, users: Collection[int] | None) -> list[int]:
        """Return the numbers of the leases of some users in a namespace, in order; ``None`` for all users."""
        leases = self._leases_and_locks.leases
        owner = leases.owners.rows.get
        return [
            number
            for number in leases.numbers()
            if (row := owner(number, (0, 0, 0)))[2] == namespace and (users is None or row[1] in users)
        ]

    def lease_holdings(self, lease: int) -> tuple[Collection[bytes], Collection[bytes]]:
        """Return the keys of a lease, and the names of the locks that it holds or waits for, in any order."""
        locks = self._leases_and_locks.locks
        names = [ticket.name for ticket in map(locks.get, locks.of_lease(lease)) if ticket is not None]
        return self._leases_and_locks.leases.unordered_keys(lease), names

    def leases(self, after: int = 0, *, limit: int) -> list[LeaseView]:
        """Return up to ``limit`` leases with numbers greater than ``after``, in order."""
        numbers = self._leases_and_locks.leases.numbers()
        place = bisect_right(numbers, after)
        return [view for number in numbers[place : place + limit] if (view := self.lease(number)) is not None]

    def lease_keys(self, lease: int, after: bytes = b"", *, limit: int) -> list[bytes]:
        """Return up to ``limit`` keys of a lease after the key ``after``, in order."""
        return nsmallest(limit, (key for key in self._leases_and_locks.leases.unordered_keys(lease) if key > after))

    @property
    def last_number(self) -> int:
        """The last number of a lease, ticket or user."""
        return self._leases_and_locks.last_number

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
        return LockView(name, holder.token, holder.lease, ticket, locks.queued(name) - 1)

    def locks(self, after: bytes = b"", *, limit: int, start: bytes = b"", end: bytes = b"") -> list[LockView]:
        """Return up to ``limit`` held locks of a range with names after ``after``, in order."""
        held = self._leases_and_locks.locks.names()
        names = nsmallest(limit, (name for name in held if name > after and name >= start and (not end or name < end)))
        return [view for name in names if (view := self.lock(name)) is not None]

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
        :raises InvariantViolation: the previous snapshot was neither read to its end nor closed.
        """
        if self._capture is not None:
            raise InvariantViolation("a snapshot is already being taken")
        leases_and_locks = self._leases_and_locks
        header = SnapshotHeader(
            revision=self._records.revision,
            applied_index=self._applied_index,
            cluster_time_ms=self._cluster_time_ms,
            compact_revision=self._compact_revision,
            last_number=leases_and_locks.last_number,
            keys=len(self._records),
            leases=len(leases_and_locks.leases),
            tickets=len(leases_and_locks.locks),
            sessions=len(self._sessions),
            digest=self.digest(),
            feature_level=self._feature_level,
            alarms=self._alarms,
        )
        self._capture = SnapshotView(
            header=header,
            records=self._records.capture() if with_records else iter(()),
            history=self._records.history.capture() if with_records else iter(()),
            leases=leases_and_locks.leases.capture(),
            tickets=leases_and_locks.locks.capture(),
            marks=self._revision_times.marks(),
            sessions=self._sessions.capture(),
            tables=[table.capture() for table, _ in account_tables(self.accounts, leases_and_locks.leases)],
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
            self._records.discard(limit),
            self._leases_and_locks.leases.discard(limit),
            self._leases_and_locks.locks.discard(limit),
            self._sessions.discard(limit),
        ]
        return any(left)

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
        leases_and_locks = LeasesAndLocks(records=records, leases=leases, locks=locks, last_number=header.last_number)
        store._start(records, leases_and_locks, sessions)
        store._revision_times = revision_times
        store._compact_revision = header.compact_revision
        store._cluster_time_ms = header.cluster_time_ms
        store._applied_index = header.applied_index
        store._feature_level = header.feature_level
        store._alarms = header.alarms
        store.accounts, store.authors = accounts, authors
        return store

    # -- another cluster ------------------------------------------------------------------------------------------

    def begin_anew(self, margin: int) -> None:
        """Continue as the state of a new cluster, without reusing revisions and numbers of the old one.

        The revision increases by ``margin``, and all earlier ones are compacted. So a client that watches from a
        revision of the old cluster gets an error, rather than other changes than it expects (B61). The numbers of
        leases and tickets increase, too, so that clients of the old cluster cannot end those of others. Keys, leases,
        locks, sessions and accounts are kept.

        :param margin: more than the revisions and numbers that the old cluster has used since this state; at least 1.
        :raises InvariantViolation: it is smaller, or a snapshot is being taken.
        """
        if margin < 1 or self._capture is not None:
            raise InvariantViolation(f"cannot begin a new cluster: margin {margin}, or a snapshot is being taken")
        records = self._records
        records.begin_anew(records.revision + margin)
        self._leases_and_locks.last_number += margin
        self._compact_revision = records.revision
        self._revision_times = RevisionTimes()
        self.authors.clear()

    def apply_up_to(self, index: int, payload: bytes, last_revision: int) -> bool:
        """Apply the commands of an entry up to a revision, for a restore to a point in time; never on a running node.

        :param last_revision: stop when the store has this revision.
        :return: whether all commands were applied.
        :raises InvariantViolation: as :meth:`apply`.
        """
        return all(list(self.apply_in_steps(index, payload, last_revision)))

    def apply_in_steps(self, index: int, payload: bytes, last_revision: float = float("inf")) -> Iterator[bool]:
        """Do the same, and yield ``True`` after each command, or ``False`` in place of the first one that is left."""
        if index <= self._applied_index:
            self._refuse_again(index)
        done = 0
        try:
            cluster_time_ms, self._wall_ms, commands, authors = unpack_payload(payload)
            each_author = [(author, 1) for author, count in authors for _ in range(count)]
            self._cluster_time_ms = max(self._cluster_time_ms, cluster_time_ms)
            for command in commands:
                if self.revision >= last_revision:
                    yield False
                    break
                self._execute_authored((command,), each_author[done : done + 1])
                done += 1
                yield True
        except (ValueError, TypeError, LookupError, OverflowError) as error:
            raise InvariantViolation(f"entry {index} cannot be applied: {error!r}") from error
        self._applied_index = index
        self._end_entry(len(payload), done)
