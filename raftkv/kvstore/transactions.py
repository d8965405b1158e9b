"""Transactions and counters.

A transaction checks conditions, then executes one of two lists of operations in one revision, or nothing. Operations
change the records at once, so that later ones see the changes. If one fails, because its lease has ended or its
revision was compacted (B33), all changes are undone, and the result says why. Everything depends only on the state and
the compact revision, not on how much memory of old revisions a node has freed.

With ``ETCD_RULES``, all conditions are checked first, also those of nested transactions, by the rules of etcd.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from raftkv.kvstore import ranges
from raftkv.kvstore.commands import (
    ANSWER_TOO_LARGE,
    ANY,
    COMPACTED,
    COMPLETE,
    COUNT_ONLY,
    DELETE,
    DELETE_RANGE,
    EQUAL,
    ETCD_RULES,
    EXISTS,
    FUTURE_REVISION,
    GET,
    GREATER,
    INCREMENT,
    KEEP_LEASE,
    KEYS_ONLY,
    LEASE_NOT_FOUND,
    LESS,
    MAX_DEPTH,
    MAX_RANGE_BYTES,
    MAX_READ_BYTES,
    NO_LEASE,
    NOT_A_NUMBER,
    NOT_EQUAL,
    OK,
    OUT_OF_RANGE,
    PRECONDITION_FAILED,
    PREVIOUS,
    PUT,
    RANGE,
    RECORD_BYTES,
    REVERSE,
    TARGET_LEASE,
    TARGET_VALUE,
    TRANSACTION_REFUSED,
    TXN,
    Command,
    Operation,
    Result,
)
from raftkv.kvstore.digest import Record
from raftkv.kvstore.history import Slot
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.leases import OF_KEY
from raftkv.kvstore.read_results import RangePage
from raftkv.kvstore.records import Records


class _Refused(Exception):
    """The transaction fails; the only argument is its result."""


class TransactionExecution:
    """The execution of one transaction.

    :param compact_revision: the oldest revision that can be read.
    :param now_ms: cluster time.
    :param max_read_bytes: of keys and values; ``None`` for no limit, if the transaction is not in the log.
    :param check_quota: returns the result that refuses the changes of the transaction, or ``None``.
    """

    def __init__(
        self,
        *,
        records: Records,
        leases_and_locks: LeasesAndLocks,
        compact_revision: int,
        now_ms: int,
        max_read_bytes: int | None = MAX_READ_BYTES,
        check_quota: Callable[[Iterable[Slot]], Result | None] | None = None,
    ) -> None:
        self._check_quota = check_quota
        self._records = records
        self._leases_and_locks = leases_and_locks
        self._compact_revision = compact_revision
        self._now_ms = now_ms
        self._max_read_bytes = max_read_bytes
        self._read_bytes = 0
        self._has_etcd_rules = False
        self._decisions: deque[bool] = deque()  # with etcd's rules: whether each transaction succeeds, in their order

    def carry_out(self, command: Command) -> Result:
        """Execute a ``TXN`` and return its result.

        :raises ValueError: it is malformed; likewise :exc:`TypeError`. All changes are undone then.
        """
        records, last_number = self._records, self._leases_and_locks.last_number
        slots = records.open_slots
        if len(command) == 6:
            if command[5] != ETCD_RULES:
                raise ValueError(f"unknown flags of a transaction: {command[5]!r}")
            command = command[:5]
            self._has_etcd_rules = True
            self._decide(command, 1)
        try:
            succeeded, results = self._run(command, 1)
            if slots and self._max_read_bytes is None:
                raise ValueError("only a transaction of the log may write")
            if self._check_quota is not None and (refusal := self._check_quota(slots.values())):
                raise _Refused(refusal)
        except BaseException as error:
            records.revert(list(slots.values()))
            self._leases_and_locks.last_number = last_number
            if not isinstance(error, _Refused):
                raise
            answer: Result = error.args[0]
            return answer
        else:
            revision = records.commit(list(slots.values())) if slots else records.revision
            return (OK, revision, succeeded, results)
        finally:
            slots.clear()

    def _run(self, command: Command, depth: int) -> tuple[bool, Result]:
        _, _, _, success, failure = command
        succeeded = self._decisions.popleft() if self._has_etcd_rules else self._succeeds(command, depth)
        return succeeded, tuple([self._carry_out(each, depth) for each in (success if succeeded else failure)])

    # -- conditions ----------------------------------------------------------------------------------------------

    def _succeeds(self, command: Command, depth: int) -> bool:
        _, namespace, compares, _, _ = command
        if namespace != 0 or depth > MAX_DEPTH:
            raise ValueError(f"not a transaction of this namespace and depth: {namespace!r}, {depth}")
        # A list, so that all are evaluated: a malformed one is always an error.
        return all(tuple([self._holds(*compare) for compare in compares]))

    def _decide(self, command: Command, depth: int) -> None:
        """Check the conditions of a transaction, and of the nested ones that will be executed."""
        succeeded = self._succeeds(command, depth)
        self._decisions.append(succeeded)
        for operation in command[3] if succeeded else command[4]:
            if operation[0] == TXN:
                self._decide(operation, depth + 1)

    def _holds(self, target: int, operator: int, key: bytes, end: bytes | None, operand: Any) -> bool:
        if type(target) is not int or not TARGET_VALUE <= target <= TARGET_LEASE:
            raise ValueError(f"unknown target {target!r}")
        if end is None:
            record = self._records.get(key)
            return (
                self._holds_missing(target, operator, operand)
                if record is None
                else _compare(record[target], operator, operand)
            )
        is_empty = True
        for _, record in ranges.items(self._records, key, end or None, 0, reverse=False):
            is_empty = False
            if not _compare(record[target], operator, operand):
                return False
        return self._holds_missing(target, operator, operand) if is_empty and self._has_etcd_rules else True

    def _holds_missing(self, target: int, operator: int, operand: Any) -> bool:
        """Return whether a compare holds for a missing key."""
        if target != TARGET_VALUE:
            return _compare(0, operator, operand)
        return not self._has_etcd_rules and _compare(None, operator, operand)

    # -- operations ----------------------------------------------------------------------------------------------

    def _carry_out(self, operation: Operation, depth: int) -> Result:
        code, namespace = operation[:2]
        if namespace != 0:
            raise ValueError(f"unknown namespace {namespace!r}")
        if code == PUT:
            return self._put(*operation[2:])
        if code == GET:
            return self._get(*operation[2:])
        if code == DELETE:
            _, _, key = operation
            return (DELETE, self._remove(key))
        if code == RANGE:
            return self._range(*operation[2:])
        if code == DELETE_RANGE:
            return self._delete_range(*operation[2:])
        if code == INCREMENT:
            return self._increment(*operation[2:])
        if code == TXN:
            return (TXN, *self._run(operation, depth + 1))
        raise ValueError(f"unknown operation {code!r}")

    def _put(self, key: bytes, value: bytes | None, expect: int = ANY, lease: int = NO_LEASE) -> Result:
        if expect not in (ANY, EXISTS) or type(lease) is not int or lease < KEEP_LEASE:
            raise ValueError(f"invalid condition or lease of a put in a transaction: {expect!r}, {lease!r}")
        if lease > NO_LEASE and not self._leases_and_locks.leases.is_alive(lease, self._now_ms):
            raise _Refused((LEASE_NOT_FOUND, lease))
        self._refuse_twice(key)
        if expect == EXISTS and self._records.get(key) is None:
            raise _Refused((PRECONDITION_FAILED, 0))
        self._change(key, self._records.value_for(key, value, expect), lease)
        return (PUT,)

    def _change(self, key: bytes, value: bytes, lease: int) -> None:
        self._records.open_slots[key] = self._records.change(key, value, lease)

    def _increment(self, key: bytes, by: int, ttl_ms: int = 0) -> Result:
        record = self._records.get(key)
        number = sum_of(record, by)
        if isinstance(number, tuple):
            raise _Refused(number)
        self._refuse_twice(key)
        lease = _lease_of_counter(self._leases_and_locks, record, ttl_ms, self._now_ms)
        self._change(key, b"%d" % number, lease)
        return (INCREMENT, number, lease) if ttl_ms else (INCREMENT, number)

    def _get(self, key: bytes, revision: int = 0) -> Result:
        if revision:
            self._check_revision(revision)
        record = self._records.get_at(key, revision) if revision else self._records.get(key)
        if record is not None:
            self._count_read(len(key) + len(record[0]))
        return (GET, record)

    def _range(self, start: bytes, end: bytes, limit: int, flags: int, revision: int = 0, *selection: int) -> Result:
        if revision:
            self._check_revision(revision)
        count = ranges.count(self._records, start, end or None, revision)
        if flags & COUNT_ONLY:
            return (RANGE, (), count, None)
        if flags & COMPLETE:
            return self._complete_range(start, end, limit, flags, revision, ranges.Selection(*selection), count)
        found: RangePage = ranges.page(
            self._records,
            start,
            end or None,
            limit,
            revision=revision,
            reverse=bool(flags & REVERSE),
            max_bytes=MAX_RANGE_BYTES,
        )
        items = [(key, (b"", *record[1:])) for key, record in found.items] if flags & KEYS_ONLY else found.items
        self._count_read(sum([len(key) + len(record[0]) for key, record in items]))
        return (RANGE, tuple(items), count, found.next)

    def _complete_range(
        self, start: bytes, end: bytes, limit: int, flags: int, revision: int, selection: ranges.Selection, count: int
    ) -> Result:
        found: list[tuple[bytes, Record]] = []
        for key, record in ranges.select(
            self._records, start, end or None, selection, revision=revision, reverse=bool(flags & REVERSE)
        ):
            if limit and len(found) == limit:
                return (RANGE, tuple(found), count, True)
            shown = (b"", *record[1:]) if flags & KEYS_ONLY else record
            self._count_read(len(key) + len(shown[0]) + RECORD_BYTES)
            found.append((key, shown))
        return (RANGE, tuple(found), count, False)

    def _count_read(self, size_bytes: int) -> None:
        self._read_bytes += size_bytes
        if self._max_read_bytes is not None and self._read_bytes > self._max_read_bytes:
            raise _Refused((ANSWER_TOO_LARGE,))

    def _remove(self, key: bytes) -> bool:
        if self._has_etcd_rules and self._records.get(key) is None:
            return False  # an earlier operation may have deleted it
        self._refuse_twice(key)
        slot = self._records.remove(key)
        if slot is None:
            return False
        self._records.open_slots[key] = slot
        return True

    def _delete_range(self, start: bytes, end: bytes, flags: int = 0) -> Result:
        found = list(ranges.items(self._records, start, end or None, 0, reverse=False))
        for key, record in found:
            if flags & PREVIOUS:
                self._count_read(len(key) + len(record[0]) + RECORD_BYTES)
            self._remove(key)
        return (DELETE_RANGE, len(found), tuple(found)) if flags & PREVIOUS else (DELETE_RANGE, len(found))

    def _refuse_twice(self, key: bytes) -> None:
        if key in self._records.open_slots:
            raise _Refused((TRANSACTION_REFUSED,))

    def _check_revision(self, revision: int) -> None:
        if type(revision) is not int or revision < 0:
            raise ValueError(f"not a revision: {revision!r}")
        if revision > self._records.revision:
            raise _Refused((FUTURE_REVISION, self._records.revision))
        if revision < self._compact_revision:
            raise _Refused((COMPACTED, self._compact_revision))


def _compare(found: Any, operator: int, operand: Any) -> bool:
    """Return whether a comparison holds. ``None`` is equal only to ``None``, and neither less nor greater."""
    if operator == EQUAL:
        return bool(found == operand)
    if operator == NOT_EQUAL:
        return bool(found != operand)
    if operator not in (LESS, GREATER):
        raise ValueError(f"unknown operator {operator!r}")
    if found is None or operand is None:
        return False
    return bool(found < operand if operator == LESS else found > operand)


_LOWEST: Final = -(2**63)
_HIGHEST: Final = 2**63 - 1
_MAX_DIGITS: Final = 19  # of a number of 64 bits


def increment(records: Records, leases_and_locks: LeasesAndLocks, command: Command, now_ms: int) -> Result:
    """Execute an ``INCREMENT``. A missing key counts as 0, and a key keeps its lease.

    :raises ValueError: the command is malformed; likewise :exc:`TypeError`. Nothing has changed then.
    """
    _, namespace, key, by = command[:4]
    ttl_ms = command[4] if len(command) == 5 else 0
    if namespace != 0 or type(key) is not bytes:
        raise ValueError(f"not a key of this namespace: {namespace!r}, {key!r}")
    record = records.get(key)
    number = sum_of(record, by)
    if isinstance(number, tuple):
        return number
    lease = _lease_of_counter(leases_and_locks, record, ttl_ms, now_ms)
    revision = records.commit([records.change(key, b"%d" % number, lease)])
    return (OK, revision, number, lease) if ttl_ms else (OK, revision, number)


def sum_of(record: Record | None, by: int) -> int | Result:
    """Return the sum of a counter and a number, or the result if there is none.

    :raises ValueError: ``by`` is not a number.
    """
    if type(by) is not int:
        raise ValueError(f"not a number: {by!r}")
    number = 0 if record is None else _number_of(record[0])
    if number is None:
        return (NOT_A_NUMBER,)
    number += by
    return number if _LOWEST <= number <= _HIGHEST else (OUT_OF_RANGE,)


def _lease_of_counter(leases_and_locks: LeasesAndLocks, record: Record | None, ttl_ms: int, now_ms: int) -> int:
    """Return the lease of an incremented key: its present one, or a new one for a new key with a time to live."""
    if type(ttl_ms) is not int or ttl_ms < 0:
        raise ValueError(f"not a time to live: {ttl_ms!r}")
    if record is not None:
        return record[4]
    return leases_and_locks.begin(ttl_ms, now_ms, OF_KEY) if ttl_ms else NO_LEASE


def _number_of(value: bytes) -> int | None:
    """Return the value as a decimal number; ``None`` for other notations that Python accepts, such as spaces and
    underscores.
    """
    digits = value.removeprefix(b"-")
    if not digits.isdigit() or len(digits) > _MAX_DIGITS:
        return None
    number = int(value)
    return number if _LOWEST <= number <= _HIGHEST else None
