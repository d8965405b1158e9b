"""Checks commands before they are proposed: shapes, exact types (``True`` is not a number), ranges and sizes.

This is necessary because a malformed command in the log would stop every node. Conditions on the state, such as the
existence of a lease, are checked when a command is applied. Limits are checked only here, since nodes can have
different settings.

The functions ``checked_*`` are the only rules for keys, values, bounds, names and times to live. Every port calls them,
also on its short paths.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftkv.common.key_text import MARK_IS_RESERVED, NAMESPACE_MARK, is_text
from raftkv.errors import BadRequest, TooLarge, brief
from raftkv.kvstore import commands
from raftkv.kvstore.command_table import READ_CODES, SIMPLE_WRITE_CODES
from raftkv.kvstore.commands import ANY, DELETE, DELETE_RANGE, EXISTS, INCREMENT, TXN, Command, Operation

if TYPE_CHECKING:
    from raftkv.config import Limits

#: Ranges that are written, each a start, an end (``b""`` for no upper end), and whether it is deleted.
Writes = list[tuple[bytes, bytes, bool]]

NUMBER_LIMIT: Final = 2**63
MAX_RANGE_RECORDS: Final = 1_000  #: in one range of a transaction
MAX_DEPTH: Final = 8  #: of nested transactions; less than commands.MAX_DEPTH
#: etcd limits each list of a transaction, and a write that returns the previous record takes two operations.
ETCD_OPERATIONS_FACTOR: Final = 4
_DEFAULT_OPERATIONS: Final = 1024  # without ``limits.maxTransactionOperations``


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandLimits:
    """The allowed sizes and times; the names are those of the settings."""

    max_key_bytes: int = 4096
    max_value_bytes: int = 3 * 512 * 1024
    max_transaction_operations: int = 0  # not set
    max_transaction_bytes: int = 1600 * 1024
    max_transaction_scan_keys: int = 0
    min_lease_ttl_seconds: float = 1.0
    max_lease_ttl_seconds: float = 86_400 * 365.0
    max_lock_wait_seconds: float = 3600.0


def strict_operations(limits: CommandLimits | Limits) -> int:
    """Return the limit for the operations of etcd's API, and for ranges. Its default is etcd's.

    More ranges could occupy the nodes for seconds, and have a result that fits into no message.
    """
    return limits.max_transaction_operations or 128


def checked_key(key: Any, limits: CommandLimits | Limits, field: str = "key") -> bytes:
    """Return a valid key.

    :param field: its name in the request, for the message.
    :raises BadRequest: it is empty, not ``bin``, or begins with 0xFF.
    :raises TooLarge: it is too long.
    """
    if type(key) is not bytes or not key:
        raise BadRequest(f"{field}: must not be empty" if key == b"" else f"{field}: must be bin of at least one byte")
    if len(key) > limits.max_key_bytes:
        raise _too_long(key, limits, field)
    if key >= NAMESPACE_MARK:
        raise BadRequest(f"{field}: {MARK_IS_RESERVED}")
    return key


def checked_name(name: Any, limits: CommandLimits | Limits, field: str = "name") -> bytes:
    """Return a valid name of a lock, or key of an election: a key in UTF-8."""
    key = checked_key(name, limits, field)
    try:
        key.decode()
    except UnicodeDecodeError as error:
        raise BadRequest(f"{field}: not valid UTF-8 at byte {error.start}: {brief(key)}") from None
    return key


def checked_bound(bound: Any, limits: CommandLimits | Limits, field: str) -> bytes:
    """Return a valid prefix, or start or end of a range; it may be empty."""
    if type(bound) is not bytes:
        raise BadRequest(f"{field}: must be bin")
    if len(bound) > limits.max_key_bytes:
        raise _too_long(bound, limits, field)
    return bound


def _too_long(key: bytes, limits: CommandLimits | Limits, field: str) -> TooLarge:
    return TooLarge(f"{field}: {len(key)} bytes; limits.maxKeyBytes allows {limits.max_key_bytes}")


def checked_value(value: Any, limits: CommandLimits | Limits, field: str = "value") -> bytes:
    """Return a valid value."""
    if type(value) is not bytes:
        raise BadRequest(f"{field}: must be bin")
    if len(value) > limits.max_value_bytes:
        raise TooLarge(f"{field}: {len(value)} bytes; limits.maxValueBytes allows {limits.max_value_bytes}")
    return value


def checked_ttl_ms(ttl_ms: float, limits: CommandLimits | Limits) -> int:
    """Return a valid time to live, in whole milliseconds."""
    if not limits.min_lease_ttl_seconds * 1000 <= ttl_ms <= limits.max_lease_ttl_seconds * 1000:
        raise ttl_error(f"{ttl_ms / 1000:.10g}", limits)
    return round(ttl_ms)


def ttl_error(found: str, limits: CommandLimits | Limits) -> BadRequest:
    """Return the error for a time to live that is out of bounds, or no number."""
    bounds = f"from {limits.min_lease_ttl_seconds:g} to {limits.max_lease_ttl_seconds:.10g}"
    settings = "limits.minLeaseTTL and limits.maxLeaseTTL"
    return BadRequest(f"ttl: expected a number of seconds {bounds} ({settings}), found {found}")


class CommandChecker:
    """Checks commands, and returns the total size of their keys and values."""

    def __init__(self, limits: CommandLimits | Limits) -> None:
        self.limits = limits
        self._checks: dict[int, Callable[[Command], int]] = {
            commands.PUT: self._put,
            commands.DELETE: self._delete,
            commands.DELETE_RANGE: self._delete_range,
            commands.INCREMENT: self._increment,
            commands.TXN: self._transaction,
            commands.COMPACT: self._compact,
            commands.GRANT: self._grant,
            commands.KEEPALIVE: self._lease_alone,
            commands.REVOKE: self._lease_alone,
            commands.LOCK: self._lock,
            commands.UNLOCK: self._unlock,
            commands.FENCED: self._fenced,
        }

    def check(self, command: Any) -> int:
        """Check a command that may be in a session.

        :return: total size of its keys and values in bytes.
        :raises BadRequest: it is malformed or unknown; the message names the field.
        :raises TooLarge: a key, a value or a transaction is too large.
        """
        if type(command) is not tuple or len(command) < 2 or type(command[0]) is not int:
            raise BadRequest("unknown or malformed command")
        check = self._checks.get(command[0])
        if check is None:
            raise BadRequest("unknown or malformed command")
        if type(command[1]) is not int or command[1] != 0:
            raise BadRequest(f"namespace: must be 0, found {brief(command[1])}")
        return check(command)

    # -- single commands -----------------------------------------------------------------------------------------

    def _put(self, command: Command) -> int:
        _, _, key, value, expect, lease, ttl_ms = _filled(command, 4, (ANY, commands.NO_LEASE, 0))
        size = len(checked_key(key, self.limits))
        if value is not None:
            size += len(checked_value(value, self.limits))
        elif expect != EXISTS or len(command) < 6:
            raise BadRequest("value: a put can keep the value only if its condition is that the key exists")
        check_number(expect, "expect", lowest=EXISTS)
        check_number(lease, "lease", lowest=commands.KEEP_LEASE)
        if len(command) == 7:
            self._check_ttl(ttl_ms)
            if lease:
                raise BadRequest("ttl: cannot be combined with lease; expected only one of them")
        return size

    def _delete(self, command: Command) -> int:
        _, _, key, expect = _filled(command, 3, (ANY,))
        check_number(expect, "expect", lowest=EXISTS)
        return len(checked_key(key, self.limits))

    def _delete_range(self, command: Command) -> int:
        _, _, start, end, flags = _filled(command, 4, (commands.PREVIOUS,))
        _check_flags(flags, commands.PREVIOUS)
        return self._check_range(start, end)

    def _increment(self, command: Command) -> int:
        _, _, key, by, ttl_ms = _filled(command, 4, (0,))
        check_number(by, "by", lowest=-NUMBER_LIMIT)
        if len(command) == 5:
            self._check_ttl(ttl_ms)
        return len(checked_key(key, self.limits))

    def _compact(self, command: Command) -> int:
        _, _, revision = _filled(command, 3, ())
        check_number(revision, "revision", lowest=1)
        return 0

    def _grant(self, command: Command) -> int:
        _, _, ttl_ms, lease = _filled(command, 3, (1,))
        self._check_ttl(ttl_ms)
        check_number(lease, "lease", lowest=1)
        return 0

    def _lease_alone(self, command: Command) -> int:
        _, _, lease = _filled(command, 3, ())
        check_number(lease, "lease", lowest=1)
        return 0

    def _lock(self, command: Command) -> int:
        if len(command) == 10:
            if type(command[9]) is not bool or (command[6] is None and command[7] != b""):
                raise BadRequest("unknown or malformed command")
            return check_label(command[8]) + self._lock(commands.without_label(command))
        if len(command) == 7:
            raise BadRequest("lock: a key needs a value")
        _, _, name, lease, ttl_ms, wait_ms, key, value = _filled(command, 6, (b"", b""))
        size = len(checked_name(name, self.limits)) + len(checked_value(value, self.limits))
        check_number(lease, "lease", lowest=commands.NO_LEASE)
        check_number(wait_ms, "wait", lowest=0)
        if wait_ms > self.limits.max_lock_wait_seconds * 1000:
            longest = self.limits.max_lock_wait_seconds
            raise BadRequest(f"wait: must be at most {longest:g} seconds (limits.maxLockWait)")
        if lease:
            check_number(ttl_ms, "ttl", lowest=0)
            if ttl_ms:
                raise BadRequest("ttl: cannot be combined with lease; expected only one of them")
        else:
            self._check_ttl(ttl_ms)
        return size + (len(checked_name(key, self.limits, "key")) if len(command) > 6 else 0)

    def _unlock(self, command: Command) -> int:
        _, _, name, token, ticket = _filled(command, 5, ())
        check_number(token, "token", lowest=0)
        check_number(ticket, "ticket", lowest=0)
        return len(checked_name(name, self.limits))

    def _fenced(self, command: Command) -> int:
        _, _, name, token, inner = _filled(command, 5, ())
        check_number(token, "token", lowest=1)
        if type(inner) is tuple and inner[:1] == (commands.FENCED,):
            raise BadRequest("a write can be fenced by only one lock")
        return len(checked_name(name, self.limits)) + self.check(inner)

    # -- transactions --------------------------------------------------------------------------------------------

    def _transaction(self, command: Command) -> int:
        has_etcd_rules = len(command) == 6
        max_ranges = strict_operations(self.limits) * (ETCD_OPERATIONS_FACTOR if has_etcd_rules else 1)
        most = max_ranges if has_etcd_rules else self.limits.max_transaction_operations or _DEFAULT_OPERATIONS
        count = _Count(most, max_ranges, lowest_operand=-NUMBER_LIMIT if has_etcd_rules else 0)
        if has_etcd_rules:
            if type(command[5]) is not int or command[5] != commands.ETCD_RULES:
                raise BadRequest(f"flags: expected {commands.ETCD_RULES} or no flags, got {brief(command[5])}")
            command = command[:5]
        size = self._branches(command, count, 1)
        if size > self.limits.max_transaction_bytes:
            allowed = f"limits.maxTransactionBytes allows {self.limits.max_transaction_bytes}"
            raise TooLarge(f"the transaction has {size} bytes of keys and values; {allowed}")
        writes_of(command, deletes_may_overlap=has_etcd_rules)
        return size

    def _branches(self, command: Command, count: _Count, depth: int) -> int:
        _, _, compares, success, failure = _filled(command, 5, ())
        if depth > MAX_DEPTH:
            raise BadRequest(f"txn: at most {MAX_DEPTH} nested transactions are allowed")
        for field, items in (("compare", compares), ("success", success), ("failure", failure)):
            if type(items) is not tuple:
                raise BadRequest(f"{field}: must be an array")
        count.compares(len(compares))
        count.operations(len(success) + len(failure))
        size = 0
        for compare in compares:
            size += self._compare(compare, count)
        for operation in success + failure:
            size += self._operation(operation, count, depth)
        return size

    def _compare(self, compare: Any, count: _Count) -> int:
        if type(compare) is not tuple or len(compare) != 5:
            raise BadRequest("compare: must be an array of five")
        target, operator, key, end, operand = compare
        if type(target) is not int or not commands.TARGET_VALUE <= target <= commands.TARGET_LEASE:
            raise BadRequest(f"compare: unknown target {brief(target)}")
        if type(operator) is not int or not commands.EQUAL <= operator <= commands.GREATER:
            raise BadRequest(f"compare: unknown op {brief(operator)}")
        if end is None:
            size = len(checked_key(key, self.limits))
        else:
            count.range("compare")
            size = self._check_range(key, end)
        if target != commands.TARGET_VALUE:
            check_number(operand, "value", lowest=count.lowest_operand)
            return size
        return size + (0 if operand is None else len(checked_value(operand, self.limits)))

    def _operation(self, operation: Any, count: _Count, depth: int) -> int:
        if type(operation) is not tuple or len(operation) < 3 or type(operation[0]) is not int:
            raise BadRequest("op: unknown or malformed operation")
        code, namespace = operation[0], operation[1]
        if type(namespace) is not int or namespace != 0:
            raise BadRequest(f"namespace: must be 0, found {brief(namespace)}")
        if code == commands.PUT:
            if len(operation) == 4 and operation[3] is not None:  # without options, as in bulk loads
                return len(checked_key(operation[2], self.limits)) + len(checked_value(operation[3], self.limits))
            if len(operation) > 6 or operation[4:5] not in ((), (ANY,), (EXISTS,)):
                raise BadRequest("op: a put in a transaction cannot have a condition or a time to live")
            return self._put(operation)
        if code == INCREMENT:
            return self._increment(operation)
        if code == commands.DELETE and len(operation) == 3:
            return self._delete(operation)
        if code == commands.DELETE_RANGE:
            count.range("op")
            return self._delete_range(operation)
        if code == commands.GET:
            if len(operation) == 3:
                return len(checked_key(operation[2], self.limits))
            _, _, key, revision = _filled(operation, 3, (0,))
            check_number(revision, "revision", lowest=0)
            return len(checked_key(key, self.limits))
        if code == commands.RANGE:
            count.range("op")
            return self._range(operation)
        if code == commands.TXN:
            return self._branches(operation, count, depth + 1)
        raise BadRequest(f"op: not allowed in a transaction: {code}")

    def _range(self, operation: Command) -> int:
        filled = _filled(operation, 6, (0, commands.BY_KEY, 0, 0, 0, 0))
        _, _, start, end, limit, flags, revision, sort_by, *bounds = filled
        _check_flags(flags, commands.REVERSE | commands.KEYS_ONLY | commands.COUNT_ONLY | commands.COMPLETE)
        is_complete = bool(flags & commands.COMPLETE)
        check_number(limit, "limit", lowest=0 if is_complete else 1)
        if limit > MAX_RANGE_RECORDS and not is_complete:
            raise BadRequest(f"limit: at most {MAX_RANGE_RECORDS} in a transaction, found {limit}")
        check_number(revision, "revision", lowest=0)
        if len(operation) > 7 and not is_complete:
            raise BadRequest("flags: a sorted range must be complete")
        check_number(sort_by, "sort", lowest=commands.BY_KEY)
        if sort_by > commands.TARGET_LEASE:
            raise BadRequest(f"sort: unknown field {sort_by}")
        for bound in bounds:
            check_number(bound, "bound of a revision", lowest=0)
        return self._check_range(start, end)

    # -- fields --------------------------------------------------------------------------------------------------

    def _check_range(self, start: Any, end: Any) -> int:
        return len(checked_bound(start, self.limits, "start")) + len(checked_bound(end, self.limits, "end"))

    def _check_ttl(self, ttl_ms: Any) -> None:
        check_number(ttl_ms, "ttl", lowest=1)
        checked_ttl_ms(ttl_ms, self.limits)


class _Count:
    """The number of compares and operations in a transaction, including nested ones.

    :param max_ranges: among the compares, and separately among the operations.
    :ivar lowest_operand: the lowest number that a compare may have.
    """

    def __init__(self, limit: int, max_ranges: int, *, lowest_operand: int) -> None:
        self.lowest_operand = lowest_operand
        self._limit = limit
        self._max_ranges = max_ranges
        self._ranges = {"compare": 0, "op": 0}
        self._compares = 0
        self._operations = 0

    def compares(self, count: int) -> None:
        self._compares += count
        self._check("compare", self._compares)

    def operations(self, count: int) -> None:
        self._operations += count
        self._check("op", self._operations)

    def range(self, field: str) -> None:
        self._ranges[field] += 1
        if self._ranges[field] > self._max_ranges:
            raise BadRequest(
                f"{field}: a transaction has at most {self._max_ranges} with a range (limits.maxTransactionOperations)"
            )

    def _check(self, field: str, count: int) -> None:
        if count > self._limit:
            raise BadRequest(
                f"{field}: a transaction has at most {self._limit} (limits.maxTransactionOperations), found {count}"
            )


def check_number(number: Any, field: str, *, lowest: int) -> None:
    """Check a 64-bit number.

    :raises BadRequest: it is not a number, or out of range.
    """
    if type(number) is not int or not lowest <= number < NUMBER_LIMIT:
        raise BadRequest(f"{field}: must be a number from {lowest} to 2**63 - 1, found {brief(number)}")


def check_label(label: Any) -> int:
    """Check the label of a lock, and return its size in bytes.

    :raises BadRequest: it is empty, not ``bin``, or not UTF-8.
    :raises TooLarge: it is too long.
    """
    if type(label) is not bytes or not label:
        raise BadRequest("label: must be bin of at least one byte")
    if len(label) > commands.MAX_LABEL_BYTES:
        raise TooLarge(f"label: {len(label)} bytes, at most {commands.MAX_LABEL_BYTES} are allowed")
    if not is_text(label):
        raise BadRequest("label: must be UTF-8")
    return len(label)


def _check_flags(flags: Any, known: int) -> None:
    if type(flags) is not int or flags < 0 or flags & ~known:
        raise BadRequest(f"flags: unknown, {brief(flags)}")


def named_range(
    prefix: bytes | None, start: bytes | None, end: bytes | None, where: str = ""
) -> tuple[bytes, bytes] | None:
    """Return the range for a prefix, or for start and end; ``None`` without any of them.

    :param where: put before the field names in messages.
    :raises BadRequest: the arguments contradict each other, or the end is empty.
    """
    if prefix is not None:
        if start is not None or end is not None:
            raise BadRequest(f"{where}prefix: cannot be combined with start or end")
        return commands.prefix_range(prefix)
    if end == b"":
        raise BadRequest(f"{where}end: must not be empty; leave it out for no upper end")
    if start is None and end is None:
        return None
    return start or b"", end or b""


def size_of(command: Any) -> int:
    """Return the total size of keys and values in a checked command."""
    size = 0
    for part in command if type(command) is tuple else (command,):
        if type(part) is bytes:
            size += len(part)
        elif type(part) is tuple:
            size += size_of(part)
    return size


def _filled(command: Command, required: int, defaults: Sequence[Any]) -> tuple[Any, ...]:
    """Return a command with the defaults for missing elements at its end."""
    if not required <= len(command) <= required + len(defaults):
        raise BadRequest("unknown or malformed command")
    return (*command, *defaults[len(command) - required :])


def writes_of(operation: Operation, *, deletes_may_overlap: bool = False) -> Writes:
    """Return the ranges that an operation writes.

    As a key has one record for each revision, a transaction cannot write it twice. A deleted range counts as a write of
    all its keys. Since only one list of a transaction is executed, both may write the same keys; other operations may
    not.

    :param operation: well-formed.
    :param deletes_may_overlap: whether a list of operations may delete a key several times.
    :raises BadRequest: a list of operations writes a key twice.
    """
    code = operation[0]
    if code in SIMPLE_WRITE_CODES:
        return [(operation[2], operation[2] + b"\x00", code == DELETE)]
    if code == DELETE_RANGE:
        start, end = operation[2:4]
        return [(start, end, True)] if not end or start < end else []
    if code == TXN:
        return [each for branch in operation[3:5] if branch for each in _writes_of_list(branch, deletes_may_overlap)]
    return []


def _writes_of_list(operations: tuple[Command, ...], deletes_may_overlap: bool) -> Writes:
    """Return the ranges that a list of operations writes. Ranges of different operations do not overlap."""
    writing = [operation for operation in operations if operation[0] not in READ_CODES]
    keys = {operation[2]: operation[0] == DELETE for operation in writing if operation[0] in SIMPLE_WRITE_CODES}
    if len(keys) == len(writing):  # all write different single keys
        return [(key, key + b"\x00", is_delete) for key, is_delete in keys.items()]
    found: list[tuple[bytes, bytes, bool, int]] = []
    for number, operation in enumerate(operations):
        writes = writes_of(operation, deletes_may_overlap=deletes_may_overlap)
        found += [(start, end, is_delete, number) for start, end, is_delete in writes]
    found.sort()
    # Sorted by start, a range overlaps an earlier one if that ends after its start. An operation may overlap itself, so
    # remember the greatest end, and the greatest end of any other operation; those of deletes separately.
    furthest: dict[bool, list[tuple[bytes | None, int]]] = {False: [], True: []}
    for start, end, is_delete, number in found:
        for reached, other in furthest[False] + ([] if is_delete and deletes_may_overlap else furthest[True]):
            if other != number and (reached is None or reached > start):
                raise BadRequest(f"op: the key {start.decode('utf-8', 'backslashreplace')!r} is written twice")
        furthest[is_delete] = _two_furthest([*furthest[is_delete], (end or None, number)])
    return [(start, end, is_delete) for start, end, is_delete, _ in found]


def _two_furthest(reached: list[tuple[bytes | None, int]]) -> list[tuple[bytes | None, int]]:
    """Return the greatest end, and the greatest end of any other operation."""
    reached.sort(key=lambda each: (each[0] is None, each[0] or b""), reverse=True)
    first = reached[0]
    return [first, *[each for each in reached[1:] if each[1] != first[1]][:1]]
