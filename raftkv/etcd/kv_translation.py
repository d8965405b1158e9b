"""Translates the requests of etcd's KV service to operations of the state machine, and their results to responses.

A single key is read by ``GET`` and deleted by ``DELETE``. Its previous record is read by
a ``GET`` before the write, so one request can take two operations.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from raftkv.errors import BadRequest, LeaseNotFound
from raftkv.etcd.etcd_calls import Request, Response
from raftkv.etcd.etcd_errors import INVALID_ARGUMENT, server_error
from raftkv.etcd.etcd_messages import SortOrder
from raftkv.interfaces import Command, Record, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import (
    ETCD_OPERATIONS_FACTOR,
    MAX_DEPTH,
    NUMBER_LIMIT,
    CommandChecker,
    CommandLimits,
    checked_bound,
    checked_key,
    checked_value,
    strict_operations,
    writes_of,
)
from raftkv.kvstore.commands import Operation
from raftkv.kvstore.ranges import Selection

END_OF_KEYS: Final = b"\xff"  #: after all keys in UTF-8, and before those of other namespaces
CONVERTED_RANGE: Final = -1  #: instead of ``RANGE`` in a result whose records are ``KeyValue`` messages already

# Writes are checked again with the node's limits. Reads are not: clients continue a range at its last key plus a byte.
_ANY_SIZE: Final = CommandLimits(max_key_bytes=NUMBER_LIMIT, max_value_bytes=NUMBER_LIMIT)

# By the numbers of etcd's enums.
_SORT_TARGETS: Final = (
    commands.BY_KEY,
    commands.TARGET_VERSION,
    commands.TARGET_CREATE_REVISION,
    commands.TARGET_MOD_REVISION,
    commands.TARGET_VALUE,
)
_COMPARED_FIELDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
_OPERATORS: Final = (commands.EQUAL, commands.GREATER, commands.LESS, commands.NOT_EQUAL)


# -- requests ---------------------------------------------------------------------------------------------------------


def key_range(key: bytes, range_end: bytes) -> tuple[bytes, bytes]:
    """Return start and end of a range in the caller's namespace; they are equal if it is empty."""
    start = min(key, END_OF_KEYS)
    end = END_OF_KEYS if range_end == b"\0" else min(range_end or key + b"\0", END_OF_KEYS)
    return checked_bound(start, _ANY_SIZE, "key"), checked_bound(max(start, end), _ANY_SIZE, "range_end")


def watched_range(request: Request) -> tuple[bytes, bytes]:
    """Return start and end of a ``WatchCreateRequest``."""
    key = request.key or b"\0"
    if not request.range_end and key < END_OF_KEYS:
        return checked_key(key, _ANY_SIZE), key + b"\0"
    return key_range(key, request.range_end)


def _key(request: Request) -> bytes:
    key: bytes = request.key
    if not key:
        raise BadRequest("key is not provided")
    return key


def range_operation(request: Request, checker: CommandChecker) -> Operation:
    """Return the operation of a ``RangeRequest``."""
    key, revision = _key(request), max(request.revision, 0)
    if not request.range_end:
        checked_key(key, checker.limits)
        return commands.get(key, revision)
    if not 0 <= request.sort_target < len(_SORT_TARGETS) or not 0 <= request.sort_order <= SortOrder.DESCEND:
        raise BadRequest("invalid sort option")
    flags = (
        commands.REVERSE * (request.sort_order == SortOrder.DESCEND)
        | commands.KEYS_ONLY * request.keys_only
        | commands.COUNT_ONLY * request.count_only
    )
    selection = _bounds(request)._replace(sort_by=_SORT_TARGETS[request.sort_target])
    start, end = key_range(key, request.range_end)
    return commands.sorted_range(start, end, max(request.limit, 0), flags, revision, **selection._asdict())


def _bounds(request: Request) -> Selection:
    max_mod, max_create = request.max_mod_revision, request.max_create_revision
    if max_mod < 0 or max_create < 0:
        return Selection(min_mod_revision=NUMBER_LIMIT - 1)  # no record has a negative revision, or this one
    min_mod, min_create = max(request.min_mod_revision, 0), max(request.min_create_revision, 0)
    return Selection(commands.BY_KEY, min_mod, max_mod, min_create, max_create)


def put_operations(request: Request) -> tuple[Operation, ...]:
    """Return the operations of a ``PutRequest``."""
    key, value, lease, expect = _key(request), request.value, request.lease, commands.ANY
    if request.ignore_value:
        if value:
            raise BadRequest("value is provided")
        value, expect = None, commands.EXISTS
    if request.ignore_lease:
        if lease:
            raise BadRequest("lease is provided")
        lease, expect = commands.KEEP_LEASE, commands.EXISTS
    elif lease < 0:
        raise LeaseNotFound(lease)
    put = commands.put(key, value, expect, lease=lease)
    return (commands.get(key), put) if request.prev_kv else (put,)


def delete_operations(request: Request) -> tuple[Operation, ...]:
    """Return the operations of a ``DeleteRangeRequest``."""
    key = _key(request)
    if request.range_end:
        return (commands.delete_range(*key_range(key, request.range_end), commands.PREVIOUS * request.prev_kv),)
    return (commands.get(key), commands.delete(key)) if request.prev_kv else (commands.delete(key),)


