"""A table of the requests whose size or result users control, for ``test_sized_requests``."""

import json
from base64 import b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any

import grpc

from raftkv.config import Limits
from raftkv.etcd.etcd_messages import METHODS
from raftkv.kvstore.account_commands import MAX_LIST_LENGTH
from raftkv.kvstore.command_checks import MAX_DEPTH, MAX_RANGE_RECORDS
from raftkv.kvstore.commands import MAX_LABEL_BYTES, MAX_READ_BYTES, RECORD_BYTES
from tests.functional.processes import Node

PREFIX = "t/"  #: of all keys of the table
SECONDS = 120

_LONG_KEY_BYTES = 480  # so that the most records are quick to store
_KV = "/etcdserverpb.KV/"
_ALL = {"key": b"t/", "range_end": b"t0"}
_PUT = {"request_put": {"key": b"t.written", "value": b""}}
_VARYING = {"header", "revision", "create_revision", "mod_revision", "version", "lease", "token", "continue"}

Outcome = tuple[bool, Any]  #: whether it is a success, and the response without numbers that depend on the order


@dataclass(frozen=True)
class Case:
    """A request of a given size.

    :ivar limit: the largest size that succeeds.
    :ivar stored: returns the keys and values that it needs.
    :ivar is_bounded: false if larger ones succeed too.
    """

    name: str
    limit: int
    send: Callable[[Node, int], Outcome]
    stored: Callable[[int], dict[str, str]] = lambda size: {}
    is_bounded: bool = True


def _steady(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _steady(each) for name, each in value.items() if name not in _VARYING}
    if isinstance(value, list):
        return [_steady(each) for each in value]
    return hash(value) if isinstance(value, str) and len(value) > 1000 else value


def http(method: str, path: str, body: Callable[[int], Any]) -> Callable[[Node, int], Outcome]:
    """Return a function that sends a request over HTTP."""

    def send(node: Node, size: int) -> Outcome:
        response = node.request(method, path, body(size), limit=SECONDS)
        return response.status == 200, (response.status, _steady(response.json))

    return send


def gateway(method: str, request: Callable[[int], Any]) -> Callable[[Node, int], Outcome]:
    """Do the same for etcd's JSON gateway."""

    def body(size: int) -> bytes:
        return json.dumps(request(size), default=lambda data: b64encode(data).decode()).encode()

    return http("POST", METHODS[_KV + method].gateway_paths[0], body)


def over_grpc(method: str, request: Callable[[int], Any]) -> Callable[[Node, int], Outcome]:
    """Do the same for gRPC with TLS."""

    def fields(message: Any) -> Any:
        if hasattr(message, "ListFields"):
            return {field.name: fields(value) for field, value in message.ListFields() if field.name not in _VARYING}
        if isinstance(message, bytes | int | str):
            return hash(message)
        return [fields(each) for each in message]

    def send(node: Node, size: int) -> Outcome:
        credentials = grpc.ssl_channel_credentials((node.folder / "certs/ca.crt").read_bytes())
        options = [("grpc.enable_http_proxy", 0), ("grpc.max_receive_message_length", -1)]
        described = METHODS[_KV + method]
        with grpc.secure_channel(f"127.0.0.1:{node.http_port}", credentials, options) as channel:
            call = channel.unary_unary(described.path, described.request.encode, described.response.decode)
            try:
                return True, fields(call(request(size), timeout=SECONDS))
            except grpc.RpcError as error:
                return False, (error.code(), error.details())

    return send


def at_once(send: Callable[[Node, int], Outcome]) -> Callable[[Node, int], Outcome]:
    """Return a function that sends a request many times at once."""

    def send_all(node: Node, count: int) -> Outcome:
        with ThreadPoolExecutor(count) as threads:
            outcomes = list(threads.map(lambda _: send(node, 0), range(count)))
        return all(is_success for is_success, _ in outcomes), outcomes

    return send_all


def _keys(count: int) -> dict[str, str]:
    return {f"t/{number:06}": "" for number in range(count)}


def _long_keys(count: int) -> dict[str, str]:
    return {key.ljust(_LONG_KEY_BYTES, "k"): "" for key in _keys(count)}


