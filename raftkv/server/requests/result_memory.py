"""Lets writes that return records wait until their results fit into the memory account.

A few bytes of such a write can ask for megabytes. They can be refused only before it is proposed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from raftkv.config import Limits
from raftkv.errors import LimitReached
from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import (
    COUNT_ONLY,
    DELETE_RANGE,
    GET,
    MAX_BIN_BYTES,
    MAX_READ_BYTES,
    RANGE,
    RECORD_BYTES,
    TARGET_VALUE,
    TXN,
    innermost,
)
from raftkv.server.requests.write_batches import PendingWrite
from raftkv.transport.memory_account import SHORTAGE, Share

_PATIENCE_SECONDS: Final = 1.0  # for clients that do not read their responses
_OBJECT_BYTES: Final = 400  # memory of a record in a result and its response, without key and value
_MOST_RECORDS: Final = MAX_READ_BYTES // RECORD_BYTES  # of an operation without a limit


class ResultMemory:
    """The writes of a node with little memory, by the largest results that they can have.

    :param responses: the share of the account in which the results will be.
    """

    def __init__(self, responses: Share, limits: Limits, store: Callable[[], Store]) -> None:
        self._store = store
        self._responses = responses
        self._limits = limits
        self._waiting: deque[PendingWrite] = deque()
        self._expected_bytes = 0  # of the writes that have passed

    def expected_bytes(self, commands: Sequence[Command]) -> int:
        """Return the largest size of the results.

        :raises LimitReached: they may never fit. The ports then send each request alone.
        """
        size_bytes = sum([min(self._most_bytes(innermost(command)), MAX_READ_BYTES) for command in commands])
        object_bytes = size_bytes and _OBJECT_BYTES * sum([self._most_records(innermost(each)) for each in commands])
        room_bytes = self._responses.size_bytes // 2
        if size_bytes + object_bytes > room_bytes and len(commands) > 1:
            raise LimitReached(f"the results of these writes may exceed {SHORTAGE}; send fewer at once")
        return min(size_bytes, room_bytes) + object_bytes

    def _most_bytes(self, operation: Command) -> int:
        code, value_bytes = operation[0], self._limits.max_value_bytes
        if code == TXN:
            return max(sum(map(self._most_bytes, branch)) for branch in operation[3:5])
        has_engine = self._store().records.large_bytes < MAX_BIN_BYTES
        sorts_copies = has_engine and code == RANGE and operation[7:8] == (TARGET_VALUE,)
        if sorts_copies and not 0 < 2 * operation[4] * value_bytes <= self._responses.size_bytes:  # twice the limit
            raise LimitReached(f"sorting by value in a write may exceed {SHORTAGE}; read the range with a limit")
        if not ROWS[code].holds(ROWS[code].returns_records, operation):
            return 0
        return value_bytes if code == GET else MAX_READ_BYTES

    def _most_records(self, operation: Command) -> int:
        """Return how many records the ranges of an operation can return. Small ones take far more than their size."""
        code, records = operation[0], self._store().records
        if code == TXN:
            return max(sum(map(self._most_records, branch)) for branch in operation[3:5])
        if code not in (RANGE, DELETE_RANGE) or not ROWS[code].holds(ROWS[code].returns_records, operation):
            return 0
        _, _, start, end, *options = operation
        limit, flags = options[:2] if code == RANGE else (0, 0)
        if flags & COUNT_ONLY or end == start + b"\0":
            return 0
        return int(min(limit or _MOST_RECORDS, _MOST_RECORDS, len(records) + records.tombstones.size))

    def add(self, write: PendingWrite) -> None:
        """Queue a write that has ``result_bytes``."""
        self._waiting.append(write)

    def take_fitting(self, now_seconds: float) -> list[PendingWrite]:
        """Remove the writes that may be proposed, in order. Their results count until :meth:`answered`."""
        responses, fitting = self._responses, []
        while self._waiting:
            write = self._waiting[0]
            expected_bytes = self._expected_bytes + write.result_bytes
            # Alone, a write of any size passes. It is seldom as large as expected, so it gets no more than half.
            needed_bytes = expected_bytes if self._expected_bytes else min(expected_bytes, responses.size_bytes // 2)
            fits = responses.used_bytes() + needed_bytes <= responses.size_bytes
            # Results may take half of the share from clients that do not read.
            may_evict = not self._expected_bytes or expected_bytes <= responses.size_bytes // 2
            if not fits and not (may_evict and now_seconds >= write.arrived + self._patience_seconds()):
                break
            self._expected_bytes = expected_bytes
            fitting.append(self._waiting.popleft())
            if not fits:
                responses.make_room(needed_bytes)
        return fitting

    def _patience_seconds(self) -> float:
        return min(_PATIENCE_SECONDS, self._limits.leader_wait_seconds / 2)  # well before the write is refused

    def take_arrived_before(self, seconds: float) -> list[PendingWrite]:
        """Remove writes that will not be proposed."""
        taken = []
        while self._waiting and self._waiting[0].arrived <= seconds:
            taken.append(write := self._waiting.popleft())
            write.result_bytes = 0
        return taken

    def answered(self, write: PendingWrite) -> None:
        """Stop counting the results of a write, since its port has them."""
        self._expected_bytes -= write.result_bytes
