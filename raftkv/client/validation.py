"""Checks the arguments of calls and the parts of transactions, for the HTTP clients and the native client.

:mod:`raftkv.client.api.key_calls` applies these checks, so the encoders get only valid arguments.
:func:`encode_transaction` writes a transaction with a :class:`TransactionEncoder`: as JSON, or as a command.
"""

import json
import math
import os
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple, Protocol, get_args

from raftkv.client.model import ANY_REVISION, DELETE, AnyRevision, FenceLike, LeaseLike
from raftkv.client.requests import (
    Compare,
    Comparison,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Put,
    Range,
    Target,
    Transaction,
    TransactionOperation,
)
from raftkv.client.results import (
    Consistency,
    check_consistency,
    edge_bytes,
    key_bytes,
    name_bytes,
    value_bytes,
)
from raftkv.common.host_port import split_address
from raftkv.errors import BadRequest

MAX_INTEGER: Final = 2**63 - 1  #: the maximum of revisions, lease IDs and tokens
_TARGETS: Final = get_args(Target)
_COMPARISONS: Final = get_args(Comparison)

Edges = Mapping[str, bytes]  #: the given ones of ``prefix``, ``start`` and ``end``
type CheckedFence = tuple[bytes, int] | None  #: the name of a lock, and its token
type Pair = tuple[bytes, bytes]  #: a key and its value, which is empty for a read
type KeysAndValues = Mapping[Any, str | bytes] | Iterable[tuple[str | bytes, str | bytes]]
#: The condition of a write: the key's ``mod_revision``, 0 if it must not exist, :data:`EXISTS`, or ``None``.
type Condition = int | None
EXISTS: Final = -1


class Reading(NamedTuple):
    """The options that all reads share."""

    consistency: Consistency = "linearizable"
    max_stale: float | None = None
    revision: int | None = None


LATEST: Final = Reading()


class TransactionEncoder[T](Protocol):
    """Encodes the parts of a transaction. ``T`` is the type of an encoded part, and of the whole."""

    def compare(self, where: bytes | Edges, target: str, op: str, operand: bytes | int | None) -> T:
        """Encode a condition.

        :param where: a key, or the edges of a range.
        """
        ...

    def put(self, key: bytes, value: bytes, lease: int | None) -> T:
        """Encode a put."""
        ...

    def get(self, key: bytes, revision: int | None) -> T:
        """Encode a read of a key."""
        ...

    def delete(self, key: bytes) -> T:
        """Encode a delete of a key."""
        ...

    def increment(self, key: bytes, by: int, ttl: float | None) -> T:
        """Encode an increment."""
        ...

    def delete_range(self, edges: Edges) -> T:
        """Encode a delete of a range, which has at least one edge."""
        ...

    def range(self, edges: Edges, operation: Range) -> T:
        """Encode a read of a range. ``operation`` has been checked."""
        ...

    def nested(self, whole: T) -> T:
        """Encode a transaction as an operation of another one."""
        ...

    def transaction(self, compare: list[T], success: list[T], failure: list[T]) -> T:
        """Encode a transaction, given its encoded parts."""
        ...


def encode_transaction[T](whole: Transaction, encoder: TransactionEncoder[T]) -> T:
    """Check and encode a transaction.

    :raises BadRequest: a part of it is invalid.
    :raises TypeError: it is not a :class:`Transaction`, or a part has the wrong type.
    """
    if not isinstance(whole, Transaction):
        raise TypeError(f"transaction: expected a Transaction, not {type(whole).__name__}")
    return encoder.transaction(
        [_compare(compare, encoder) for compare in whole.compare],
        [_operation(operation, encoder) for operation in whole.success],
        [_operation(operation, encoder) for operation in whole.failure],
    )


def _compare[T](compare: Compare, encoder: TransactionEncoder[T]) -> T:
    if not isinstance(compare, Compare):
        raise TypeError(f"compare: expected a Compare, not {type(compare).__name__}")
    for found, known in ((compare.target, _TARGETS), (compare.op, _COMPARISONS)):
        if found not in known:
            raise BadRequest(f"compare: {found!r:.80} is not one of {', '.join(known)}")
    edges = range_edges(compare.prefix, compare.start, compare.end)
    if (compare.key is None) is not bool(edges):
        raise BadRequest("compare: give either key, or prefix, or start and end")
    where = edges if compare.key is None else key_bytes(compare.key)
    return encoder.compare(where, compare.target, compare.op, _operand(compare))


