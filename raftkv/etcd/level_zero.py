"""Executes etcd's transactions with the commands of feature level 0, if that gives exactly the same result.

So most programs work while a cluster is upgraded node by node, and do not prevent its downgrade. A range of level 0
ends after 1,000 records or 1 MiB, and the transaction cannot be undone when that is noticed. Therefore the size of
each range is checked before, and the transaction runs only if no key was written to its ranges since then.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from raftkv.errors import BadRequest, TooLarge
from raftkv.etcd.etcd_calls import EtcdCall
from raftkv.etcd.sorted_ranges import SortedRange
from raftkv.interfaces import Command, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import MAX_RANGE_RECORDS, Writes, size_of, writes_of
from raftkv.kvstore.commands import DELETE_RANGE, OK, RANGE, TXN, Compare, Operation
from raftkv.kvstore.feature_levels import level_of

if TYPE_CHECKING:
    from raftkv.kvstore.store import Store

_LOOKS: Final = 4 * MAX_RANGE_RECORDS  # including deleted keys
_ATTEMPTS: Final = 5  # while other clients write to the ranges


async def write_at_level_zero(call: EtcdCall, command: Command) -> Result | None:
    """Execute a valid transaction with ``ETCD_RULES``; return ``None``, without any change, if it needs level 1."""
    rewriter = _Rewriter()
    rewritten = rewriter.transaction(command, [])
    if not rewriter.is_exact or level_of(rewritten):
        return None
    for _ in range(_ATTEMPTS):
        whole = rewritten
        if rewriter.ranges:
            state = await call.barrier()
            if not all(_fits(state, each, rewritten) for each in rewriter.ranges):
                return None
            whole = commands.transaction([_unchanged(state, each) for each in rewriter.ranges], [rewritten])
        try:
            result = await call.write(whole)
        except (BadRequest, TooLarge):
            return None  # level 0 has lower limits, and refuses overlapping deletes and negative operands
        if rewriter.ranges and not result[2]:
            continue
        succeeded, results = result[3][0][1:] if rewriter.ranges else result[2:]
        return (OK, result[1], succeeded, _original_results(command, succeeded, results))
    return None


class _Rewriter:
    """Rewrites one transaction.

    :ivar is_exact: whether its compares have the same results as under etcd's rules, in any state.
    :ivar ranges: those that must be read completely.
    """

    def __init__(self) -> None:
        self.is_exact = True
        self.ranges: list[SortedRange] = []

    def transaction(self, command: Command, earlier: Writes) -> Command:
        """Return a transaction of level 0, given the writes that may precede it."""
        compares = [each for compare in command[2] for each in self._compares(compare, earlier)]
        return commands.transaction(compares, self._branch(command[3], earlier), self._branch(command[4], earlier))

    def _compares(self, compare: Compare, earlier: Writes) -> list[Compare]:
        target, operator, key, end, operand = compare
        if any(start < (end or key + b"\0") and key < stop for start, stop, _ in earlier):
            self.is_exact = False  # etcd compares the state before the whole transaction
        if end is not None:
            # An empty range: every compare holds at level 0, while etcd compares a record of zeros.
            self.is_exact &= isinstance(operand, int) and _holds_for_zero(operator, operand)
        elif target == commands.TARGET_VALUE and operator == commands.NOT_EQUAL:
            return [compare, commands.compare(commands.TARGET_VERSION, commands.GREATER, key, 0)]
        return [compare]

    def _branch(self, operations: Sequence[Operation], earlier: Writes) -> list[Operation]:
        rewritten = []
        for operation in operations:
            if operation[0] == TXN:
                rewritten.append(self.transaction(operation, earlier))
            elif operation[0] == RANGE:
                rewritten.append(self._range(operation))
            elif _returns_deleted(operation):
                rewritten += [self._range(commands.sorted_range(*operation[2:4])), operation[:4]]
            else:
                rewritten.append(operation)
            earlier = earlier + writes_of(operation, deletes_may_overlap=True)
        return rewritten

    def _range(self, operation: Operation) -> Operation:
        found = SortedRange(operation)
        if not found.is_count_only:
            self.ranges.append(found)
        flags = commands.COUNT_ONLY * found.is_count_only | commands.REVERSE * found.request.reverse
        return commands.range_of(found.request.start, found.request.end, MAX_RANGE_RECORDS, flags, found.revision)


def _holds_for_zero(operator: int, operand: int) -> bool:
    if operand == 0:
        return operator == commands.EQUAL
    return operator in (commands.NOT_EQUAL, commands.LESS if operand > 0 else commands.GREATER)


def _returns_deleted(operation: Operation) -> bool:
    return operation[0] == DELETE_RANGE and len(operation) > 4


def _fits(state: Store, found: SortedRange, command: Command) -> bool:
    """Return whether a range of level 0 returns all records, even if all puts of the command add to them."""
    puts = sum(not is_delete for _, _, is_delete in writes_of(command, deletes_may_overlap=True))
    revision = found.revision if state.compact_revision <= found.revision <= state.revision else 0
    page = state.page(found.request.start, found.request.end, MAX_RANGE_RECORDS, revision=revision, max_looks=_LOOKS)
    return (
        page.next is None
        and found.revision <= state.revision
        and len(page.items) + puts <= MAX_RANGE_RECORDS
        and size_of((command, *page.items)) < commands.MAX_RANGE_BYTES
    )


def _unchanged(state: Store, found: SortedRange) -> Compare:
    start, end = found.request.start, found.request.end
    return commands.compare(commands.TARGET_MOD_REVISION, commands.LESS, start, state.revision + 1, end=end)


def _original_results(command: Command, succeeded: bool, results: Sequence[Result]) -> list[Result]:
    """Return the results of a transaction, given those of its rewritten form."""
    original, remaining = [], iter(results)
    for operation in command[3 if succeeded else 4]:
        result = next(remaining)
        if operation[0] == TXN:
            result = (TXN, result[1], _original_results(operation, result[1], result[2]))
        elif operation[0] == RANGE:
            found = SortedRange(operation)
            found.add(result[1])
            result = (RANGE, [item for portion in found.portions() for item in portion], result[2], found.has_more)
        elif _returns_deleted(operation):
            result = (*next(remaining), result[1])
        original.append(result)
    return original