class TranslatedTransaction:
    """A valid ``TxnRequest``.

    :ivar command: the transaction, with ``ETCD_RULES``.
    :ivar writes: whether any of its branches writes.
    :ivar is_serializable: whether it has ranges, and all of them accept a stale state.
    """

    def __init__(self, request: Request, checker: CommandChecker) -> None:
        limit = strict_operations(checker.limits)
        self._checker = checker
        self._compares_left = self._operations_left = limit * ETCD_OPERATIONS_FACTOR
        self._serializable: set[bool] = set()
        self.writes = False
        self.command: Command = (*self._transaction(request, limit, 1), commands.ETCD_RULES)
        self.is_serializable = self._serializable == {True}
        try:
            writes_of(self.command, deletes_may_overlap=True)
        except BadRequest:
            raise BadRequest("duplicate key given in txn request") from None

    def _transaction(self, request: Request, limit: int, depth: int) -> Command:
        # As in etcd, the limit applies to the longest list, and nested transactions get the remainder.
        limit -= max(len(request.compare), len(request.success), len(request.failure))
        if limit >= 0 and depth <= MAX_DEPTH:
            compares = [self._compare(each) for each in request.compare]
            success, failure = (
                [operation for each in branch for operation in self._operations(each, limit, depth)]
                for branch in (request.success, request.failure)
            )
            self._compares_left -= len(compares)
            self._operations_left -= len(success) + len(failure)
            if min(self._compares_left, self._operations_left) >= 0:
                return commands.transaction(compares, success, failure)
        exceeded = f"limits.maxTransactionOperations, or more than {MAX_DEPTH} nested transactions"
        raise server_error(INVALID_ARGUMENT, "too many operations in txn request", exceeded)

    def _compare(self, compare: Request) -> commands.Compare:
        if not 0 <= compare.target < len(_COMPARED_FIELDS) or not 0 <= compare.result < len(_OPERATORS):
            raise BadRequest(f"compare: unknown target {compare.target} or result {compare.result}")
        field, key, end = _COMPARED_FIELDS[compare.target], _key(compare), None
        if compare.range_end:
            key, end = key_range(key, compare.range_end)
        else:
            checked_key(key, self._checker.limits)
        operand = checked_value(compare.value, _ANY_SIZE) if field == "value" else getattr(compare, field)
        return commands.compare(commands.TARGETS[field], _OPERATORS[compare.result], key, operand, end=end)

    def _operations(self, request: Request, limit: int, depth: int) -> tuple[Operation, ...]:
        match request.WhichOneof("request"):
            case "request_range":
                self._serializable.add(request.request_range.serializable)
                return (range_operation(request.request_range, self._checker),)
            case "request_txn":
                return (self._transaction(request.request_txn, limit, depth + 1),)
            case "request_put":
                self.writes = True
                return put_operations(request.request_put)
            case "request_delete_range":
                self.writes = True
                return delete_operations(request.request_delete_range)
        raise BadRequest("key not found")  # etcd's text for an empty operation


# -- responses --------------------------------------------------------------------------------------------------------


def key_value(key: bytes, record: Record) -> Response:
    """Return a ``KeyValue``."""
    value, create_revision, mod_revision, version, lease = record
    return {
        "key": key,
        "create_revision": create_revision,
        "mod_revision": mod_revision,
        "version": version,
        "value": value,
        "lease": lease,
    }


def range_response(request: Request, result: Result, header: Response) -> Response:
    """Return the ``RangeResponse`` for the result of :func:`range_operation`."""
    if result[0] != commands.GET:
        code, items, count, has_more = result
        kvs = items if code == CONVERTED_RANGE else [key_value(*item) for item in items]
        return {"header": header, "kvs": kvs, "more": bool(has_more), "count": count}
    record = result[1]
    if record is None or request.count_only or not _bounds(request).has(record):
        return {"header": header, "count": int(record is not None)}
    found = key_value(request.key, (b"", *record[1:]) if request.keys_only else record)
    return {"header": header, "kvs": [found], "count": 1}


def put_response(request: Request, results: Iterator[Result], header: Response) -> Response:
    """Consume the results of :func:`put_operations`, and return the ``PutResponse``."""
    previous = next(results)[1] if request.prev_kv else None
    next(results)
    return {"header": header} if previous is None else {"header": header, "prev_kv": key_value(request.key, previous)}


def delete_response(request: Request, results: Iterator[Result], header: Response) -> Response:
    """Consume the results of :func:`delete_operations`, and return the ``DeleteRangeResponse``."""
    result = next(results)
    if result[0] == commands.GET:
        items = [] if result[1] is None else [(request.key, result[1])]
        result = next(results)
    else:
        items = result[2] if request.prev_kv else []
    return {"header": header, "deleted": int(result[1]), "prev_kvs": [key_value(*item) for item in items]}


def transaction_response(request: Request, result: Result, header: Response) -> Response:
    """Return the ``TxnResponse`` for the result of a :class:`TranslatedTransaction`."""
    _, revision, succeeded, results = result
    # Operations before the first change report the previous revision. They share this header.
    unchanged = current = {"revision": revision}

    def note_change(response: Response) -> None:
        nonlocal current
        unchanged["revision"] = revision - 1
        response["header"] = current = {"revision": revision}

    def branch(transaction: Request, succeeded: bool, results: Sequence[Result], header: Response) -> Response:
        remaining = iter(results)
        responses = [respond(each, remaining) for each in (transaction.success if succeeded else transaction.failure)]
        return {"header": header, "succeeded": succeeded, "responses": responses}

    def respond(operation: Request, remaining: Iterator[Result]) -> Response:
        match operation.WhichOneof("request"):
            case "request_range":
                return {"response_range": range_response(operation.request_range, next(remaining), current)}
            case "request_put":
                response = put_response(operation.request_put, remaining, current)
                note_change(response)
                return {"response_put": response}
            case "request_delete_range":
                response = delete_response(operation.request_delete_range, remaining, current)
                if response["deleted"]:
                    note_change(response)
                return {"response_delete_range": response}
        _, nested_succeeded, nested_results = next(remaining)
        return {"response_txn": branch(operation.request_txn, nested_succeeded, nested_results, {})}

    return branch(request, succeeded, results, header)
