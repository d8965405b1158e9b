"""Sizes of writes, and how they are combined into entries and requests.

Limits of the wire format are checked before a write is proposed or forwarded. An entry that no message can carry would
stay in the leader's log forever, and nothing after it could be replicated.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final

from raftkv.errors import OutcomeUnknown, RaftKVError
from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.callers import NODE, NODE_AUTHOR, AuthorRuns, CallerRuns
from raftkv.kvstore.command_table import ACCOUNT_CODES, READ_CODES, ROWS, returns_records
from raftkv.kvstore.commands import (
    GRANT,
    KEEPALIVE,
    LOCK,
    PUT,
    REFUSALS,
    SESSION,
    SET_FEATURE_LEVEL,
    TXN,
    begin_history,
    innermost,
    lock,
    set_feature_level,
)
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.kvstore.origin import clock_of, first_number
from raftkv.protocols.framing import KIB, MIB, FrameLimits
from raftkv.server.requests.write_rates import Counted

Done = Callable[[Sequence[Result] | RaftKVError], None]

#: Maximum payload of an entry: it must fit into one message between nodes, with its envelope.
MAX_ENTRY_BYTES: Final = FrameLimits().max_message_bytes - 64 * KIB
#: Memory of a command besides its keys and values, and of each operation and comparison of a transaction: the array
#: with its Python objects, the place in a batch, and the response.
COMMAND_BYTES: Final = 256
#: Maximum size of the keys and values of one write: with the encoding of the commands, it must fit into an entry and
#: into one request.
MAX_WRITE_BYTES: Final = 7 * MIB
#: Makes a revision without changes. No limit refuses this very object, which frees memory.
EMPTY_REVISION: Final = lock(b"raftkv: compaction", ttl_ms=1)
_ACCOUNT_CHANGES: Final = ACCOUNT_CODES | {SET_FEATURE_LEVEL}  # a lower level has no accounts
_MAY_RETURN_RECORDS: Final = ROWS.codes(lambda row: row.returns_records) | {TXN}


@dataclass(slots=True, eq=False)
class PendingWrite:
    """A write whose caller waits for the result.

    :ivar forwarded: whether another node sent it.
    :ivar size_bytes: size of its keys and values.
    :ivar weight_bytes: memory while it is pending: the same and :data:`COMMAND_BYTES` for each of its parts.
    :ivar changes_accounts: whether one of its commands is about accounts, or otherwise concerns all later writes.
    :ivar arrived: time of arrival on the monotonic clock.
    :ivar proposed: the commands for the log: on the leader, the allowed ones with stored keys.
    :ivar reports_leases: whether a result may report a lock or a lease that has ended by the time of the response.
    :ivar term: the only one in which it may be proposed; 0 for any.
    :ivar authors: of the proposed commands; empty until the leader has authorized them.
    :ivar client_results: returns the results of ``commands`` for those of ``proposed``; ``None`` if they are equal.
    :ivar has_passed_barrier: whether the state is known to include all that was committed before it arrived.
    :ivar counted: the rates that its commands have counted against.
    :ivar is_repeated: whether it was forwarded before, with an unknown outcome.
    :ivar result_bytes: the largest size of the records in its results.
    """

    commands: Sequence[Command]
    done: Done
    forwarded: bool
    size_bytes: int
    weight_bytes: int
    changes_accounts: bool
    arrived: float
    callers: CallerRuns
    proposed: Sequence[Command]
    reports_leases: bool = False
    term: int = 0
    authors: AuthorRuns = ()
    client_results: Callable[[Sequence[Result]], Sequence[Result]] | None = None
    has_passed_barrier: bool = False
    counted: Sequence[Counted] = ()
    is_repeated: bool = False
    result_bytes: int = 0


def batches(writes: Sequence[PendingWrite], *, max_bytes: int, max_commands: int) -> Iterator[list[PendingWrite]]:
    """Yield the writes in order, in groups within both limits. One that exceeds them is a group of its own."""
    batch: list[PendingWrite] = []
    commands = size_bytes = 0
    for write in writes:
        commands += len(write.commands)
        size_bytes += write.size_bytes
        if batch and (size_bytes > max_bytes or commands > max_commands):
            yield batch
            batch, commands, size_bytes = [], len(write.commands), write.size_bytes
        batch.append(write)
    if batch:
        yield batch


def commands_of(batch: Sequence[PendingWrite]) -> list[Command]:
    """Return the commands of a batch, in order."""
    return [command for write in batch for command in write.proposed]


def authors_of(batch: Sequence[PendingWrite]) -> AuthorRuns:
    """Return the authors of these commands; empty if none has one."""
    if not any(map(attrgetter("authors"), batch)):
        return ()
    return _joined([run for write in batch for run in write.authors or ((NODE_AUTHOR, len(write.proposed)),)])


def callers_of(batch: Sequence[PendingWrite]) -> CallerRuns:
    """Return the callers of a batch."""
    return _joined([run for write in batch for run in write.callers])


def _joined[Sender](runs: list[tuple[Sender, int]]) -> list[tuple[Sender, int]]:
    """Return runs in which neighbours with the same caller or author are one."""
    joined = runs[:1]
    for run in runs[1:]:
        if run[0] == joined[-1][0]:
            joined[-1] = (run[0], joined[-1][1] + run[1])
        else:
            joined.append(run)
    return joined


def measure(commands: Sequence[Command]) -> tuple[int, int, bool, bool, bool]:
    """Return these fields of a :class:`PendingWrite`: ``size_bytes``, ``weight_bytes``, ``changes_accounts`` and
    ``reports_leases``; and whether its results may have records.
    """
    size, parts, changes_accounts, reports_leases, may_return_records = 0, len(commands), False, False, False
    for command in commands:
        inner = command[4] if command[0] == SESSION else command
        if inner[0] == PUT and inner[3] is not None:
            size += len(inner[2]) + len(inner[3])
        elif command[0] != KEEPALIVE:  # which has no bytes and no arrays
            code = innermost(inner)[0]
            changes_accounts = changes_accounts or code in _ACCOUNT_CHANGES
            reports_leases = reports_leases or code in (GRANT, KEEPALIVE, LOCK)
            may_return_records = may_return_records or code in _MAY_RETURN_RECORDS
            arrays = [inner]  # grows by the operations and comparisons of a transaction, at any depth
            for array in arrays:
                for part in array:
                    if type(part) is bytes:
                        size += len(part)
                    elif type(part) is tuple:
                        arrays.append(part)
            parts += len(arrays) - 1
    return size, size + COMMAND_BYTES * parts, changes_accounts, reports_leases, may_return_records


def first_write(store: Store, history_id: Callable[[], str], wall_ms: int) -> PendingWrite:
    """Return the write with which a leader begins its entries until the cluster has the present format and a history.

    :param history_id: returns the id for a restored or recovered cluster.
    """
    commands = [set_feature_level(HIGHEST_LEVEL)]
    if store.origin and store.awaits_history:
        first = partial(first_number, clock=clock_of(wall_ms), former_clock=store.origin.clock)
        commands.append(
            begin_history(history_id(), revision=first(store.revision), last_number=first(store.last_number))
        )
    return PendingWrite(
        commands=commands,
        proposed=commands,
        callers=((NODE, len(commands)),),
        done=lambda outcome: None,
        forwarded=True,  # it is not repeated if the entry is lost
        size_bytes=0,
        weight_bytes=0,
        changes_accounts=False,
        arrived=0.0,
    )


def without_idle_session(command: Command) -> Command:
    """Return a transaction that only reads without its session, and any other command as it is.

    Repeating it is harmless. Its session would let a user who may only read use up ``limits.maxSessions``.
    """
    return command[4] if command[0] == SESSION and only_reads(innermost(command)) else command


def only_reads(operation: Command) -> bool:
    """Return whether no branch of a transaction, or one of its operations, can change anything."""
    code = operation[0]
    return all(map(only_reads, (*operation[3], *operation[4]))) if code == TXN else code in READ_CODES


def may_repeat(write: PendingWrite) -> bool:
    """Return whether a write with an unknown outcome is forwarded again: once, and only if that is harmless."""
    return not write.is_repeated and all(command[0] in (SESSION, KEEPALIVE) for command in write.commands)


def outcome_of_repeat(outcome: Sequence[Result] | RaftKVError) -> Sequence[Result] | RaftKVError:
    """Return the outcome of a repeated write. A refusal of the repeat says nothing about the first attempt."""
    unknown = "the leader did not answer, so the write may have been applied; a second attempt"
    if isinstance(outcome, RaftKVError):
        return outcome if outcome.outcome == "unknown" else OutcomeUnknown(f"{unknown} failed: {outcome}")
    return OutcomeUnknown(f"{unknown} was refused") if any(result[0] in REFUSALS for result in outcome) else outcome


def needs_room(commands: Sequence[Command]) -> bool:
    """Return whether any of the commands makes the state larger. On a full disk these are rejected (B50)."""
    for command in map(innermost, commands):
        if command[0] == TXN:
            if needs_room(command[3]) or needs_room(command[4]):
                return True
        elif ROWS[command[0]].needs_space:
            return True
    return False


def must_be_alone(commands: Sequence[Command]) -> bool:
    """Return whether a write must be forwarded alone.

    That is so if its response can fill a message, like that of a transaction with reads, and for a change of the
    accounts.
    """
    return commands[0][0] in _ACCOUNT_CHANGES or any(map(returns_records, commands))
