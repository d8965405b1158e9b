"""Checks the arguments of calls and the parts of transactions, for the HTTP clients and the native client.

:func:`encode_transaction` writes a transaction with a :class:`TransactionEncoder`: as JSON, or as a command.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any, Final, Protocol, TypeVar

from raftkv.client.model import LeaseLike
from raftkv.client.requests import (
    Compare,
    Delete,
    DeleteRange,
    Get,
    Increment,
    Put,
    Range,
    Transaction,
    TransactionOperation,
)
from raftkv.client.results import key_bytes, text_bytes, value_bytes
from raftkv.discovery.source_model import split_address
from raftkv.errors import BadRequest

T = TypeVar("T")

MAX_INTEGER: Final = 2**63 - 1  #: the maximum of revisions, lease IDs and tokens

Edges = Mapping[str, bytes]  #: the given ones of ``prefix``, ``start`` and ``end``


class TransactionEncoder(Protocol[T]):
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
        """Check ``ttl``, and encode an increment."""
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


def encode_transaction(whole: Transaction, encoder: TransactionEncoder[T]) -> T:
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


def _compare(compare: Compare, encoder: TransactionEncoder[T]) -> T:
    if not isinstance(compare, Compare):
        raise TypeError(f"compare: expected a Compare, not {type(compare).__name__}")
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
        raise BadRequest(f"compare: found {value!r}, expected str, bytes or None")
    return None if value is None else value_bytes(value)


def _operation(operation: TransactionOperation, encoder: TransactionEncoder[T]) -> T:
    if isinstance(operation, Put):
        lease = None if operation.lease is None else lease_number(operation.lease)
        return encoder.put(key_bytes(operation.key), value_bytes(operation.value), lease)
    if isinstance(operation, Get):
        return encoder.get(key_bytes(operation.key), _revision(operation.revision))
    if isinstance(operation, Delete):
        return encoder.delete(key_bytes(operation.key))
    if isinstance(operation, Increment):
        return encoder.increment(key_bytes(operation.key), checked_addend(operation.by), operation.ttl)
    if isinstance(operation, DeleteRange):
        edges = range_edges(operation.prefix, operation.start, operation.end)
        if not edges:
            raise BadRequest("delete: give prefix, start or end; prefix='' is every key")
        return encoder.delete_range(edges)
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

    :raises BadRequest: ``prefix`` was combined with another one, or one is not UTF-8.
    """
    if prefix is not None and (start is not None or end is not None):
        raise BadRequest("prefix: give either prefix, or start and end")
    given: dict[str, Any] = {"prefix": prefix, "start": start, "end": end}
    return {name: text_bytes(found, name) for name, found in given.items() if found is not None}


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
