"""Lets writes that return records wait until their results fit into the memory account.

A few bytes of such a write can ask for megabytes. They can be refused only before it is proposed.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from math import inf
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
    KEEPALIVE,
    MAX_BIN_BYTES,
    MAX_READ_BYTES,
    RANGE,
    RECORD_BYTES,
    SESSION,
    TARGET_VALUE,
    TXN,
    innermost,
)
from raftkv.server.requests.write_batches import PendingWrite
from raftkv.transport.memory_account import SHORTAGE, Share

_PATIENCE_SECONDS: Final = 1.0  # for clients that do not read their responses
_OBJECT_BYTES: Final = 400  # memory of a record in a result and its response, without key and value
_MOST_RECORDS: Final = MAX_READ_BYTES // RECORD_BYTES  # of an operation without a limit
_MOST_SORTED_BYTES: Final = 128 * 1024 * 1024  # every member sorts, and may have less memory than this node


class ResultMemory:
    """The writes of a node, by the largest results that they can have.

    A write that waits is not overtaken by the later writes of its session: these wait with it.

    :param responses: the share of the account in which the results will be.
    :ivar waiting_sessions: the number of waiting writes of each client id.
    :ivar needs_turn: whether :meth:`take_fitting` is due: writes wait, or the last measurement is from this turn.
    """

    def __init__(self, responses: Share, limits: Limits, store: Callable[[], Store]) -> None:
        self._store = store
        self._responses = responses
        self._limits = limits
        self._waiting: deque[tuple[PendingWrite, set[bytes]]] = deque()  # with the ids of its sessions
        self.waiting_sessions: Counter[bytes] = Counter()
        self.needs_turn = False
        self._expected_bytes = 0  # of the writes that have passed
        self._used_bytes: int | None = None  # of the share, measured once for the writes of a turn

    def expected_bytes(self, commands: Sequence[Command]) -> int:
        """Return the largest size of the results.

        :raises LimitReached: they may never fit. The ports then send each request alone.
        """
        size_bytes = records = results = 0
        for command in commands:
            its_bytes, its_records = self._most_read((innermost(command),))
            if its_bytes:
                size_bytes += min(its_bytes, MAX_READ_BYTES)
                records += its_records
                results += 1
        object_bytes, room_bytes = _OBJECT_BYTES * records, self._responses.size_bytes // 2
        if size_bytes + object_bytes > room_bytes and results > 1:
            raise LimitReached(f"the results of these writes may exceed {SHORTAGE}; send fewer at once")
        return min(size_bytes, room_bytes) + object_bytes

    def _most_read(self, operations: Sequence[Command]) -> tuple[int, int]:
        """Return how many bytes operations can return, and how many records of ranges: small ones take far more."""
        size_bytes = records = 0
        for operation in operations:
            code = operation[0]
            if code == GET:
                size_bytes += self._limits.max_value_bytes
            elif code == TXN:
                success, failure = self._most_read(operation[3]), self._most_read(operation[4])
                size_bytes += max(success[0], failure[0])
                records += max(success[1], failure[1])
            elif code in (RANGE, DELETE_RANGE) and (count := self._most_records(operation)):
                size_bytes += count * (self._limits.max_key_bytes + self._limits.max_value_bytes)
                if count > 1:
                    stored = self._store().records
                    records += min(count, len(stored) + stored.tombstones.size)
        return size_bytes, min(records, _MOST_RECORDS)

    def _most_records(self, operation: Command) -> int:
        """Return how many records an operation on a range can return."""
        code, _, start, end, *options = operation
        limit, flags = options[:2] if code == RANGE else (0, 0)
        if flags & COUNT_ONLY or not ROWS[code].holds(ROWS[code].returns_records, operation):
            return 0
        if end == start + b"\0":
            return 1
        if options[3:4] == [TARGET_VALUE]:
            self._check_sorting(limit, revision=options[2])
        return int(limit or _MOST_RECORDS)

    def _check_sorting(self, limit: int, *, revision: int) -> None:
        """Refuse to sort by value if a node with an engine would read too many values into its memory."""
        records = self._store().records
        if records.large_bytes < MAX_BIN_BYTES:
            stored_bytes: float = sum(size_bytes for _, _, size_bytes in records.usage.rows())
            if revision:
                history = records.history
                is_loading = history.keeps(revision) and history.first_revision > revision + 1
                stored_bytes += inf if is_loading else history.replaced_bytes
            sorted_bytes = min(2 * limit * self._limits.max_value_bytes or inf, stored_bytes)
            if sorted_bytes > min(self._responses.size_bytes, _MOST_SORTED_BYTES):
                raise LimitReached(f"sorting by value in a write may exceed {SHORTAGE}; read the range with a limit")

    def delays(self, write: PendingWrite, commands: Sequence[Command]) -> bool:
        """Return whether a write has to wait, and queue it if so. Otherwise its results count until :meth:`answered`.

        :param commands: as they arrived, with all sessions.
        """
        self.needs_turn = True
        if not self._waiting and self._fits(self._expected_bytes + write.result_bytes):
            self._expected_bytes += write.result_bytes
            return False
        sessions = {command[1] for command in commands if command[0] == SESSION and command[4][0] != KEEPALIVE}
        if not write.result_bytes and self.waiting_sessions.keys().isdisjoint(sessions):
            return False
        self._waiting.append((write, sessions))
        for client_id in sessions:
            self.waiting_sessions[client_id] += 1
        return True

    def _fits(self, size_bytes: int) -> bool:
        if self._used_bytes is None:
            self._used_bytes = self._responses.used_bytes()
        return self._used_bytes + size_bytes <= self._responses.size_bytes

    def _take_first(self) -> PendingWrite:
        write, sessions = self._waiting.popleft()
        for client_id in sessions:
            self.waiting_sessions[client_id] -= 1
            if not self.waiting_sessions[client_id]:
                del self.waiting_sessions[client_id]
        return write

    def take_fitting(self, now_seconds: float) -> list[PendingWrite]:
        """Remove the writes that may be proposed, in order; for each turn. Results count until :meth:`answered`."""
        responses, fitting, self._used_bytes = self._responses, [], None
        while self._waiting:
            write, _ = self._waiting[0]
            expected_bytes = self._expected_bytes + write.result_bytes
            # Alone, a write of any size passes. It is seldom as large as expected, so it gets no more than half.
            needed_bytes = expected_bytes if self._expected_bytes else min(expected_bytes, responses.size_bytes // 2)
            fits = not write.result_bytes or self._fits(needed_bytes)
            # Results may take half of the share from clients that do not read.
            may_evict = not self._expected_bytes or expected_bytes <= responses.size_bytes // 2
            if not fits and not (may_evict and now_seconds >= write.arrived + self._patience_seconds()):
                break
            self._expected_bytes = expected_bytes
            fitting.append(self._take_first())
            if not fits:
                responses.make_room(needed_bytes)
                self._used_bytes = None
        self._used_bytes, self.needs_turn = None, bool(self._waiting)
        return fitting

    def _patience_seconds(self) -> float:
        return min(_PATIENCE_SECONDS, self._limits.leader_wait_seconds / 2)  # well before the write is refused

    def take_arrived_before(self, seconds: float) -> list[PendingWrite]:
        """Remove writes that will not be proposed."""
        taken = []
        while self._waiting and self._waiting[0][0].arrived <= seconds:
            taken.append(write := self._take_first())
            write.result_bytes = 0
        return taken

    def answered(self, write: PendingWrite) -> None:
        """Stop counting the results of a write, since its port has them."""
        self._expected_bytes -= write.result_bytes
        self._used_bytes = None
