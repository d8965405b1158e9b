"""The operations for transactions and for several keys: their JSON, and the results of their parts."""

from collections.abc import Sequence
from typing import Any, Final

from msgspec import Raw

from raftkv.client.model import Counter, DeletedRange, OperationResult, Page, TransactionResult
from raftkv.client.operations.answers import Answer
from raftkv.client.operations.json_codec import encode_json
from raftkv.client.operations.key_operations import increment_fields
from raftkv.client.operations.operation import (
    JSON_HEADERS,
    Operation,
    edge_fields,
    fence_headers,
    query_string,
    read_query,
    read_staleness,
    value_fields,
)
from raftkv.client.operations.wire_types import WirePage, WireRecord, WireRecords, WireTransaction, decode, decode_field
from raftkv.client.requests import Delete, DeleteRange, Get, Increment, Put, Range, Transaction, TransactionOperation
from raftkv.client.results import Deleted, Record, UnexpectedAnswer, Written
from raftkv.client.validation import CheckedFence, Edges, Pair, Reading, encode_transaction
from raftkv.common.key_text import base64_text

_NULL: Final = Raw(b"null")


def transaction(whole: Transaction, fence: CheckedFence) -> Operation[TransactionResult]:
    """Run a transaction.

    :raises BadRequest: a part of it is invalid.
    """
    document: dict[str, Any] = encode_transaction(whole, _JSONEncoder())
    return Operation(
        method="POST",
        target="/v1/txn",
        headers={**JSON_HEADERS, **fence_headers(fence)},
        body=encode_json(document),
        read=lambda answer: _read_transaction(answer.body, whole),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        fence=fence,
    )


def put_together(pairs: Sequence[Pair], fence: CheckedFence, lease: int | None = None) -> Operation[list[Written]]:
    """Set different keys in one transaction."""
    tenure = {} if lease is None else {"lease": lease}
    try:
        puts = [{"op": "put", "key": key.decode(), "value": value.decode(), **tenure} for key, value in pairs]
    except UnicodeDecodeError:
        puts = [_JSONEncoder().put(key, value, lease) for key, value in pairs]
    return Operation(
        method="POST",
        target="/v1/txn",
        headers={**JSON_HEADERS, **fence_headers(fence)},
        body=encode_json({"success": puts}),
        read=lambda answer: [Written(revision=decode_field("revision", int, answer.body))] * len(pairs),
        is_write=True,
        sessioned=True,
        prefer_leader=True,
        lease=lease or 0,
        fence=fence,
    )


def get_many(keys: Sequence[bytes], reading: Reading) -> Operation[list[Record | None]]:
    """Read keys."""

    def read(answer: Answer) -> list[Record | None]:
        found, staleness = decode(WireRecords, answer.body).kvs, read_staleness(answer)
        if len(found) != len(keys):
            raise UnexpectedAnswer(answer.status, f"kvs: found {len(found)} elements, expected {len(keys)}")
        return [None if each is None else each.to_record(staleness) for each in found]

    try:
        document = {"keys": [key.decode("utf-8") for key in keys]}
    except UnicodeDecodeError:
        document = {"keys_base64": list(map(base64_text, keys))}
    return Operation(
        method="POST",
        target="/v1/get" + query_string(read_query(reading)),
        headers=JSON_HEADERS,
        body=encode_json(document),
        read=read,
        prefer_leader=reading.consistency != "stale",
    )


# -- documents ---------------------------------------------------------------------------------------------------------


class _JSONEncoder:
    """Encodes a transaction as the JSON of ``POST /v1/txn``."""

    def compare(self, where: bytes | Edges, target: str, op: str, operand: bytes | int | None) -> dict[str, Any]:
        place = value_fields(where, "key") if isinstance(where, bytes) else edge_fields(where)
        value = value_fields(operand) if isinstance(operand, bytes) else {"value": operand}
        return {**place, "target": target, "op": op, **value}

    def put(self, key: bytes, value: bytes, lease: int | None) -> dict[str, Any]:
        tenure = {} if lease is None else {"lease": lease}
        return {"op": "put", **value_fields(key, "key"), **value_fields(value), **tenure}

    def get(self, key: bytes, revision: int | None) -> dict[str, Any]:
        return {"op": "get", **value_fields(key, "key"), **_revision(revision)}

    def delete(self, key: bytes) -> dict[str, Any]:
        return {"op": "delete", **value_fields(key, "key")}

    def increment(self, key: bytes, by: int, ttl: float | None) -> dict[str, Any]:
        return {"op": "increment", **increment_fields(key, by, ttl)}

    def delete_range(self, edges: Edges) -> dict[str, Any]:
        return {"op": "delete", **edge_fields(edges)}

    def range(self, edges: Edges, operation: Range) -> dict[str, Any]:
        limit = {} if operation.limit is None else {"limit": operation.limit}
        flags = {name: True for name in ("reverse", "keys_only", "count_only") if getattr(operation, name)}
        where = edge_fields(edges) or {"prefix": ""}
        return {"op": "range", **where, **limit, **flags, **_revision(operation.revision)}

    def nested(self, whole: dict[str, Any]) -> dict[str, Any]:
        return {"op": "txn", **whole}

    def transaction(
        self, compare: list[dict[str, Any]], success: list[dict[str, Any]], failure: list[dict[str, Any]]
    ) -> dict[str, Any]:
        return {"compare": compare, "success": success, "failure": failure}


def _revision(revision: int | None) -> dict[str, int]:
    return {} if revision is None else {"revision": revision}


# -- results -----------------------------------------------------------------------------------------------------------


def _read_transaction(source: bytes | Raw, whole: Transaction) -> TransactionResult:
    found = decode(WireTransaction, source)
    ran = whole.success if found.succeeded else whole.failure
    if len(found.results) != len(ran):
        raise UnexpectedAnswer(200, f"results: found {len(found.results)} elements, expected {len(ran)}")
    results = tuple(map(_read_result, ran, found.results))
    return TransactionResult(succeeded=found.succeeded, revision=found.revision, results=results)


def _read_result(operation: TransactionOperation, result: Raw) -> OperationResult:
    if isinstance(operation, Get):
        return None if result == _NULL else decode(WireRecord, result).to_record()
    if isinstance(operation, Put):
        return decode(Written, result)
    if isinstance(operation, Delete):
        return decode(Deleted, result)
    if isinstance(operation, Increment):
        return decode(Counter, result)
    if isinstance(operation, DeleteRange):
        return decode(DeletedRange, result)
    if isinstance(operation, Transaction):
        return _read_transaction(result, operation)
    if operation.count_only:
        count, revision = (decode_field(name, int, result) for name in ("count", "revision"))
        return Page(records=(), count=count, revision=revision)
    return decode(WirePage, result).to_page(with_values=not operation.keys_only)
