"""Reads ranges with etcd's sorting and bounds from this node's state, in steps and at one revision."""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterable, Iterator, Sequence
from itertools import chain
from typing import Final, TypeVar

from raftkv.config import LIMIT_KEYS
from raftkv.errors import Overloaded
from raftkv.etcd.etcd_calls import EtcdCall, Response, successful
from raftkv.etcd.etcd_errors import RESOURCE_EXHAUSTED, server_error
from raftkv.etcd.kv_translation import CONVERTED_RANGE, key_value
from raftkv.interfaces import Command, Result
from raftkv.kvstore.commands import BY_KEY, COUNT_ONLY, KEYS_ONLY, OK, RANGE, REVERSE, TARGET_VALUE, TXN, Operation
from raftkv.kvstore.ranges import Item, RecordSorter, Selection
from raftkv.reading.range_reads import STEP_RECORDS, RangeRequest, RangeSteps

_T = TypeVar("_T")

_CONVERTED_IN_STEP: Final = 1000
_COLLECTED_BYTES: Final = 256  # memory of a collected record, which shares key and value with the store
_RECORD_BYTES: Final = 128  # of a record in a response, besides key and value


class SortedRange:
    """Collects the result of a :func:`raftkv.kvstore.commands.sorted_range` outside the state machine.

    :ivar request: the keys to read, and their order.
    :ivar revision: 0 for the current one.
    :ivar certain_bytes: of the collected values that will be in the result.
    """

    def __init__(self, operation: Operation) -> None:
        _, _, start, end, self._limit, self._flags, *rest = operation
        self._selection = Selection(*rest[1:])
        self._items: list[Item] = []  # if they are sorted by key
        wanted = min(self._limit or sys.maxsize, sys.maxsize)
        self._sorter = RecordSorter(self._selection.sort_by, wanted, reverse=bool(self._flags & REVERSE))
        self._matches = self.certain_bytes = 0
        is_reversed = bool(self._flags & REVERSE) and self._selection.sort_by == BY_KEY
        self.request = RangeRequest(start=start, end=end, reverse=is_reversed)
        self.revision: int = rest[0] if rest else 0
        self.is_count_only = bool(self._flags & COUNT_ONLY)

    @property
    def collected(self) -> int:
        """How many records it holds."""
        return len(self._items) + self._sorter.count

    @property
    def wanted(self) -> int:
        """How many records suffice for the result; 0 if that depends on the records."""
        return self._limit + 1 if self._limit and self._selection == Selection() else 0

    def add(self, items: Iterable[Item]) -> bool:
        """Add the next records, and return whether further ones can change the result."""
        matches = [item for item in items if self._selection.has(item[1])]
        # With an engine, collected values are copies, and a range may have more than fit into memory.
        if self._flags & KEYS_ONLY:
            if self._selection.sort_by != TARGET_VALUE:
                matches = [(key, (b"", *record[1:])) for key, record in matches]
        elif not self._limit or self._selection.sort_by == BY_KEY:
            certain = matches[: self._limit - self.length] if self._limit else matches
            self.certain_bytes += sum([len(record[0]) for _, record in certain])
        self._matches += len(matches)
        if self._selection.sort_by != BY_KEY:
            self._sorter.add(matches)
            return True
        self._items += matches
        del self._items[self.length :]
        return not self.has_more

    @property
    def length(self) -> int:
        """How many records the result has so far."""
        return int(min(self._matches, self._limit or self._matches))

    @property
    def has_more(self) -> bool:
        """Whether there are more records than the limit."""
        return self._matches > self.length

    def trim(self) -> Iterator[int]:
        """Discard records after the limit, if they are many; yields how many it has moved in each portion."""
        return self._sorter.trim(_CONVERTED_IN_STEP)

    def portions(self) -> Iterator[list[Item]]:
        """Yield the sorted records up to the limit, with or without values, as many at a time as a step converts."""
        items, size = self._items, _CONVERTED_IN_STEP
        for portion in chain((items[at : at + size] for at in range(0, len(items), size)), self._sorter.portions(size)):
            yield [(key, (b"", *record[1:])) for key, record in portion] if self._flags & KEYS_ONLY else portion


