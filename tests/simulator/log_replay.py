"""Applies the log of a cluster to a reference store. Everything that nodes and clients see is compared with it.

The first node that applies an entry determines the log. The results of all nodes must be those of the reference store.
So every revision, and every state that a client has seen, has a known position in the log, and no order has to be
searched.
"""

import dataclasses
from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import msgpack

from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.callers import ANONYMOUS_USER, NODE_USER
from raftkv.kvstore.command_table import ACCOUNT_CODES
from raftkv.kvstore.commands import (
    ANY,
    COMPACT,
    DELETE,
    DELETE_RANGE,
    EXPIRE,
    EXPIRE_SESSIONS,
    FENCED,
    FORGET_ANSWERS,
    GRANT,
    INCREMENT,
    KEEPALIVE,
    LEASE_NOT_FOUND,
    LESS,
    LOCK,
    LOCK_HELD,
    OK,
    PUT,
    SESSION,
    SET_ALARM,
    SET_FEATURE_LEVEL,
    TARGET_MOD_REVISION,
    TXN,
    UNLOCK,
    delete,
    innermost,
    put,
)
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.kvstore.namespaces import DEFAULT, stored_command
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.requests.ended_leases import present_results
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationHistory, OperationOutcome
from tests.simulator.key_model import revision_taken
from tests.simulator.reference_store import ReferenceStore
from tests.simulator.store_queries import Moment

#: Identifies a write: client and sequence number in a session, else the command itself, which is unique in a run.
Name = tuple[bytes, int] | Command


@dataclass(frozen=True, slots=True)
class Applied:
    """A command of the log. Repeats of a write in a session are left out.

    :ivar place: its number among all commands, in the order of the log.
    :ivar index: index of its entry.
    :ivar at: virtual time at which the first node applied it.
    :ivar cluster_time_ms: time of the state machine after its entry.
    :ivar command: without the session.
    """

    name: Name
    place: int
    index: int
    at: float
    cluster_time_ms: int
    command: Command
    result: Result


class LogReplay:
    """The reference store after each entry that a node has applied.

    :ivar reference: the store after the last entry.
    :ivar applied: all commands in the order of the log.
    :ivar excused: by write, the wrong results of nodes whose state was corrupted on purpose.
    """

    def __init__(self) -> None:
        self.reference = ReferenceStore()
        self.applied: list[Applied] = []
        self.excused: dict[Name, list[Result]] = {}
        self._results: list[Sequence[Result]] = [()]  # by index
        self._names: list[Sequence[Name]] = [()]
        self._moments = [Moment.of(self.reference)]
        self._within: dict[int, list[Moment]] = {}
        self._times = [0.0]
        self._seen: set[Name] = set()

    @property
    def index(self) -> int:
        """Index of the last entry that a node has applied."""
        return len(self._results) - 1

    def results(self, index: int) -> Sequence[Result]:
        """Return the correct results of the commands of an entry."""
        return self._results[index]

    def moment(self, index: int) -> Moment:
        """Return the state after an entry."""
        return self._moments[index]

    def moments_within(self, index: int) -> list[Moment]:
        """Return the states that may be read in the middle of an entry: those before its commands with steps."""
        return self._within.get(index, [])

    def time(self, index: int) -> float:
        """Return the virtual time at which the first node applied an entry."""
        return self._times[index]

    def index_of_revision(self, revision: int) -> int:
        """Return the index of the entry that created a revision; the next index if none has."""
        return bisect_left(self._moments, revision, key=lambda moment: moment.revision)

    def note(self, name: str, entry: Entry, results: Sequence[Result], *, now: float, is_excused: bool) -> None:
        """Compare the results of a node for one entry with those of the reference store.

        :param is_excused: whether the state of the node was corrupted on purpose.
        :raises Violation: the results differ.
        """
        if entry.index > self.index + 1:
            raise ValueError(f"{name} applied entry {entry.index} before any node applied {self.index + 1}")
        if entry.index == self.index + 1:
            self._apply(entry, now)
        right = self._results[entry.index]
        if list(results) == list(right):
            return
        if not is_excused:
            raise Violation("wrong result", f"{name} returns {list(results)} for {entry}, not {list(right)}")
        for each, found, expected in zip(self._names[entry.index], results, right, strict=True):
            if found != expected:
                self.excused.setdefault(each, []).append(found)

    def _apply(self, entry: Entry, now: float) -> None:
        self._times.append(now)
        if entry.kind is not EntryKind.COMMANDS:
            self._results.append(())
            self._names.append(())
            self._moments.append(self._moments[-1])
            return
        _, cluster_time_ms, _, commands, *_authors = msgpack.unpackb(entry.payload, use_list=False)
        _check_levels(commands, self.reference.feature_level, entry.index)
        results = self.reference.apply(cluster_time_ms, ())
        for command in commands:
            if innermost(command)[0] in (TXN, DELETE_RANGE, COMPACT):
                self._within.setdefault(entry.index, []).append(Moment.of(self.reference))
            results += self.reference.apply(cluster_time_ms, (command,))
        self._results.append(results)
        self._names.append([name_of(command) for command in commands])
        self._moments.append(Moment.of(self.reference))
        for command, result in zip(commands, results, strict=True):
            self._remember(command, result, entry.index, now)

    def _remember(self, command: Command, result: Result, index: int, now: float) -> None:
        name = name_of(command)
        if command[0] == SESSION:
            if name in self._seen:
                return
            self._seen.add(name)
            command = command[4]
        self.applied.append(
            Applied(name, len(self.applied), index, now, self.reference.cluster_time_ms, command, result)
        )