def _operand(compare: Compare) -> bytes | int | None:
    value = compare.value
    if compare.target != "value":
        if isinstance(value, bool) or not isinstance(value, int) or not -MAX_INTEGER - 1 <= value <= MAX_INTEGER:
            raise BadRequest(f"compare: found {value!r}, expected an integer of 64 bits for {compare.target}")
        return value
    if isinstance(value, int):
        raise BadRequest(
            f"compare: found {value!r}, expected str, bytes or None. Values are ordered by their bytes, "
            "so '9' is more than '50'; check a number in the function of update or update_many"
        )
    return None if value is None else value_bytes(value)


def _operation[T](operation: TransactionOperation, encoder: TransactionEncoder[T]) -> T:
    if isinstance(operation, Put):
        lease = None if operation.lease is None else lease_number(operation.lease)
        return encoder.put(key_bytes(operation.key), value_bytes(operation.value), lease)
    if isinstance(operation, Get):
        return encoder.get(key_bytes(operation.key), _revision(operation.revision))
    if isinstance(operation, Delete):
        return encoder.delete(key_bytes(operation.key))
    if isinstance(operation, Increment):
        return encoder.increment(key_bytes(operation.key), checked_addend(operation.by), checked_ttl(operation.ttl))
    if isinstance(operation, DeleteRange):
        return encoder.delete_range(deleted_edges(operation.prefix, operation.start, operation.end, operation.all_keys))
    if isinstance(operation, Range):
        if operation.limit is not None:
            positive("limit", operation.limit)
        _revision(operation.revision)
        return encoder.range(range_edges(operation.prefix, operation.start, operation.end), operation)
    if isinstance(operation, Transaction):
        return encoder.nested(encode_transaction(operation, encoder))
    raise TypeError(
        f"expected Put, Get, Delete, Increment, DeleteRange, Range or Transaction, not {type(operation).__name__}"
    )


def _revision(revision: int | None) -> int | None:
    return None if revision is None else positive("revision", revision)


# -- fields ------------------------------------------------------------------------------------------------------------


def range_edges(prefix: str | bytes | None, start: str | bytes | None, end: str | bytes | None) -> dict[str, bytes]:
    """Return the edges of a range that were given, by name.

    :raises BadRequest: ``prefix`` was combined with another one, or one begins with 0xFF.
    """
    if prefix is not None and (start is not None or end is not None):
        raise BadRequest("prefix: give either prefix, or start and end")
    given: dict[str, Any] = {"prefix": prefix, "start": start, "end": end}
    return {name: edge_bytes(found, name) for name, found in given.items() if found is not None}


def deleted_edges(
    prefix: str | bytes | None, start: str | bytes | None, end: str | bytes | None, all_keys: bool
) -> Edges:
    """Return the edges of a range to delete. An empty text, as from an unset variable, never means all keys."""
    edges = range_edges(prefix, start, end)
    if all_keys:
        if edges:
            raise BadRequest("all_keys: cannot be combined with prefix, start or end")
        return {"start": b"\0"}  # the first possible key
    if len(edges) == 2 and not edges["start"]:
        raise BadRequest("start: is empty; to delete from the first key, leave it out")
    if not any(edges.values()):
        found = f"{next(iter(edges))}: is empty" if edges else "prefix, start or end: missing"
        raise BadRequest(f"{found}; to delete all keys, use all_keys=True in delete_range or DeleteRange")
    return edges


def checked_reading(consistency: Consistency, max_stale: float | None, revision: int | None = None) -> Reading:
    """Check the options of a read."""
    if consistency == "linearizable" and max_stale is None and revision is None:
        return LATEST
    check_consistency(consistency, max_stale)
    return Reading(consistency, max_stale, _revision(revision))


def checked_condition(if_mod_revision: int | AnyRevision, if_exists: bool, if_absent: bool = False) -> Condition:
    """Check the condition of a write."""
    if if_mod_revision is None:  # as from "record and record.mod_revision", whose author wants a condition
        raise BadRequest(
            "if_mod_revision: found None, expected a revision; pass 0 to set a key only if it does not exist, "
            "or raftkv.client.ANY_REVISION for no condition"
        )
    if (if_mod_revision is not ANY_REVISION) + if_exists + if_absent > 1:
        raise BadRequest("if_exists: give only one of if_mod_revision, if_exists and if_absent")
    if if_mod_revision is ANY_REVISION:
        return EXISTS if if_exists else 0 if if_absent else None
    is_integer = isinstance(if_mod_revision, int) and not isinstance(if_mod_revision, bool)
    if not is_integer or not 0 <= if_mod_revision <= MAX_INTEGER:
        raise BadRequest(f"if_mod_revision: found {if_mod_revision!r}, expected an integer from 0 to {MAX_INTEGER}")
    return if_mod_revision


