"""Executes the commands of the entries of the log.

It uses only the entry and the state, so that all nodes have the same state: no clock, no randomness, and no order of a
dictionary or set (B40). Limits are checked before a command is proposed, never here: with different settings, the
states of two nodes would differ forever.

A command that may visit many keys is a generator. If it does not end within the current step, it raises ``_Paused``,
and the entry continues in later steps. All other commands are plain calls, which are faster than generators.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgpack

from raftkv.errors import InvariantViolation
from raftkv.kvstore import digest, lock_delay, old_levels
from raftkv.kvstore.account_changes import AccountExecution
from raftkv.kvstore.accounts import Accounts
from raftkv.kvstore.callers import NODE_AUTHOR, Author, AuthorRuns, RevisionAuthors, Signature
from raftkv.kvstore.command_table import ACCOUNT_CODES
from raftkv.kvstore.commands import (
    BEGIN_HISTORY,
    COMPACT,
    COMPACTED,
    DELETE,
    DELETE_RANGE,
    EXPIRE,
    EXPIRE_SESSIONS,
    FEATURES_IN_USE,
    FENCED,
    FINGERPRINT_BYTES,
    FORGET_ANSWERS,
    FREE_NAMESPACE,
    FUTURE_REVISION,
    GRANT,
    INCREMENT,
    KEEPALIVE,
    LOCK,
    MAX_ALARMS,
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
    innermost,
    unpack_payload,
)
from raftkv.kvstore.feature_levels import (
    ACCOUNTS_LEVEL,
    HIGHEST_LEVEL,
)
from raftkv.kvstore.history import RevisionTimes
from raftkv.kvstore.holdings import Holdings
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.origin import Origin, clock_of, old_first_number
from raftkv.kvstore.quotas import Quota
from raftkv.kvstore.records import Records
from raftkv.kvstore.sessions import Session, Sessions, recall
from raftkv.kvstore.transactions import TransactionExecution, increment
from raftkv.kvstore.work_steps import STEP_KEYS, Steps, complete

_FREED_AT_ONCE: Final = 64  # compacted changes that each entry frees, in addition to as many as it may have made
_CHANGE_BYTES: Final = 32  # of a small change in a transaction
_CACHED_AUTHORS: Final = 4096
_MALFORMED: Final = (ValueError, TypeError, LookupError, OverflowError)
_SETTING_CODES: Final = ACCOUNT_CODES | {SET_FEATURE_LEVEL, SET_ALARM, FORGET_ANSWERS, BEGIN_HISTORY}

_Sums = tuple[int, int, int, int, int, int, int]


class AppliedWork(NamedTuple):
    """What a store has applied since it was created or restored. It is not part of the state.

    :ivar operations: commands, and the keys that transactions, ranges and leases have visited.
    :ivar change_entries: the entries with more than keepalives and time marks.
    :ivar change_bytes: the size of their payloads, without the keepalives and time marks in them.
    """

    operations: int = 0
    change_entries: int = 0
    change_bytes: int = 0

    def since(self, earlier: AppliedWork) -> AppliedWork:
        """Return what was added to earlier figures."""
        return AppliedWork(*(now - then for now, then in zip(self, earlier, strict=True)))


class _Paused(Exception):
    """The current command needs further steps."""

    def __init__(self, steps: Steps[Result]) -> None:
        self.steps = steps


def _first_step(steps: Steps[Result]) -> Result:
    """Return the result of a command that ends within the current step, or raise :exc:`_Paused`."""
    try:
        next(steps)
    except StopIteration as finished:
        result: Result = finished.value
        return result
    raise _Paused(steps)


class EntryExecution:
    """Changes the state of one :class:`~raftkv.kvstore.store.Store`, which documents the methods and attributes.

    :ivar remaining_steps: of the current entry; ``None`` between two entries.
    :ivar is_ending_leases: whether the current command is one that may end leases and tickets.
    :ivar last_number_before: the last number of a lease, ticket or user before the current entry.
    """

    def __init__(self, records: Records, leases_and_locks: LeasesAndLocks, sessions: Sessions) -> None:
        self._records = records
        self._leases_and_locks = leases_and_locks
        self._sessions = sessions
        self.holdings = Holdings(records, leases_and_locks.leases, leases_and_locks.locks, sessions)
        self.revision_times = RevisionTimes()
        self.compact_revision = 0
        self.cluster_time_ms = 0  # the largest one of all entries, so it never decreases
        self.applied_index = 0
        self.feature_level = 0
        self.alarms: tuple[tuple[int, int], ...] = ()  # sorted
        self.origin: Origin | None = None
        self.accounts = Accounts()
        self.authors = RevisionAuthors()
        # Not part of the state: the current entry with its index, size and results, and the digest before it.
        self.remaining_steps: Steps[None] | None = None
        self.is_ending_leases = False
        self.last_number_before = 0
        self._grown_revision = 0
        self._is_awaited = True
        self._entry: tuple[int, int, list[Result]] = (0, 0, [])
        self._digest_before: _Sums | str = ""
        # Likewise the time, author and quota of the current command, and a cache of the last two.
        self._wall_ms = 0
        self._signature: Signature = ("", "", "")
        self._quota: Quota | None = None
        self._known_authors: dict[Author, tuple[Signature, Quota | None]] = {}
        # Likewise the figures of applied_work, and the keepalives and time marks of the current entry.
        self._commands = self._change_entries = self._change_bytes = 0
        self._renewals: list[Command] = []

    @property
    def applied_work(self) -> AppliedWork:
        """The work so far."""
        operations = self._commands + self._leases_and_locks.budget.spent_keys
        return AppliedWork(operations, self._change_entries, self._change_bytes)

    # -- entries -------------------------------------------------------------------------------------------------

    def check_next(self, index: int) -> None:
        """Raise :exc:`InvariantViolation` unless an entry may be applied next."""
        if index <= self.applied_index:
            raise InvariantViolation(f"entry {index} was applied before: the state includes entry {self.applied_index}")
        if self.remaining_steps is not None:
            raise InvariantViolation(f"entry {index} cannot be applied in the middle of another one")

    def skip(self, index: int) -> None:
        """Note an entry without commands."""
        self.check_next(index)
        self.applied_index = index
        self._change_entries += 1

    def begin(self, index: int, payload: bytes, is_awaited: bool) -> list[Result] | None:
        """Run the first step of an entry; return its results if it is complete."""
        if index <= self.applied_index or self.remaining_steps is not None:
            self.check_next(index)
        results: list[Result] = []
        self._is_awaited = is_awaited
        self._digest_before = self._sums()
        self.last_number_before = self._leases_and_locks.last_number
        try:
            cluster_time_ms, self._wall_ms, commands, authors = unpack_payload(payload)
            if cluster_time_ms > self.cluster_time_ms:
                self.cluster_time_ms = cluster_time_ms
            if authors or self.feature_level >= ACCOUNTS_LEVEL:
                self.remaining_steps = self._execute_authored(commands, authors, results)
            elif paused := self._execute_run(commands, results):  # an old entry
                self.remaining_steps = self._finish_run(paused, commands, len(commands), results)
        except _MALFORMED as error:
            raise _cannot_apply(index, error) from error
        if self.remaining_steps is not None:
            self._entry = (index, len(payload), results)
            return self.resume()
        self._end_entry(index, len(payload), len(results))
        return results

    def resume(self) -> list[Result] | None:
        """Run the next step."""
        index, size_bytes, results = self._entry
        if self.remaining_steps is None:
            raise InvariantViolation("no entry is being applied")
        try:
            for _ in self.remaining_steps:
                # Readers cannot ask for revision 0, and the first revision has little work.
                if self._records.revision or not self._records.is_open:
                    return None
        except _MALFORMED as error:
            self.remaining_steps = None
            raise _cannot_apply(index, error) from error
        self.remaining_steps, self._entry = None, (0, 0, [])
        self._end_entry(index, size_bytes, len(results))
        return results

    def abandon(self) -> None:
        """Release the steps of the current entry, which form a reference cycle with this object."""
        if self.remaining_steps is not None:
            self.remaining_steps.close()

    def apply_by_command(self, index: int, payload: bytes, last_revision: float) -> Iterator[bool]:
        """Apply an entry command by command, up to a revision."""
        self.check_next(index)
        done = 0
        try:
            cluster_time_ms, self._wall_ms, commands, authors = unpack_payload(payload)
            each_author = [(author, 1) for author, count in authors for _ in range(count)]
            self.cluster_time_ms = max(self.cluster_time_ms, cluster_time_ms)
            for command in commands:
                if self._records.revision >= last_revision:
                    yield False
                    break
                complete(self._execute_authored((command,), each_author[done : done + 1], []))
                done += 1
                yield True
        except _MALFORMED as error:
            raise _cannot_apply(index, error) from error
        self._end_entry(index, len(payload), done)

    def _execute_run(self, run: Sequence[Command], results: list[Result]) -> Steps[Result] | None:
        """Execute commands of one author and append their results; stop at one that pauses, and return its steps."""
        put, other = self._records.put, self._execute if self._is_awaited else self._execute_unawaited
        try:
            if self._records.reads_much:
                put = other = self._execute_in_time
            elif self._quota is not None:
                put = other
            elif run and run[0][0] == SESSION:
                self._sessions.carry_out(run, self.cluster_time_ms, results, put=put, other=other)
                return None
            for command in run:
                result = put(command) if len(command) == 4 and command[0] == PUT else other(command)
                results.append(result)
        except _Paused as paused:
            return paused.steps
        return None

    def _execute_unawaited(self, command: Command) -> Result:
        return self._execute(command)[:1]

    def _execute_in_time(self, command: Command) -> Result:
        """Execute a command; in the next step, if the previous ones have read much from the disk."""
        budget = self._leases_and_locks.budget
        budget.note_reads(self._records.read_work)
        if budget.left <= 0:
            raise _Paused(self._execute_later(command))
        return self._execute(command) if self._is_awaited else self._execute_unawaited(command)

    def _execute_later(self, command: Command) -> Steps[Result]:
        budget = self._leases_and_locks.budget
        budget.begin_step(budget.step_keys)
        budget.note_reads(self._records.read_work)
        try:
            return self._execute(command)
        except _Paused as paused:
            steps = paused.steps
        yield
        return (yield from steps)

    def _finish_run(
        self, paused: Steps[Result] | None, commands: Sequence[Command], stop: int, results: list[Result]
    ) -> Steps[None]:
        """Finish the paused command of an entry, and execute the following ones up to the position ``stop``."""
        while paused is not None:
            self.is_ending_leases = innermost(commands[len(results)])[0] not in (TXN, DELETE_RANGE, COMPACT)
            yield
            result = yield from paused
            results.append(result if self._is_awaited else result[:1])
            paused = self._execute_run(commands[len(results) : stop], results)

    def _execute_authored(self, commands: Sequence[Command], authors: AuthorRuns, results: list[Result]) -> Steps[None]:
        """Execute commands in the name of their authors; without any, in the name of the node."""
        records, known, leases_and_locks = self._records, self._known_authors, self._leases_and_locks
        start = 0
        for author, count in authors or ((NODE_AUTHOR, len(commands)),):
            self._signature, self._quota = known.get(author) or self._look_up(author)
            leases_and_locks.author = author if self.feature_level >= ACCOUNTS_LEVEL else None
            leases_and_locks.accounts = self.accounts
            revision, run = records.revision, commands[start : start + count]
            start += count
            if paused := self._execute_run(run, results):
                for _ in self._finish_run(paused, commands, start, results):
                    # Readers need the author during the pause. It is removed again, since a later compaction in this
                    # run must find the same authors as on a node that did not pause.
                    is_noted = self._note_author(revision)
                    yield
                    if is_noted:
                        self.authors.withdraw()
            self._note_author(revision)
        leases_and_locks.author, self._quota, self._signature = None, None, ("", "", "")
        if start != len(commands):
            raise ValueError(f"the entry has {len(commands)} commands, and authors for {start}")

    def _note_author(self, revision: int) -> bool:
        """Record the current author for the revisions after this one; return whether there are any."""
        if self._records.revision > revision and self.feature_level >= ACCOUNTS_LEVEL:
            self.authors.note((revision + 1, self._wall_ms, self._signature))
            return True
        return False

    def _look_up(self, author: Author) -> tuple[Signature, Quota | None]:
        user, token, address, number, _ = author
        namespace, quota = self.accounts.namespace_by_number(number), None
        shares = self.accounts.shares(number)
        if namespace is not None and (namespace.max_keys or namespace.max_bytes or any(shares[1:])):
            quota = Quota(namespace, shares, self._records, self._leases_and_locks.locks, self.holdings)
        if len(self._known_authors) >= _CACHED_AUTHORS:
            self._known_authors.clear()
        found = self._known_authors[author] = ((self.accounts.name_of(user), token, address), quota)
        return found

    def _end_entry(self, index: int, size_bytes: int, commands: int) -> None:
        records = self._records
        self.applied_index = index
        self._commands += commands
        renewals = self._renewals
        if commands > len(renewals):
            self._change_entries += 1
            self._change_bytes += size_bytes - len(msgpack.packb(renewals)) if renewals else size_bytes
        renewals.clear()
        if records.revision > self._grown_revision:  # the history retains nothing of other entries
            records.history.grow(size_bytes)
            records.make_room()
            self._grown_revision = records.revision
        if self.cluster_time_ms >= self.revision_times.next_ms:
            self.revision_times.note(self.cluster_time_ms, records.revision)
        self._sessions.reap()
        if records.history.removed:
            records.tidy(max(commands, min(size_bytes // _CHANGE_BYTES, STEP_KEYS)) + _FREED_AT_ONCE)

    # -- the digest ----------------------------------------------------------------------------------------------

    def digest(self) -> str:
        """Return the digest of the state at the applied index."""
        return self._digest(self._sums() if self.remaining_steps is None else self._digest_before)

    def _sums(self) -> _Sums:
        """Return the parts of the digest that ordinary commands change; quick enough for each entry."""
        records, numbered = self._records, self._leases_and_locks
        return (
            records.weight,
            self._sessions.weight,
            numbered.leases.weight + numbered.locks.weight,
            numbered.leases.owners.weight,
            numbered.last_number,
            records.revision,
            self.compact_revision,
        )

    def _digest(self, sums: _Sums | str) -> str:
        if isinstance(sums, str):
            return sums
        records_sum, sessions_sum, numbered_sum, owners_sum, last_number, revision, compact_revision = sums
        weights = [owners_sum, *[table.weight for table, _ in self.accounts.tables()]]
        return digest.combine(
            tables_sum=sum([number * weight for number, weight in enumerate(weights, 1)]),
            records_sum=records_sum,
            sessions_sum=sessions_sum,
            numbered_sum=numbered_sum,
            last_number=last_number,
            revision=revision,
            compact_revision=compact_revision,
            feature_level=self.feature_level,
            alarms=self.alarms,
            origin=self.origin,
        )

    # -- commands ------------------------------------------------------------------------------------------------

    def _execute(self, command: Command) -> Result:
        code = command[0]
        if code == SESSION:
            return self._in_session(command)
        if code == EXPIRE:
            result = _first_step(self._leases_and_locks.expire(command, self.cluster_time_ms))
            _, ended, _ = result
            if not ended:  # a time mark
                self._renewals.append(command)
            return result
        if code == EXPIRE_SESSIONS:
            return self._expire_sessions(command)
        if code not in _SETTING_CODES:
            return self._write(command)
        self._digest_before = self._digest(self._digest_before)  # the sums lack what these commands change
        if code == SET_FEATURE_LEVEL:
            return _first_step(self._set_feature_level(command))
        if code == FORGET_ANSWERS:
            return self._forget_answers(command)
        if code == BEGIN_HISTORY:
            return self._begin_history(command)
        return self._set_alarm(command) if code == SET_ALARM else self._change_accounts(command)

    def _write(self, command: Command) -> Result:
        """Execute a command that may be in a session."""
        code = command[0]
        if code == KEEPALIVE:
            self._renewals.append(command)
            return self._leases_and_locks.keep_alive(command, self.cluster_time_ms)
        if code == PUT and len(command) == 5 and self._quota is None:  # it has no lease
            return self._records.put_if(command)
        author = self._leases_and_locks.author
        if author is not None and code != FENCED:
            error = self._leases_and_locks.error_of_owner(command, author)
            if error is not None or (self._quota is not None and (error := self._quota.before(command)) is not None):
                return error
        if code == PUT:
            if len(command) == 4:
                return self._records.put(command)
            if len(command) == 5:
                return self._records.put_if(command)
            return self._leases_and_locks.put(command, self.cluster_time_ms)
        if code == TXN:
            return _first_step(self._execute_transaction(command))
        if code == DELETE:
            return self._records.delete(command)
        if code == FENCED:
            return self._fenced(command)
        return self._write_rarely(command)

    def _write_rarely(self, command: Command) -> Result:
        code, now_ms, leases_and_locks = command[0], self.cluster_time_ms, self._leases_and_locks
        if code == INCREMENT:
            return increment(self._records, leases_and_locks, command, now_ms)
        if code == DELETE_RANGE:
            return _first_step(self._delete_range(command))
        if code == GRANT:
            return _first_step(leases_and_locks.grant(command, now_ms))
        if code == REVOKE:
            return _first_step(leases_and_locks.revoke(command, now_ms))
        if code == LOCK:
            if self.origin is not None and now_ms < (until_ms := self.origin.locks_from_ms):
                revision = self._records.revision
                if held := lock_delay.block(
                    leases_and_locks, command, revision=revision, now_ms=now_ms, until_ms=until_ms
                ):
                    return held
            return _first_step(leases_and_locks.lock(command, now_ms))
        if code == UNLOCK:
            return _first_step(leases_and_locks.unlock(command, now_ms))
        if code == COMPACT:
            return _first_step(self._compact(command))
        raise ValueError(f"unknown command {code!r}")

    def _execute_transaction(self, command: Command) -> Steps[Result]:
        return TransactionExecution(
            self._records,
            self._leases_and_locks,
            self._leases_and_locks.budget,
            self.compact_revision,
            self.cluster_time_ms,
            None if self._quota is None else self._quota.transaction_check(),
        ).carry_out(command)

    def _fenced(self, command: Command) -> Result:
        _, namespace, name, token, inner = command
        if namespace != 0 or inner[0] == FENCED:
            raise ValueError(f"not a fenced command of this namespace: {namespace!r}, {inner[0]!r}")
        refusal = self._leases_and_locks.error_of_fence(name, token, self.cluster_time_ms)
        return self._write(inner) if refusal is None else refusal

    def _delete_range(self, command: Command) -> Steps[Result]:
        _, namespace, start, end = command[:4]
        if namespace != 0 or type(start) is not bytes or type(end) is not bytes:
            raise ValueError(f"not a range of this namespace: {namespace!r}, {start!r}, {end!r}")
        result = yield from self._execute_transaction((TXN, 0, (), (command,), ()))
        return (OK, result[1], *result[3][0][1:]) if result[0] == OK else result

    def _compact(self, command: Command) -> Steps[Result]:
        _, namespace, revision = command
        if namespace != 0 or type(revision) is not int or revision <= 0:
            raise ValueError(f"not a revision of this namespace: {namespace!r}, {revision!r}")
        if revision > self._records.revision:
            return (FUTURE_REVISION, self._records.revision)
        if revision < self.compact_revision:
            return (COMPACTED, self.compact_revision)
        history, budget = self._records.history, self._leases_and_locks.budget
        while revision >= history.first_revision and history.load_earlier():  # compact() would do so in one step
            yield from budget.spend(STEP_KEYS)
        self.compact_revision = revision
        history.compact(revision)
        self.revision_times.compact(revision)
        self.authors.compact(revision)
        yield from history.forget_previous(budget)
        return (OK, revision)

    def _in_session(self, command: Command) -> Result:
        _, client_id, sequence, fingerprint, inner = command
        if type(sequence) is not int or sequence < 0 or len(fingerprint) != FINGERPRINT_BYTES:
            raise ValueError(f"not a sequence number and a fingerprint: {sequence!r}, {fingerprint!r}")
        if self._quota is not None and client_id not in self._sessions and (over := self._quota.before_new_session()):
            return over
        session = self._sessions.touch(client_id, self.cluster_time_ms)
        if sequence <= session.highest:
            kept = session.answers.get(sequence)
            if kept is not None:
                return recall(kept, fingerprint)
            if sequence <= session.highest - SESSION_WINDOW:
                return (SEQUENCE_TOO_OLD,)
        try:
            return self._remember(session, sequence, fingerprint, self._write(inner))
        except _Paused as paused:
            paused.steps = self._remember_later(session, sequence, fingerprint, paused.steps)
            raise

    def _remember(self, session: Session, sequence: int, fingerprint: bytes, result: Result) -> Result:
        if result[0] != QUOTA_EXCEEDED:
            self._sessions.remember(session, sequence, fingerprint, result)
        return result

    def _remember_later(
        self, session: Session, sequence: int, fingerprint: bytes, steps: Steps[Result]
    ) -> Steps[Result]:
        return self._remember(session, sequence, fingerprint, (yield from steps))

    def _set_feature_level(self, command: Command) -> Steps[Result]:
        _, level = command
        if type(level) is not int or not 0 <= level <= HIGHEST_LEVEL:
            raise ValueError(f"this program implements feature levels up to {HIGHEST_LEVEL}, not {level!r}")
        if level < HIGHEST_LEVEL:
            if names := (yield from old_levels.data_above(level, self, self._records, self._leases_and_locks)):
                return (FEATURES_IN_USE, names)
            old_levels.discard_above(level, self, self._leases_and_locks, self._sessions, self._compact)
        self.feature_level = level
        return (OK, level)

    def _change_accounts(self, command: Command) -> Result:
        if self.feature_level < ACCOUNTS_LEVEL:
            raise ValueError(f"command {command[0]} needs feature level {ACCOUNTS_LEVEL}")
        self._known_authors.clear()
        execution = AccountExecution(
            self.accounts, self._records, self._leases_and_locks, self._signature, self._wall_ms
        )
        if command[0] == FREE_NAMESPACE:
            _, limit, *with_sessions = command
            sessions = self._sessions if with_sessions else None
            return _first_step(execution.free_namespace(limit, sessions, now_ms=self.cluster_time_ms))
        return execution.carry_out(command)

    def _begin_history(self, command: Command) -> Result:
        _, history_id, *chosen = command
        if type(history_id) is not str or not history_id or not all(type(number) is int for number in chosen):
            raise ValueError(f"not the beginning of a history: {command!r}")
        if (origin := self.origin) is not None and not origin.history_id:
            clock, least = clock_of(self._wall_ms), (self._records.revision, self._leases_and_locks.last_number)
            if chosen:
                revision, last_number = (max(pair) for pair in zip(least, chosen, strict=True))
                self._leases_and_locks.set_blockers_token(revision)
            else:
                revision, last_number = (old_first_number(n, clock=clock, former_clock=origin.clock) for n in least)
            self.continue_at(revision=revision, last_number=last_number)
            self.origin = origin._replace(history_id=history_id, clock=clock)
        return (OK, self._records.revision)

    def continue_at(self, *, revision: int, last_number: int) -> None:
        """Skip revisions and numbers, and compact all earlier revisions."""
        self._records.begin_anew(revision)
        self._leases_and_locks.last_number = last_number
        self.compact_revision = revision
        self.revision_times = RevisionTimes()
        self.authors.clear()

    def _set_alarm(self, command: Command) -> Result:
        _, member, alarm, active = command
        if type(member) is not int or type(alarm) is not int or type(active) is not bool:
            raise ValueError(f"not an alarm: {command!r}")
        alarms = {*self.alarms, (member, alarm)} if active else {*self.alarms} - {(member, alarm)}
        if len(alarms) == len(self.alarms) or len(alarms) > MAX_ALARMS:
            return (OK, False)
        self.alarms = tuple(sorted(alarms))
        return (OK, True)

    def _expire_sessions(self, command: Command) -> Result:
        _, before_ms = command
        if type(before_ms) is not int:
            raise ValueError(f"not a cluster time: {before_ms!r}")
        return (OK, self._sessions.expire(before_ms))

    def _forget_answers(self, command: Command) -> Result:
        _, client_id, keep_bytes = command
        if type(client_id) is not bytes or type(keep_bytes) is not int:
            raise ValueError(f"not a client id and a size: {command!r}")
        return (OK, self._sessions.forget_answers(client_id, keep_bytes))


def _cannot_apply(index: int, error: Exception) -> InvariantViolation:
    return InvariantViolation(f"entry {index} cannot be applied: {error!r}")