def _values(size_bytes: int, overhead: int = 0) -> dict[str, str]:
    """Return four records of this size in total."""
    sizes = [size_bytes // 4] * 3 + [size_bytes - size_bytes // 4 * 3]
    return {key: "v" * (size - len(key) - overhead) for key, size in zip(_keys(4), sizes, strict=True)}


def _nested(depth: int, wrap: Callable[[Any], Any]) -> Any:
    return {"success": [wrap(_nested(depth - 1, wrap)) if depth > 1 else wrap(None)]}


def cases(limits: Limits, operations: int, strict: int) -> list[Case]:
    """Return the table.

    :param operations: the limit of a transaction.
    :param strict: that of its ranges, and in etcd's API.
    """

    def txn(build: Callable[[int], Any]) -> Callable[[Node, int], Outcome]:
        return http("POST", "/v1/txn", build)

    def puts(records: dict[str, str]) -> list[Any]:
        return [{"op": "put", "key": key, "value": value} for key, value in records.items()]

    def etcd_puts(records: dict[str, str], **options: Any) -> Any:
        listed = [{"key": key.encode(), "value": value.encode(), **options} for key, value in records.items()]
        return {"success": [{"request_put": each} for each in listed]}

    def compares(count: int, **span: str) -> Any:
        return {"compare": [{"target": "version", "op": "=", "value": 0, **span}] * count, "success": written}

    def reading(reads: list[Any]) -> Any:
        return {"success": reads, "failure": written}

    written = puts({"t.written": ""})
    most_records = MAX_READ_BYTES // (RECORD_BYTES + _LONG_KEY_BYTES)
    one_range = {"op": "range", "prefix": PREFIX, "limit": 1}
    table = [
        Case("key", limits.max_key_bytes, http("POST", "/set", lambda n: {"key": PREFIX.ljust(n, "k"), "value": ""})),
        Case("value", limits.max_value_bytes, http("PUT", "/v1/kv/t/k", lambda n: b"v" * n)),
        Case("operations", operations, txn(lambda n: {"success": puts(_keys(n))})),
        Case("comparisons", operations, txn(lambda n: compares(n, key="t/k"))),
        Case("compared ranges", strict, txn(lambda n: compares(n, prefix=PREFIX))),
        Case("ranges", strict, txn(lambda n: {"success": [one_range] * (n - 1) + [{"op": "delete", "prefix": "u"}]})),
        Case(
            "depth", MAX_DEPTH, txn(lambda n: _nested(n, lambda inner: {"op": "txn", **inner} if inner else written[0]))
        ),
        Case("written bytes", limits.max_transaction_bytes, txn(lambda n: {"success": puts(_values(n))})),
        Case(
            "records of a range",
            MAX_RANGE_RECORDS,
            txn(lambda n: reading([{**one_range, "limit": n}])),
            lambda n: _keys(n + 1),
        ),
        Case(
            "read bytes",
            MAX_READ_BYTES,
            txn(lambda n: reading([{"op": "get", "key": key} for key in _keys(4)])),
            _values,
        ),
        Case("keys of a get", MAX_RANGE_RECORDS, http("POST", "/v1/get", lambda n: {"keys": [*_keys(n)]}), _keys),
        Case("deleted keys", 5000, http("DELETE", "/v1/kv?prefix=t/", lambda n: None), _keys, is_bounded=False),
        Case("label", MAX_LABEL_BYTES, _released("locks", lambda n: {"label": "l" * n})),
        Case("value of a candidate", limits.max_value_bytes, _released("elections", lambda n: {"value": "v" * n})),
        Case("grants of a role", MAX_LIST_LENGTH, _set_role),
    ]
    of_etcd = [
        (Case("key", limits.max_key_bytes, lambda n: {"key": b"t/".ljust(n, b"k")}), "Put"),
        (Case("value", limits.max_value_bytes, lambda n: {"key": b"t/k", "value": b"v" * n}), "Put"),
        (
            Case(
                "previous value",
                limits.max_value_bytes - len("t/k"),
                lambda n: {"key": b"t/k", "prev_kv": True},
                lambda n: {"t/k": "v" * n},
                is_bounded=limits.max_value_bytes == MAX_READ_BYTES,
            ),
            "Put",
        ),
        (Case("operations", strict, lambda n: etcd_puts(_keys(n), prev_kv=True), _keys), "Txn"),
        (Case("comparisons", strict, lambda n: {"compare": [{"key": b"t/k"}] * n, "success": [_PUT]}), "Txn"),
        (
            Case("depth", MAX_DEPTH, lambda n: _nested(n, lambda inner: {"request_txn": inner} if inner else _PUT)),
            "Txn",
        ),
        (Case("written bytes", limits.max_transaction_bytes, lambda n: etcd_puts(_values(n))), "Txn"),
        (Case("read records", most_records, lambda n: {"success": [{"request_range": _ALL}, _PUT]}, _long_keys), "Txn"),
        (Case("deleted records", most_records, lambda n: {**_ALL, "prev_kv": True}, _long_keys), "DeleteRange"),
        (
            Case(
                "deleted bytes", MAX_READ_BYTES, lambda n: {**_ALL, "prev_kv": True}, lambda n: _values(n, RECORD_BYTES)
            ),
            "DeleteRange",
        ),
        (Case("range", 5000, lambda n: _ALL, _keys, is_bounded=False), "Range"),
    ]
    for port in (gateway, over_grpc):
        table += [
            replace(case, name=f"{port.__name__}: {case.name}", send=port(call, case.send)) for case, call in of_etcd
        ]
    large = over_grpc("Txn", lambda n: {"success": [{"request_range": _ALL}, _PUT]})
    return [*table, Case("large results at once", 100, at_once(large), lambda n: _values(4_000_000), is_bounded=False)]


def _released(kind: str, body: Callable[[int], Any]) -> Callable[[Node, int], Outcome]:
    """Return a function that takes a lock or wins an election, and gives it up."""

    def send(node: Node, size: int) -> Outcome:
        response = node.request("POST", f"/v1/{kind}/held", {"ttl": SECONDS, **body(size)}, limit=SECONDS)
        if response.status == 200:
            node.request("DELETE", f"/v1/{kind}/held?token={response.json['token']}", limit=SECONDS)
        return response.status == 200, (response.status, _steady(response.json))

    return send


def _set_role(node: Node, size: int) -> Outcome:
    grants = [{"rights": ["read"], "key": key} for key in _keys(size)]
    response = node.control("PUT", "/v1/auth/roles/r", {"grants": grants})
    return response.status == 200, (response.status, _steady(response.json))