def checked_fence(lock: FenceLike | None) -> CheckedFence:
    """Check the lock that a write depends on."""
    if lock is None or lock is False:
        return None
    if not hasattr(lock, "fence"):
        raise TypeError(f"lock: found {lock!r}, expected a lock, a leadership, a Fence, or False for none")
    fence = lock.fence
    return name_bytes(fence.name, "lock"), positive("token", fence.token)


def checked_keys(keys: Iterable[str | bytes]) -> Iterator[bytes]:
    """Check the keys of a bulk read. The user's iterable is not touched before the result is."""
    if isinstance(keys, str | bytes):
        raise TypeError("keys: expected a list of keys, got a single key")
    yield from map(key_bytes, keys)


def checked_pairs(items: KeysAndValues) -> Iterator[Pair]:
    """Check the keys and values of a bulk write, as lazily as :func:`checked_keys`."""
    for key, value in items.items() if isinstance(items, Mapping) else items:
        yield key_bytes(key), value_bytes(value)


def checked_changes(result: object, texts: Mapping[bytes, str | None]) -> dict[bytes, bytes | None]:
    """Check the result of the function of ``update_many``; return the values to write, with ``None`` for a delete.

    :param texts: what the function got.
    """
    if not isinstance(result, Mapping):
        raise TypeError(
            f"function: returned {type(result).__name__}, expected a mapping of the texts to write, or {{}}"
        )
    values: dict[bytes, bytes | None] = {}
    for name, value in result.items():
        if (key := key_bytes(name)) not in texts:
            raise BadRequest(f"function: returned the key {name!r:.80}, which was not read; add it to keys")
        if value is not None:
            values[key] = None if value is DELETE else value_bytes(value)
        elif texts[key] is not None:
            raise TypeError(f"function: returned None for {name!r:.80}, which exists; to delete it, return DELETE")
    return values


def checked_ttl(ttl: float | None) -> float | None:
    """Check an optional time to live."""
    return None if ttl is None else seconds_number("ttl", ttl)


def seconds_number(name: str, seconds: float, *, at_least: float = 0.001) -> float:
    """Check a number of seconds.

    :param at_least: the minimum; servers count in milliseconds.
    :raises BadRequest: it is not a number, or less than ``at_least``.
    """
    is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
    if not is_number or not at_least <= seconds < math.inf:
        remedy = "; pass its total_seconds()" if hasattr(seconds, "total_seconds") else ""
        # The nodes' minimum of a ttl is higher, and their error names it.
        bound = f" from {at_least:g}" if is_number and name != "ttl" else " above 0" * is_number
        raise BadRequest(f"{name}: found {seconds!r}, expected a number of seconds{bound}{remedy}")
    return seconds


def lease_number(lease: LeaseLike) -> int:
    """Return the ID of a lease.

    :raises BadRequest: it is invalid.
    """
    return positive("lease", lease if isinstance(lease, int) else lease.id)


def checked_addend(by: int) -> int:
    """Check the number that an increment adds.

    :raises BadRequest: it is not an integer of 64 bits.
    """
    if isinstance(by, bool) or not isinstance(by, int) or not -MAX_INTEGER - 1 <= by <= MAX_INTEGER:
        raise BadRequest(f"by: found {by!r}, expected an integer of 64 bits")
    return by


def positive(name: str, number: int) -> int:
    """Check a revision, a lease ID, a token or a limit.

    :raises BadRequest: it is not an integer of at least 1.
    """
    if isinstance(number, bool) or not isinstance(number, int) or not 0 < number <= MAX_INTEGER:
        raise BadRequest(f"{name}: found {number!r}, expected an integer from 1")
    return number


def service_instance(
    name: str, instance_id: str | None, address: str, meta: Mapping[str, object] | None
) -> tuple[str, str]:
    """Return the key and the value for the arguments of ``register_service``.

    :raises BadRequest: one of them is invalid.
    """
    instance_id = os.urandom(8).hex() if instance_id is None else instance_id
    for argument, part in (("name", name), ("id", instance_id)):
        if not isinstance(part, str) or not part or "/" in part:
            raise BadRequest(f"{argument}: found {part!r}, expected a text without a slash")
    try:
        host, port = split_address(address)
    except ValueError:
        host, port = "", 0
    if not port or host in ("0.0.0.0", "::"):
        raise BadRequest(f"address: found {address!r}, expected host:port that others can connect to")
    try:
        document = {"address": host, "port": port, "meta": {**(meta or {})}}
        return f"services/{name}/{instance_id}", json.dumps(document, separators=(",", ":"), allow_nan=False)
    except (TypeError, ValueError) as error:
        raise BadRequest(f"meta: expected a mapping that can be written as JSON: {error}") from None
