"""Transactions and counters.

A transaction checks conditions, then executes one of two lists of operations in one revision, or nothing. Operations
change the records at once, so that later ones see the changes. If one fails, because its lease has ended or its
revision was compacted (B33), all changes are undone, and the result says why. Everything depends only on the state and
the compact revision, not on how much memory of old revisions a node has freed.

With ``ETCD_RULES``, all conditions are checked first, also those of nested transactions, by the rules of etcd.

Operations and conditions on ranges run in steps, see :mod:`raftkv.kvstore.work_steps`.
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final, cast

from raftkv.errors import BadRequest, Compacted
from raftkv.kvstore import ranges
from raftkv.kvstore.command_checks import strict_operations
from raftkv.kvstore.commands import (
    ANSWER_TOO_LARGE,
    ANY,
    BY_KEY,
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
    MAX_BIN_BYTES,
    MAX_DEPTH,
    MAX_RANGE_BYTES,
    MAX_READ_BYTES,
    NO_LEASE,
    NOT_EQUAL,
    OK,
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
    scans_of,
)
from raftkv.kvstore.counters import sum_of
from raftkv.kvstore.digest import Record
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.leases import OF_KEY
from raftkv.kvstore.ranges import Item
from raftkv.kvstore.records import Records
from raftkv.kvstore.revision_slots import is_on_disk, without_value
from raftkv.kvstore.work_steps import Steps, WorkBudget

if TYPE_CHECKING:
    from raftkv.config import Limits
    from raftkv.kvstore.command_checks import CommandLimits

_PUT_RESULT: Final = (PUT,)
_FIRST_PORTION_KEYS: Final = 8  # many reads end early
_COUNT_KEYS: Final = 32  # counting a range takes as long as reading so many keys,
_COUNTED_AS_KEY: Final = 1024  # and one more for so many keys in it


class _Refused(Exception):
    """The transaction fails; the only argument is its result."""


class TransactionExecution:
    """The execution of one transaction.

    :param compact_revision: the oldest revision that can be read.
    :param now_ms: cluster time.
    :param read_revision: for a transaction that is not in the log, the revision that it reads. It may not write, and
        has no limit of size.
    :param check_quota: returns the result that refuses the changes of the transaction, or ``None``.
    """

    def __init__(
        self,
        records: Records,
        leases_and_locks: LeasesAndLocks,
        budget: WorkBudget,
        compact_revision: int,
        now_ms: int,
        check_quota: Callable[[], Result | None] | None = None,
        *,
        read_revision: int | None = None,
    ) -> None:
        self._check_quota = check_quota
        self._records = records
        self._leases_and_locks = leases_and_locks
        self._budget = budget
        self._compact_revision = compact_revision
        self._now_ms = now_ms
        self._is_logged = read_revision is None
        self._revision = self._oldest_read = read_revision or 0
        self._read_bytes = 0
        self._has_counted = False
        self._written: set[bytes] = set()  # without the keys of deleted ranges
        self._attached: list[tuple[bytes, int]] = []  # keys and leases of the puts that name one
        self._has_deleted_range = False
        self._has_etcd_rules = False
        self._decisions: list[bool] = []  # with etcd's rules: whether each transaction succeeds, in their order

    def carry_out(self, command: Command) -> Steps[Result]:
        """Execute a ``TXN`` and return its result.

        :raises ValueError: it is malformed; likewise :exc:`TypeError`. All changes are undone then.
        """
        records, last_number = self._records, self._leases_and_locks.last_number
        if len(command) == 6:
            if command[5] != ETCD_RULES:
                raise ValueError(f"unknown flags of a transaction: {command[5]!r}")
            command = command[:5]
            self._has_etcd_rules = True
            yield from self._decide(command, 1)
        try:
            succeeded, results = yield from self._run(command, 1)
            if self._check_quota is not None and (refusal := self._check_quota()):
                raise _Refused(refusal)
        except Exception as error:
            if self._is_logged:
                yield from records.revert_open(self._budget)
                self._leases_and_locks.last_number = last_number
            if not isinstance(error, _Refused):
                raise
            answer: Result = error.args[0]
            return answer
        if self._is_logged:
            yield from records.commit_open(self._budget)
            for key, lease in self._attached:
                self._leases_and_locks.note_attached(key, lease)
        return (OK, self._revision or records.revision, succeeded, results)

    def note_compaction(self, compact_revision: int) -> None:
        """Update the compact revision between two steps of a transaction that is not in the log.

        :raises Compacted: the transaction cannot continue.
        """
        self._compact_revision = compact_revision
        if self._oldest_read < compact_revision:
            raise Compacted(compact_revision)

    def _run(self, command: Command, depth: int) -> Steps[tuple[bool, Result]]:
        _, _, compares, success, failure = command
        succeeded = self._decisions.pop(0) if self._has_etcd_rules else (yield from self._succeeds(command, depth))
        operations = success if succeeded else failure
        self._budget.note_unsplit(len(compares) + len(operations))
        results: list[Result] = []
        for operation in operations:
            if self._records.reads_much:
                yield from self._spend_reads()
            code = operation[0]
            if operation[1] != 0:
                raise ValueError(f"unknown namespace {operation[1]!r}")
            if not self._is_logged and code not in (GET, RANGE, TXN):
                raise ValueError("only a transaction of the log may write")
            if code == PUT and len(operation) == 4:
                self._change(operation[2], operation[3], NO_LEASE)
                results.append(_PUT_RESULT)
            elif code == GET and len(operation) == 3:
                results.append(self._get(operation[2]))
            elif code == GET:
                results.append((yield from self._get_at(*operation[2:])))
            elif code == RANGE:
                results.append((yield from self._range(*operation[2:])))
            elif code == DELETE_RANGE:
                results.append((yield from self._delete_range(*operation[2:])))
            elif code == TXN:
                results.append((TXN, *(yield from self._run(operation, depth + 1))))
            else:
                results.append(self._carry_out(operation))
        return succeeded, tuple(results)

    def _spend_reads(self) -> Steps[None]:
        return self._budget.spend_reads(self._records.read_work)

    # -- conditions ----------------------------------------------------------------------------------------------

    def _succeeds(self, command: Command, depth: int) -> Steps[bool]:
        _, namespace, compares, _, _ = command
        if namespace != 0 or depth > MAX_DEPTH:
            raise ValueError(f"not a transaction of this namespace and depth: {namespace!r}, {depth}")
        succeeds = True
        for target, operator, key, end, operand in compares:  # all of them: a malformed one is always an error
            if type(target) is not int or not TARGET_VALUE <= target <= TARGET_LEASE:
                raise ValueError(f"unknown target {target!r}")
            if self._records.reads_much:
                yield from self._spend_reads()
            if end is not None:
                succeeds &= yield from self._holds_in_range(target, operator, key, end, operand)
            elif record := self._record(key, self._revision):
                succeeds &= _compare(record[target], operator, operand)
            else:
                succeeds &= self._holds_missing(target, operator, operand)
        return succeeds

    def _decide(self, command: Command, depth: int) -> Steps[None]:
        """Check the conditions of a transaction, and of the nested ones that will be executed."""
        succeeded = yield from self._succeeds(command, depth)
        self._decisions.append(succeeded)
        for operation in command[3] if succeeded else command[4]:
            if operation[0] == TXN:
                yield from self._decide(operation, depth + 1)

    def _holds_in_range(self, target: int, operator: int, start: bytes, end: bytes, operand: Any) -> Steps[bool]:
        is_empty = True
        for portion in self._portions(start, end, self._revision):
            yield from self._budget.spend(1)
            for _, record in portion:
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

    def _carry_out(self, operation: Operation) -> Result:
        """Execute a write of one key."""
        code = operation[0]
        if code == PUT:
            return self._put(*operation[2:])
        if code == DELETE:
            _, _, key = operation
            return (DELETE, self._remove(key))
        if code == INCREMENT:
            return self._increment(*operation[2:])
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
        if lease > NO_LEASE:
            self._attached.append((key, lease))
        return _PUT_RESULT

    def _change(self, key: bytes, value: bytes, lease: int) -> None:
        if self._has_deleted_range or key in self._written:
            self._refuse_twice(key)
        self._records.open_slots.append(self._records.change(key, value, lease))
        self._written.add(key)

    def _increment(self, key: bytes, by: int, ttl_ms: int = 0) -> Result:
        record = self._records.get(key)
        number = sum_of(record, by)
        if isinstance(number, tuple):
            raise _Refused(number)
        self._refuse_twice(key)
        lease = _lease_of_counter(self._leases_and_locks, record, ttl_ms, self._now_ms)
        self._change(key, b"%d" % number, lease)
        return (INCREMENT, number, lease) if ttl_ms else (INCREMENT, number)

    def _get_at(self, key: bytes, revision: int) -> Steps[Result]:
        if revision:
            self._check_revision(revision)
            yield from self._records.history.load_after(revision, self._budget)
        return self._get(key, revision)

    def _get(self, key: bytes, revision: int = 0) -> Result:
        record = self._record(key, revision or self._revision)
        if record is not None:
            self._count_read(len(key) + len(record[0]))
        return (GET, record)

    def _record(self, key: bytes, revision: int) -> Record | None:
        return self._records.get_at(key, revision) if revision else self._records.get(key)

    def _count_read(self, size_bytes: int) -> None:
        self._read_bytes += size_bytes
        if self._is_logged and self._read_bytes > MAX_READ_BYTES:
            raise _Refused((ANSWER_TOO_LARGE,))

    def _remove(self, key: bytes) -> bool:
        if self._has_etcd_rules and self._records.get(key) is None:
            return False  # an earlier operation may have deleted it
        self._refuse_twice(key)
        slot = self._records.remove(key)
        if slot is None:
            return False
        self._records.open_slots.append(slot)
        self._written.add(key)
        return True

    def _refuse_twice(self, key: bytes) -> None:
        records = self._records
        if key in self._written or records.tombstones.revisions.get(key) == records.revision + 1:
            raise _Refused((TRANSACTION_REFUSED,))

    def _check_revision(self, revision: int) -> None:
        if type(revision) is not int or revision < 0:
            raise ValueError(f"not a revision: {revision!r}")
        if revision > self._records.revision:
            raise _Refused((FUTURE_REVISION, self._records.revision))
        if revision < self._compact_revision:
            raise _Refused((COMPACTED, self._compact_revision))
        self._oldest_read = min(self._oldest_read, revision)

    # -- operations on ranges ------------------------------------------------------------------------------------

    def _portions(self, start: bytes, end: bytes, revision: int, *, reverse: bool = False) -> Iterator[list[Item]]:
        """Yield the records of a range as short or empty lists, and count that work; the caller ends the step."""
        budget, high = self._budget, end or None
        size = min(_FIRST_PORTION_KEYS, budget.portion_keys)
        while True:
            items, _, place = ranges.page(
                self._records,
                start,
                high,
                size,
                revision=revision,
                reverse=reverse,
                max_bytes=MAX_RANGE_BYTES,
                max_looks=size,
            )
            budget.left -= size
            budget.note_reads(self._records.read_work)
            yield items
            if place is None:
                return
            start, high = (start, place) if reverse else (place, high)
            size = min(8 * size, budget.portion_keys)

    def _range(self, start: bytes, end: bytes, limit: int, flags: int, revision: int = 0, *order: int) -> Steps[Result]:
        if revision:
            self._check_revision(revision)
        revision = revision or self._revision
        # A mutex of etcd reads one short range. At the full price, a turn would accept more of them than it applies.
        is_free, self._has_counted = not (self._has_counted or flags & COUNT_ONLY), True
        count = yield from self._count(start, end, revision, 0 if is_free else _COUNT_KEYS)
        if flags & COUNT_ONLY:
            return (RANGE, (), count, None)
        if flags & COMPLETE:
            # Each record counts as RECORD_BYTES or more, so more than these are too large in any case.
            most = MAX_READ_BYTES // RECORD_BYTES if self._is_logged else count
            selection, wanted = ranges.Selection(*order), min(limit or most, most) + 1
            portions = yield from self._select(start, end, revision, selection, wanted, reverse=bool(flags & REVERSE))
            found, has_more = yield from self._complete_range(portions, revision, limit, flags)
            return (RANGE, tuple(found), count, has_more)
        found, place = yield from self._page(start, end, revision, limit, reverse=bool(flags & REVERSE))
        items = [(key, (b"", *record[1:])) for key, record in found] if flags & KEYS_ONLY else found
        self._count_read(sum([len(key) + len(record[0]) for key, record in items]))
        return (RANGE, tuple(items), count, place)

    def _count(self, start: bytes, end: bytes, revision: int, price_keys: int) -> Steps[int]:
        count = yield from ranges.count(self._records, start, end or None, revision, self._budget)
        self._budget.note_reads(self._records.read_work)
        self._budget.note_unsplit(_COUNT_KEYS - price_keys)
        yield from self._budget.spend(price_keys + count // _COUNTED_AS_KEY)
        return count

    def _page(
        self, start: bytes, end: bytes, revision: int, limit: int, *, reverse: bool
    ) -> Steps[tuple[list[Item], bytes | None]]:
        """Return the first records of a range, and the position of the next page."""
        found: list[Item] = []
        size_bytes = 0
        for portion in self._portions(start, end, revision, reverse=reverse):
            yield from self._budget.spend(1)
            for item in portion:
                if len(found) >= limit or size_bytes >= MAX_RANGE_BYTES:
                    return found, (found[-1] if reverse else item)[0]
                found.append(item)
                size_bytes += len(item[0]) + len(item[1][0])
        return found, None

    def _select(
        self, start: bytes, end: bytes, revision: int, selection: ranges.Selection, wanted: int, *, reverse: bool
    ) -> Steps[Iterator[list[Item]]]:
        """Return portions with at least the first ``wanted`` records within the bounds, in the selected order."""
        budget, sort_by = self._budget, selection.sort_by
        portions = self._portions(start, end, revision, reverse=reverse and sort_by == BY_KEY)
        if selection != ranges.Selection(sort_by):
            portions = ([item for item in portion if selection.has(item[1])] for portion in portions)
        if sort_by == BY_KEY:
            return portions
        large_bytes = MAX_BIN_BYTES if sort_by == TARGET_VALUE else self._records.large_bytes
        sorter = ranges.RecordSorter(sort_by, wanted, reverse=reverse)
        for portion in portions:
            sorter.add([(key, without_value(each, large_bytes)) for key, each in portion])
            yield from budget.spend(1)
            for moved in sorter.trim(budget.portion_keys):
                yield from budget.spend(len(moved))
        return sorter.portions(budget.portion_keys)

    def _complete_range(
        self, portions: Iterator[list[Item]], revision: int, limit: int, flags: int
    ) -> Steps[tuple[list[Item], bool]]:
        found: list[Item] = []
        for portion in portions:
            yield from self._budget.spend(len(portion))
            for key, record in portion:
                if limit and len(found) == limit:
                    return found, True
                shown = (b"", *record[1:]) if flags & KEYS_ONLY else record
                if is_on_disk(shown):  # sorting has left the value out
                    yield from self._spend_reads()
                    shown = cast(Record, self._record(key, revision))
                self._count_read(len(key) + len(shown[0]) + RECORD_BYTES)
                found.append((key, shown))
        return found, False

    def _delete_range(self, start: bytes, end: bytes, flags: int = 0) -> Steps[Result]:
        found: list[Item] = []

        def check(keys: list[bytes], olds: list[Record]) -> None:
            if flags & PREVIOUS or not self._written.isdisjoint(keys):
                for key, record in zip(keys, olds, strict=True):  # the first key that fails decides the error
                    if flags & PREVIOUS:
                        self._count_read(len(key) + len(record[0]) + RECORD_BYTES)
                        found.append((key, record))
                    self._refuse_twice(key)

        self._has_deleted_range = True
        count = yield from self._records.remove_runs(self._records.runs(start, end or None), self._budget, check)
        return (DELETE_RANGE, count, tuple(found)) if flags & PREVIOUS else (DELETE_RANGE, count)


def check_scans(records: Records, command: Command, limits: CommandLimits | Limits) -> None:
    """Refuse a valid command that would visit too many keys. Only before it is proposed: all nodes apply any entry.

    :raises BadRequest: it is a transaction above ``limits.maxTransactionScanKeys``.
    """
    scans, limit = scans_of(command), limits.max_transaction_scan_keys
    if not scans or not limit or len(scans) * (len(records) + records.tombstones.size) <= limit:
        return
    total = 0
    for start, end, revision, visits_all in scans:
        keys = records.count(start, end or None)
        if not visits_all:  # only the changes since the revision; each revision counts as a full transaction of etcd
            keys = min(keys, max(records.revision - revision, 0) * strict_operations(limits))
        total += keys + (records.tombstones.count(start, end or None) if revision else 0)
        if total > limit:
            raise BadRequest(
                f"txn: the ranges that it compares, sorts, filters or reads at an old revision have more than "
                f"{limit} keys together (limits.maxTransactionScanKeys); use smaller ranges"
            )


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


def _lease_of_counter(leases_and_locks: LeasesAndLocks, record: Record | None, ttl_ms: int, now_ms: int) -> int:
    """Return the lease of an incremented key: its present one, or a new one for a new key with a time to live."""
    if type(ttl_ms) is not int or ttl_ms < 0:
        raise ValueError(f"not a time to live: {ttl_ms!r}")
    if record is not None:
        return record[4]
    return leases_and_locks.begin(ttl_ms, now_ms, OF_KEY) if ttl_ms else NO_LEASE