def _check_levels(commands: Sequence[Command], level: int, index: int) -> None:
    """Check that each command runs at the highest feature level, which an earlier one may have raised."""
    for command in commands:
        if command[0] == SET_FEATURE_LEVEL:
            level = command[1]
        elif level < HIGHEST_LEVEL:
            raise Violation("feature level", f"entry {index} has {command} at feature level {level}")


def name_of(command: Command) -> Name:
    """Return what identifies a command of the log. The leader gives each range an end."""
    if command[0] == SESSION:
        return command[1], command[2]
    return stored_command(DEFAULT, NODE_USER, command)


#: Commands that nodes propose themselves. Simulated clients send them only in sessions.
_HOUSEKEEPING: Final = (
    EXPIRE,
    EXPIRE_SESSIONS,
    FORGET_ANSWERS,
    COMPACT,
    SET_FEATURE_LEVEL,
    SET_ALARM,
    UNLOCK,
)


def _empties_lease(command: Command) -> bool:
    """Return whether a command only deletes keys that are older than a revision. A leader may repeat that."""
    if command[0] != TXN:
        return False
    _, _, compares, success, failure, *_ = command
    older = [key for target, operator, key, *_ in compares if (target, operator) == (TARGET_MOD_REVISION, LESS)]
    return bool(older) and not failure and success == tuple(map(delete, older))


