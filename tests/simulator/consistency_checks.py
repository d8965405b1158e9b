"""Checks that results agree with the order of the log, and this order with real time, for operations of every kind.

Every answered write has a position in the log, and every read has the index of the state that it has seen. So nothing
has to be searched. Stale reads are also compared with the values that their key had over time.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import msgpack

from raftkv.interfaces import Command, Result
from raftkv.kvstore.commands import (
    DELETE,
    GRANT,
    KEEPALIVE,
    LEASE_NOT_FOUND,
    LOCK,
    LOCK_HELD,
    OK,
    PUT,
    SESSION,
    innermost,
)
from raftkv.raft.messages import Entry, EntryKind
from tests.simulator.checkers import Violation
from tests.simulator.history import ClientOperation, OperationOutcome
from tests.simulator.key_model import revision_taken
from tests.simulator.log_replay import Applied, LogReplay, Name, command_of, name_of_operation
from tests.simulator.store_queries import Moment, answer_of


def check_reads(operations: Iterable[ClientOperation], replay: LogReplay) -> int:
    """Compare every answered read with the reference store at the index of the read.

    :return: the number of compared reads.
    :raises Violation: a read returned something else, or a stale read was older than allowed.
    """
    checked = 0
    for operation in operations:
        if operation.is_read and operation.outcome is OperationOutcome.OK and operation.index is not None:
            _check_read(operation, operation.index, replay)
            _check_age(operation, operation.index, replay)
            checked += 1
    return checked


def _check_read(operation: ClientOperation, index: int, replay: LogReplay) -> None:
    possible = replay.moments_within(index + 1) if operation.is_within_entry else [replay.moment(index)]
    moments = [moment for moment in possible if moment.revision == operation.revision]
    if not moments:
        raise Violation("wrong read", f"entry {index} has revision {replay.moment(index).revision}: {operation}")
    if operation.query is None:
        found, expected = operation.record, [moment.rows(0).get(operation.key) for moment in moments]
    else:
        found, expected = operation.answer, [answer_of(operation.query, moment) for moment in moments]
    if found not in expected:
        raise Violation("wrong read", f"expected {expected}: {operation}")


def _check_age(operation: ClientOperation, index: int, replay: LogReplay) -> None:
    """A stale read is neither older than it reports, nor older than requested."""
    if operation.consistency != "stale" or index == replay.index:
        return
    missed = replay.time(index + 1)
    if operation.max_stale_seconds is not None and missed < operation.invoked_at - operation.max_stale_seconds:
        raise Violation("staler than asked", f"entry {index + 1} was applied at {missed:.4f}: {operation}")
    if operation.staleness_seconds is not None and operation.served_at is not None:
        oldest = operation.served_at - operation.staleness_seconds
        if missed < oldest:
            raise Violation("staler than reported", f"entry {index + 1} was applied at {missed:.4f}: {operation}")


def reported_ends(operations: Iterable[ClientOperation], replay: LogReplay) -> dict[Name, list[Result]]:
    """Return the refusals that rightly replace a success of the log: the lock or lease ended before the response."""
    successes = {each.name: each for each in replay.applied if each.result[0] == OK}
    ends = {}
    for operation in operations:
        result, returned_at = operation.result, operation.returned_at
        if result is None or returned_at is None or result[0] not in (LOCK_HELD, LEASE_NOT_FOUND):
            continue
        write = successes.get(name_of_operation(operation))
        if write is not None and any(
            replay.time(index) <= returned_at and _refusal_at(write, replay.moment(index)) == tuple(result)
            for index in range(write.index, replay.index + 1)
        ):
            ends[write.name] = [result]
    return ends


def _refusal_at(write: Applied, moment: Moment) -> Result | None:
    """Return the response to a successful write if its lock or lease has ended at a moment."""
    living = {lease for lease, (_, end_ms) in moment.leases.items() if end_ms > moment.cluster_time_ms}
    command = innermost(write.command)
    if command[0] == LOCK and write.result[1]:
        holder = max((token for _, token, lease, _ in moment.queues.get(command[2], ()) if lease in living), default=0)
        return None if holder == write.result[1] else (LOCK_HELD, holder)
    if command[0] in (GRANT, KEEPALIVE):
        lease = write.result[1] if command[0] == GRANT else command[2]
        return None if lease in living else (LEASE_NOT_FOUND, lease)
    return None


def check_real_time(operations: Iterable[ClientOperation], replay: LogReplay) -> int:
    """Check that the order of the log agrees with real time, for writes and linearizable reads.

    :param operations: a history from :meth:`AppliedWrites.complete`.
    :return: the number of operations that have a position in the log.
    :raises Violation: an operation precedes one that had returned before it was invoked.
    """
    places = list(_placed(operations, replay))
    events = [(operation.invoked, False, operation, place) for operation, place in places]
    events += [(operation.returned, True, operation, place) for operation, place in places if operation.returned]
    newest, seen_by = (0, -1), None
    before: dict[int, tuple[tuple[int, int], ClientOperation | None]] = {}
    for _, is_return, operation, place in sorted(events, key=lambda event: event[0]):
        if not is_return:
            before[operation.number] = (newest, seen_by)
        elif place > newest:
            newest, seen_by = place, operation
    for operation, place in places:
        known, witness = before[operation.number]
        if operation.is_read and operation.consistency != "stale" and place[0] < known[0]:
            raise Violation("read misses a write", f"{operation} does not see entry {known[0]}, as did {witness}")
        if not operation.is_read and place <= known:
            raise Violation("revision order", f"{operation} is at {place} of the log, before {witness}")
    return len(places)


def check_reported_states(operations: Iterable[ClientOperation], replay: LogReplay) -> None:
    """Check that no node, even after a restart, serves a read from a state older than one of its earlier answers.

    :raises Violation: a read lacks an entry that an earlier answer of the same node has shown.
    """
    places = [(operation, index) for operation, (index, _) in _placed(operations, replay) if operation.node]
    events = [(operation.invoked, False, operation, index) for operation, index in places if operation.is_read]
    events += [(operation.returned, True, operation, index) for operation, index in places if operation.returned]
    reported: dict[str, tuple[int, ClientOperation]] = {}
    for _, is_return, operation, index in sorted(events, key=lambda event: event[0]):
        known, witness = reported.get(operation.node, (0, None))
        # A keepalive can be answered before any node has applied it.
        if is_return and index > known and not (operation.command and operation.command[0] == KEEPALIVE):
            reported[operation.node] = index, operation
        elif not is_return and index < known:
            raise Violation("older than reported", f"{operation.node} has answered {witness}, and then {operation}")


def _placed(
    operations: Iterable[ClientOperation], replay: LogReplay
) -> Iterator[tuple[ClientOperation, tuple[int, int]]]:
    """Yield operations with their positions: index and number of the command; a read comes after its entry."""
    of_writes: dict[Name, tuple[int, int]] = {each.name: (each.index, each.place) for each in replay.applied}
    # Deletes outside of sessions are identified by their revision, if they have deleted a key.
    of_deletes = {
        (each.command, each.result[1]): (each.index, each.place)
        for each in replay.applied
        if each.command[0] == DELETE and each.result[0] == OK and each.result[2]
    }
    last = len(replay.applied)
    for operation in operations:
        if operation.outcome is not OperationOutcome.OK:
            continue
        if operation.is_read:
            if operation.index is not None:
                yield operation, (operation.index, last)
        elif operation.kind == "delete" and operation.sequence is None:
            if revision := revision_taken(operation):
                yield operation, of_deletes[command_of(operation), revision]
        elif (found := of_writes.get(name_of_operation(operation))) is not None:
            yield operation, found


@dataclass(frozen=True, slots=True)
class _Moment:
    revision: int
    value: bytes | None
    time: float


class KeyTimelines:
    """All values of each key, with the virtual time at which they were written."""

    def __init__(self) -> None:
        self._index = 0
        self._keys: dict[bytes, list[_Moment]] = {}

    def note(self, entry: Entry, results: Sequence[Result], *, now: float) -> None:
        """Add the values that an applied entry has written, if it is new."""
        if entry.index <= self._index:
            return
        self._index = entry.index
        if entry.kind is EntryKind.COMMANDS:
            _, _, _, commands, *_authors = msgpack.unpackb(entry.payload, use_list=False)
            for command, result in zip(commands, results, strict=True):
                self._note_command(command, result, now)

    def _note_command(self, command: Command, result: Result, now: float) -> None:
        inner = command[4] if command[0] == SESSION else command
        if result[0] != OK or inner[0] not in (PUT, DELETE) or (inner[0] == DELETE and not result[2]):
            return
        line = self._keys.setdefault(inner[2], [_Moment(0, None, 0.0)])
        if result[1] > line[-1].revision:  # else it is a repeat in a session, with the first result
            line.append(_Moment(result[1], inner[3] if inner[0] == PUT else None, now))

    def check(self, operations: Iterable[ClientOperation]) -> int:
        """Check all stale reads.

        :return: the number of checked reads.
        :raises Violation: a read returned a value that the key never had, or was older than allowed.
        """
        checked = 0
        for operation in operations:
            if operation.consistency == "stale" and operation.outcome is OperationOutcome.OK:
                self._check_one(operation)
                checked += 1
        return checked

    def _check_one(self, operation: ClientOperation) -> None:
        # If several values match, the latest one is the most favourable.
        line = self._keys.get(operation.key, [_Moment(0, None, 0.0)])
        seen = [position for position, moment in enumerate(line) if _fits(moment, operation)]
        if not seen:
            raise Violation("stale read of nothing", f"the key never had this value: {operation}")
        if seen[-1] + 1 == len(line):
            return
        replaced = line[seen[-1] + 1]
        if operation.max_stale_seconds is not None:
            oldest = operation.invoked_at - operation.max_stale_seconds
            if replaced.time < oldest:
                raise Violation(
                    "staler than asked", f"{operation} came {oldest - replaced.time:.4f} s too late to see {replaced}"
                )
        if operation.staleness_seconds is not None and operation.served_at is not None:
            oldest = operation.served_at - operation.staleness_seconds
            if replaced.time < oldest:
                raise Violation(
                    "staler than reported",
                    f"{operation} came {oldest - replaced.time:.4f} s too late to see {replaced}",
                )


def _fits(moment: _Moment, operation: ClientOperation) -> bool:
    if operation.record is None:
        return moment.value is None
    return (moment.value, moment.revision) == (operation.record[0], operation.record[2])