class RevisionReader:
    """The reads of one call. Create and start it directly after the barrier.

    :ivar revision: of the state at the barrier.
    """

    def __init__(self, call: EtcdCall) -> None:
        self._call = call
        self._bytes_left = call.member.limits.max_unread_bytes
        self._records_in_turn = 0
        self._earlier_records = 0  # of the completed ranges of a transaction
        self.revision = call.store.revision()

    async def range(self, operation: Operation) -> Result:
        """Return the result of a sorted range, as a ``CONVERTED_RANGE``.

        :raises Compacted: the revision was compacted, possibly between two steps.
        """
        found = SortedRange(operation)
        revision = found.revision or self.revision
        steps = RangeSteps(found.request, self._call.store.state, revision=revision, position=None)
        count = await self._in_steps(steps.counted())
        place = None
        while count and not found.is_count_only:
            page = steps.page(place, found.wanted)
            self._records_in_turn += len(page.items)
            if not found.add(page.items) or page.next is None:
                break
            self._check_size(found.certain_bytes)
            place = page.next
            await self._pause(found.collected)
            for moved in found.trim():
                if moved == _CONVERTED_IN_STEP:
                    await self._pause(found.collected)
        self._earlier_records += found.length
        kvs: list[Response] = []
        for step in found.portions():
            if kvs:
                await self._pause()
            self._bytes_left -= sum([len(key) + len(record[0]) + _RECORD_BYTES for key, record in step])
            self._check_size(0)
            kvs += [key_value(*item) for item in step]
        return (CONVERTED_RANGE, kvs, count, found.has_more)

    def _check_size(self, more_bytes: int) -> None:
        if more_bytes > self._bytes_left:
            setting = LIMIT_KEYS["max_unread_bytes"]
            raise server_error(RESOURCE_EXHAUSTED, f"the response exceeds {setting}; read the range with a limit")

    async def transaction(self, command: Command) -> Result:
        """Return the result of a transaction that only reads."""
        outline = _counting(command)
        outcome = await self._in_steps(self._call.store.state().read_transaction(outline))
        _, _, succeeded, results = successful(outline, outcome)
        return (OK, self.revision, succeeded, await self._with_records(command, succeeded, results))

    async def _with_records(self, command: Command, succeeded: bool, results: Sequence[Result]) -> list[Result]:
        complete = []
        for operation, result in zip(command[3 if succeeded else 4], results, strict=True):
            if self._records_in_turn > STEP_RECORDS:
                await self._pause()
            if operation[0] == RANGE:
                result = await self.range(operation)
            elif operation[0] == TXN:
                result = (TXN, result[1], await self._with_records(operation, result[1], result[2]))
            complete.append(result)
        return complete

    async def _in_steps(self, steps: Generator[object, None, _T]) -> _T:
        while True:
            try:
                next(steps)
            except StopIteration as finished:
                result: _T = finished.value
                return result
            await self._pause()

    async def _pause(self, collected: int = 0) -> None:
        """Wait for the next turn, unless other reads hold too much: one connection can begin a thousand of them."""
        member, held = self._call.member, self._earlier_records + collected
        if held > _CONVERTED_IN_STEP and member.collected_records * _COLLECTED_BYTES > member.limits.max_unread_bytes:
            raise Overloaded()
        self._records_in_turn = 0
        member.collected_records += held
        try:
            await self._call.pause()
        finally:
            member.collected_records -= held


def _counting(operation: Operation) -> Operation:
    """Return an operation whose ranges only count the current keys, which is quick for any size."""
    if operation[0] == TXN:
        return (*operation[:3], *(tuple(map(_counting, branch)) for branch in operation[3:5]), *operation[5:])
    return (*operation[:4], 1, COUNT_ONLY) if operation[0] == RANGE else operation
