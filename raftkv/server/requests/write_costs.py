"""Limits what the writes of a namespace cost the others: ``max_scan_keys`` and ``write_bytes_per_second``.

The leader estimates the cost before the log, from its applied state and the writes that are still pending. A write is
admitted unless the namespace has a debt, and may leave one. So no write is too large for the rate.

The delete of one range and the end of a lease do not count their keys, so that a namespace can always be emptied. Each
of these keys has counted when it was put, and ``max_keys`` and ``max_bytes`` limit them.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Final, NamedTuple

from raftkv.interfaces import Command, Result
from raftkv.kvstore import Store
from raftkv.kvstore.command_checks import size_of
from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import (
    COUNT_ONLY,
    DELETE_RANGE,
    GET,
    MAX_RANGE_BYTES,
    PUT,
    QUOTA_EXCEEDED,
    RANGE,
    RATE_EXCEEDED,
    REVERSE,
    SESSION,
    TXN,
    innermost,
)
from raftkv.kvstore.namespaces import Namespace, WriteLimits
from raftkv.kvstore.work_steps import BYTES_AS_KEY, PORTION_KEYS

#: Counted for each operation, comparison and visited key; about the memory of a record in the history.
KEY_BYTES: Final = 256
_RANGE_KEYS: Final = 4  # counted for each range; to count its keys, an engine reads two blocks
_MEASURED_KEYS: Final = 16_384  # read for the sizes of one command's values, at most; this is not divided into steps

_Sizes = dict[bytes, int]  # of values, by key


class _Range(NamedTuple):
    """Keys that a command may visit; 0 for the current revision, and for no limit."""

    start: bytes
    end: bytes
    revision: int = 0
    limit: int = 0
    is_reversed: bool = False


class _Parts:
    """What a command names, in both branches of a transaction.

    :param is_repeat: whether its session has the answer, so that it visits nothing.
    :ivar count: its operations and comparisons, and ``_RANGE_KEYS`` for each of them with a range.
    :ivar keys: the single keys, whose present values it reads or replaces.
    :ivar values: those that it sets.
    :ivar touched: the keys that it puts with their present value.
    """

    def __init__(self, command: Command, *, is_repeat: bool) -> None:
        self.count = 0
        self.keys: list[bytes] = []
        self.ranges: list[_Range] = []
        self.values: _Sizes = {}
        self.touched: list[bytes] = []
        # A delete that returns no records cannot fail.
        if is_repeat or (command[0] == DELETE_RANGE and len(command) == 4):
            self.count = 1
        else:
            self._add(command)

    def _add(self, operation: Command) -> None:
        code, row = operation[0], ROWS[operation[0]]
        key, start, end, revision = (row.field(operation, name) for name in ("key", "start", "end", "revision"))
        self.count += 1 if start is None else 1 + _RANGE_KEYS
        if code == TXN:
            _, _, compares, success, failure, *_ = operation
            self.count += sum(1 if end is None else 1 + _RANGE_KEYS for _, _, _, end, _ in compares)
            self.keys += [key for _, _, key, end, _ in compares if end is None]
            self.ranges += [_Range(key, end) for _, _, key, end, _ in compares if end is not None]
            for each in (*success, *failure):
                self._add(each)
        elif code == DELETE_RANGE or (code == RANGE and (revision or row.field(operation, "sort_by") is not None)):
            self.ranges.append(_Range(start, end, revision or 0))  # an earlier count also goes through all changes
        elif code == RANGE and not (flags := row.field(operation, "flags")) & COUNT_ONLY:
            self.ranges.append(_Range(start, end, 0, row.field(operation, "limit"), bool(flags & REVERSE)))
        elif code == GET and revision:
            self.count += _RANGE_KEYS
            self.ranges.append(_Range(key, key + b"\0", revision))
        elif key:
            self.keys.append(key)
            if code == PUT and row.field(operation, "value") is None:
                self.touched.append(key)
            elif row.needs_space:
                self.values[key] = max(len(row.field(operation, "value") or b""), self.values.get(key, 0))


@dataclass(slots=True)
class _Balance:
    """The bytes that a namespace may still write.

    :ivar allowance: for renewals and releases, even with a debt. They also count in ``left``.
    :ivar pending: the values of the writes that may not be applied, after the end of the log and the turn in which
        they were admitted.
    """

    since: float
    left: float = inf
    allowance: float = inf
    pending: deque[tuple[int, int, _Sizes]] = field(default_factory=deque)


class WriteCosts:
    """The balances of the namespaces on one leader.

    :param seconds: the monotonic clock.
    :param last_index: returns the end of the log.
    """

    def __init__(self, seconds: Callable[[], float], last_index: Callable[[], int]) -> None:
        self._seconds = seconds
        self._last_index = last_index
        self._balances: dict[int, _Balance] = {}

    def take(
        self, store: Store, namespace: Namespace, limits: WriteLimits, command: Command, *, turn: int, is_upkeep: bool
    ) -> int | Result:
        """Count an authorized command with stored keys. Return its bytes, or the result that refuses it.

        :param turn: when it has changed, the commands that were admitted before are in the log, or have failed.
        :param is_upkeep: whether it renews or releases something.
        :raises BaseUnreadable: the engine failed to read.
        """
        rate, balance = limits.write_bytes_per_second, self._balance(limits, turn, store.applied_index)
        parts = _Parts(innermost(command), is_repeat=is_repeat(store, command))
        cost_bytes = size_of(command) + KEY_BYTES * parts.count
        uses_allowance = is_upkeep and not parts.ranges and cost_bytes <= balance.allowance
        if balance.left <= 0 and not uses_allowance:
            wait_seconds = max(ceil(-balance.left / rate), 1)
            return (RATE_EXCEEDED, f"namespace {namespace.name}", rate, wait_seconds, "write_bytes_per_second")
        unapplied = [parts.values, *(sizes for _, _, sizes in balance.pending if sizes)]
        visited, read = _visits(store, parts, unapplied, limits.max_scan_keys or inf)
        is_refused = 0 < limits.max_scan_keys < visited and parts.count > 1  # a write of one key always passes
        cost_bytes += KEY_BYTES * (read if is_refused else visited)  # finding that out has taken time, too
        for key in () if is_refused else parts.touched:  # snapshots, engines and watches get the value again
            cost_bytes += _value_bytes(store, key, unapplied)
        balance.left -= cost_bytes
        balance.allowance -= cost_bytes if uses_allowance else 0
        if is_refused:
            return (QUOTA_EXCEEDED, namespace.name, "max_scan_keys", limits.max_scan_keys)
        _, _, admitted = balance.pending[-1]
        admitted.update({key: max(size, admitted.get(key, 0)) for key, size in parts.values.items()})
        return cost_bytes

    def give_back(self, namespace: Namespace, cost_bytes: int) -> None:
        """Undo the count of a command."""
        self._balances[namespace.number].left += cost_bytes

    def _balance(self, limits: WriteLimits, turn: int, applied_index: int) -> _Balance:
        """Return the balance of a namespace at this moment. It saves up the bytes of one second."""
        now, rate, last_index = self._seconds(), limits.write_bytes_per_second, self._last_index()
        balance = self._balances.setdefault(limits.number, _Balance(now))
        earned, balance.since = (now - balance.since) * rate, now
        balance.left = min(balance.left + earned, rate) if rate else inf
        balance.allowance = min(balance.allowance + earned, rate)
        pending = balance.pending
        if not pending or pending[-1][:2] != (last_index, turn):
            pending.append((last_index, turn, {}))
        while len(pending) > 1 and pending[1][0] <= applied_index:
            pending.popleft()
        return balance


def is_repeat(store: Store, command: Command) -> bool:
    """Return whether the session of a command has its answer."""
    if command[0] != SESSION:
        return False
    _, client_id, sequence, _, _ = command
    session = store.sessions.get(client_id)
    return session is not None and session.is_repeat(sequence)


def _visits(store: Store, parts: _Parts, unapplied: Sequence[_Sizes], limit: float) -> tuple[int, int]:
    """Return the keys that a command may visit, and those that were read to find that out.

    ``BYTES_AS_KEY`` of their values count as a further key. Reading ends when the limit is exceeded.
    """
    counts = [_count(store, each, unapplied) for each in parts.ranges]
    visited, read = sum(counts), 0
    for key in parts.keys:
        if visited > limit or read > _MEASURED_KEYS:
            break
        work = _value_bytes(store, key, unapplied) // BYTES_AS_KEY
        visited, read = visited + work, read + work
    for each, uncounted in zip(parts.ranges, counts, strict=True):
        pages = _pages(store, each)
        while visited <= limit and read <= _MEASURED_KEYS and (page := next(pages, None)):
            keys, size_bytes = page
            # The count lacks the keys that a long transaction has deleted so far. It may still fail.
            visited += max(keys - uncounted, 0) + size_bytes // BYTES_AS_KEY
            read += keys + size_bytes // BYTES_AS_KEY
            uncounted = max(uncounted - keys, 0)
    return visited, read


def _value_bytes(store: Store, key: bytes, unapplied: Sequence[_Sizes]) -> int:
    record = store.get(key)
    return max(len(record[0]) if record else 0, *(sizes.get(key, 0) for sizes in unapplied))


def _count(store: Store, visited: _Range, unapplied: Sequence[_Sizes]) -> int:
    """Return the keys of a range, also the deleted and the pending ones, without reading the applied ones."""
    start, end, revision, limit, _ = visited
    pending = [size for sizes in unapplied for key, size in sizes.items() if start <= key < end]
    keys = store.records.count(start, end) + len(pending)
    if revision:
        keys += store.records.tombstones.count(start, end)
    return min(keys, limit or keys) + sum(pending) // BYTES_AS_KEY


def _pages(store: Store, visited: _Range) -> Iterator[tuple[int, int]]:
    """Yield the number and the size of the records in each portion of a range."""
    start, end, revision, limit, is_reversed = visited
    if not store.compact_revision <= revision <= store.revision:
        revision = 0  # the transaction fails, unless pending writes reach that revision
    left = limit or _MEASURED_KEYS
    while left > 0:
        size = min(left, PORTION_KEYS)
        items, _, place = store.page(
            start, end, size, revision=revision, reverse=is_reversed, max_bytes=MAX_RANGE_BYTES, max_looks=PORTION_KEYS
        )
        keys = PORTION_KEYS if revision and place and not items else len(items)  # deleted ones
        yield keys, sum([len(key) + len(record[0]) for key, record in items])
        if place is None:
            return
        start, end = (start, place) if is_reversed else (place, end)
        left -= len(items)