class AppliedWrites:
    """Every write in the log with its results: they show what really happened to the writes of the clients."""

    def __init__(self) -> None:
        self._index = 0
        self._by_name: dict[Name, list[Result]] = {}
        # Deletes outside of sessions are not unique. These are the revisions of those that deleted a key.
        self._deletes: dict[tuple[bytes, int], list[int]] = {}
        self._lasting: dict[Name, tuple[Command, Result]] = {}  # the results that report a lock or a lease
        self._ended_at: dict[Name, float] = {}
        self._keepalives: set[Command] = set()  # without a session, which a leader removes if memory is short

    def note_ends(self, store: Store, now: float) -> None:
        """Note which reported locks and leases have ended in a node's store, for a run without a reference store."""
        for name, (command, result) in list(self._lasting.items()):
            if present_results(store, [command], [result], store.cluster_time_ms) != [result]:
                del self._lasting[name]
                self._ended_at.setdefault(name, now)

    def _reports_end(self, operation: ClientOperation) -> bool:
        """Return whether a write was refused after its lock or lease had ended; see :meth:`note_ends`."""
        ended_at = self._ended_at.get(name_of_operation(operation))
        if ended_at is None or operation.result is None or operation.returned_at is None:
            return False
        return operation.result[0] in (LOCK_HELD, LEASE_NOT_FOUND) and ended_at <= operation.returned_at

    def note(self, entry: Entry, results: Sequence[Result]) -> None:
        """Add the writes of an applied entry, if it is new.

        :raises Violation: a write without a session was applied twice.
        """
        if entry.index <= self._index:
            return
        self._index = entry.index
        if entry.kind is EntryKind.COMMANDS:
            _, _, _, commands, *runs = msgpack.unpackb(entry.payload, use_list=False)
            users = [author[0] for author, count in runs[0] for _ in range(count)] if runs else [0] * len(commands)
            for command, result, user in zip(commands, results, users, strict=True):
                if user <= ANONYMOUS_USER and command[0] not in ACCOUNT_CODES:  # the others are not in the history
                    self._note_command(command, result)

    def _note_command(self, command: Command, result: Result) -> None:
        if command[0] == DELETE:
            if result[0] == OK and result[2]:
                expect = command[3] if len(command) > 3 else ANY
                self._deletes.setdefault((command[2], expect), []).append(result[1])
        elif command[0] == KEEPALIVE:
            self._keepalives.add(command)
        elif command[0] not in _HOUSEKEEPING and not _empties_lease(command):
            results = self._by_name.setdefault(name_of(command), [])
            if results and command[0] != SESSION:
                raise Violation("applied twice", f"the log has {command} twice")
            if result not in results:
                results.append(result)
                if result[0] == OK and innermost(command)[0] in (LOCK, GRANT, KEEPALIVE):
                    self._lasting[name_of(command)] = command, result

    def complete(
        self, history: Iterable[ClientOperation], excused: Mapping[Name, Sequence[Result]] | None = None
    ) -> OperationHistory:
        """Compare the results that clients got with the log, and fill in the results that they did not get.

        With these, the search for a linearizable order hardly has to search.

        :param excused: by write, wrong results that are allowed; the correct ones replace them.
        :return: the history, in which only writes that are not in the log have an unknown outcome.
        :raises Violation: a client got another result.
        """
        completed = OperationHistory()
        deletes: dict[tuple[bytes, int], list[ClientOperation]] = {}
        for operation in history:
            if operation.is_read:
                completed.add(operation)
            elif operation.kind == "delete" and operation.sequence is None:
                deletes.setdefault((operation.key, operation.expect), []).append(operation)
            else:
                self._complete(operation, excused or {}, completed)
        for what in sorted({*deletes, *self._deletes}):
            operations = deletes.get(what, [])
            misled = excused.get(delete(*what), ()) if excused else ()
            self._complete_deletes(operations, self._deletes.get(what, []), misled, completed)
        return completed

    def _complete(
        self, operation: ClientOperation, excused: Mapping[Name, Sequence[Result]], completed: OperationHistory
    ) -> None:
        name = name_of_operation(operation)
        results = self._by_name.get(name)
        is_answered = operation.outcome is OperationOutcome.OK
        if is_answered and operation.result not in (results or ()) and command_of(operation) in self._keepalives:
            completed.add(operation)
        elif is_answered:
            is_excused = operation.result in excused.get(name, ()) or self._reports_end(operation)
            if results is None or not (operation.result in results or is_excused):
                raise Violation("wrong answer", f"the log has {results} for {operation}")
            is_correct = operation.result == results[0]
            completed.add(operation if is_correct else dataclasses.replace(operation, result=results[0]))
        elif results is not None:
            if operation.outcome is OperationOutcome.NOT_APPLIED and took_effect(command_of(operation), results[0]):
                raise Violation("applied after all", f"the log has {results} for {operation}")
            completed.add(dataclasses.replace(operation, outcome=OperationOutcome.OK, result=results[0], returned=None))

    def _complete_deletes(
        self,
        operations: list[ClientOperation],
        revisions: list[int],
        misled: Sequence[Result],
        completed: OperationHistory,
    ) -> None:
        """Assign the deletes in the log to clients: first to those that got a result, then in order of invocation."""
        left = sorted(revisions)
        unknown = []
        for operation in operations:
            if operation.outcome is OperationOutcome.OK and operation.result not in misled:
                if (revision := revision_taken(operation)) and revision not in left:
                    raise Violation("wrong answer", f"the log has no such delete: {operation}")
                left = [each for each in left if each != revision]
                completed.add(operation)
            elif operation.outcome is not OperationOutcome.NOT_APPLIED:
                unknown.append(operation)
        if len(left) > len(unknown):
            raise Violation("applied after all", f"the log has deletes with revisions {left}, asked by {operations}")
        # An earlier request may take effect at any later time: if any assignment is correct, so is this one.
        for operation, revision in zip(unknown, left, strict=False):
            result = (OK, revision, True)
            completed.add(dataclasses.replace(operation, outcome=OperationOutcome.OK, result=result, returned=None))


def name_of_operation(operation: ClientOperation) -> Name:
    """Return what identifies a write of a client in the log."""
    if operation.sequence is not None:
        return operation.client.encode(), operation.sequence
    return name_of(command_of(operation))


def command_of(operation: ClientOperation) -> Command:
    """Return the command of a write, without the session."""
    if operation.kind == "put":
        return put(operation.key, operation.value, operation.expect)
    if operation.kind == "delete":
        return delete(operation.key, operation.expect)
    if operation.command is None:
        raise ValueError(f"a write needs its command: {operation}")
    return operation.command


def took_effect(command: Command, result: Result) -> bool:
    """Return whether a write has changed anything, according to its result."""
    if command[0] == FENCED:
        return took_effect(command[4], result)
    if result[0] != OK:
        return False
    if command[0] == TXN:
        return _wrote(result[3])
    return bool(result[2]) if command[0] in (DELETE, DELETE_RANGE, UNLOCK) else True


def _wrote(results: Sequence[Result]) -> bool:
    for code, *rest in results:
        if (
            code in (PUT, INCREMENT)
            or (code == TXN and _wrote(rest[1]))
            or (code in (DELETE, DELETE_RANGE) and rest[0])
        ):
            return True
    return False
