"""Commands and queries as requests of the HTTP API. The node must turn a write into exactly the same command again."""

import json
from base64 import b64decode
from typing import Any, Final
from urllib.parse import quote, urlencode

from raftkv.client.operations.operation import value_fields
from raftkv.config import Limits
from raftkv.errors import BadRequest, OutcomeUnknown, RaftKVError
from raftkv.interfaces import Command, Consistency, Record, Result
from raftkv.kvstore import commands
from raftkv.kvstore.command_checks import CommandChecker
from raftkv.kvstore.command_table import leases_of
from raftkv.kvstore.commands import ABSENT, ANY, EXISTS, OK
from raftkv.protocols.rpc_port.rpc_errors import decode_error
from tests.simulator.checkers import Violation
from tests.simulator.ports.node_connections import NodeConnections, NotExpressible, Request
from tests.simulator.ports.port_reads import Page, range_arguments, read_in_two_pages
from tests.simulator.store_queries import Count, GetQuery, LeaseOf, LockOf, PageQuery, Query

_FAULT_STATUSES: Final = (429, 503, 504, 507)
_CHECKER: Final = CommandChecker(Limits())
#: By the code of an error that is a result in the log: its status, and the field with its number.
_RESULTS: Final = {
    "precondition_failed": (commands.PRECONDITION_FAILED, "mod_revision"),
    "compacted": (commands.COMPACTED, "compact_revision"),
    "future_revision": (commands.FUTURE_REVISION, "revision"),
    "lock_held": (commands.LOCK_HELD, "holder"),
    "lock_not_held": (commands.LOCK_NOT_HELD, "token"),
    "answer_not_kept": (commands.ANSWER_NOT_KEPT, "revision"),
}
#: The results that only the message of their error tells apart.
_RESULTS_BY_MESSAGE: Final = {
    str(commands.error_of_result((), (status,))): (status,) for status in (commands.NOT_A_NUMBER, commands.OUT_OF_RANGE)
}
_TARGETS: Final = {number: name for name, number in commands.TARGETS.items()}
_OPERATORS: Final = {number: name for name, number in commands.OPERATORS.items()}
_FLAGS: Final = {"reverse": commands.REVERSE, "keys_only": commands.KEYS_ONLY, "count_only": commands.COUNT_ONLY}


def target(path: str, **parameters: object) -> str:
    """Return a path with the parameters that are not empty or 0."""
    query = {name: "true" if value is True else value for name, value in parameters.items() if value}
    return f"{path}?{urlencode(query, quote_via=quote)}" if query else path


def error_of(status: int, document: Any, route: str, *expected: str) -> RaftKVError:
    """Return the error of a response.

    :raises Violation: no fault explains it, and its code is not among the expected ones.
    """
    error = document["error"]
    if status not in _FAULT_STATUSES and error["code"] not in expected:
        raise Violation("wrong answer", f"{status} {document} for {route}")
    return decode_error(error["code"], error["message"], error["outcome"], document)


def bytes_of(document: Any, name: str) -> bytes:
    """Return a key or a value, which may be binary; empty if it is missing."""
    return b64decode(document[f"{name}_base64"]) if f"{name}_base64" in document else document.get(name, "").encode()


def record_of(document: Any) -> Record:
    """Return a record without its key."""
    revisions = document["create_revision"], document["mod_revision"]
    return bytes_of(document, "value"), *revisions, document["version"], document.get("lease", 0)


def _items_of(document: Any) -> list[tuple[bytes, Record]]:
    return [(bytes_of(each, "key"), record_of(each)) for each in document.get("kvs", ())]


def _keys_of(document: Any, name: str) -> list[bytes]:
    return [*map(b64decode, document.get(f"{name}_base64", ()))] or [*map(str.encode, document.get(name, ()))]


# -- reads -------------------------------------------------------------------------------------------------------------


def read(query: Query, consistency: Consistency, max_stale_seconds: float | None, *, short: bool = False) -> Request:
    """Return the request for a query, or raise :exc:`NotExpressible`.

    :param short: whether to read a key with ``/get``.
    """
    if not isinstance(query, GetQuery | PageQuery | Count | LeaseOf | LockOf):
        raise NotExpressible
    of_range = range_arguments(query) if isinstance(query, PageQuery | Count) else {}
    reading = {
        "consistency": consistency != "linearizable" and consistency,
        "max_stale": max_stale_seconds is not None and str(max_stale_seconds),
    }

    async def request(node: NodeConnections) -> Any:
        async def get(path: str, *headers: str, **parameters: object) -> Any:
            route = f"GET {target(path, **parameters, **reading)}"
            status, document = await node.http().request(route, headers)
            if status == 200:
                return document
            if document["error"]["code"] in ("key_not_found", "lease_not_found"):
                return None
            raise error_of(status, document, route, "compacted", "future_revision")

        async def page(arguments: dict[str, Any]) -> Page:
            if arguments["limit"] == 1 and "delimiter" not in of_range and "continue" not in arguments:
                found = await get("/v1/kv", "X-Raft-Page-Bytes: 1", **of_range)  # has the effect of that limit
            else:
                found = await get("/v1/kv", **of_range, **arguments)
            return _items_of(found), _keys_of(found, "folders"), found["continue"]

        match query:
            case GetQuery(key=key):
                path = "/get" if short else f"/v1/kv/{quote(key)}"
                found = await get(path, key=short and key, revision=query.revision)
                return found and record_of(found)
            case PageQuery():
                return await read_in_two_pages(query, page)
            case Count():
                return (await get("/v1/kv", **of_range))["count"]
            case LeaseOf():
                found = await get(f"/v1/leases/{query.lease}")
                return found and _keys_of(found, "keys")
            case LockOf():
                found = await get(f"/v1/locks/{quote(query.name)}")
                return found["token"] and (found["token"], found["lease"], found["waiting"])

    return request


# -- writes ------------------------------------------------------------------------------------------------------------


def write(command: Command, *, short: bool = False) -> Request:
    """Return the request for a command, or raise :exc:`NotExpressible`.

    The request for a lock waits for it, and its result has no ticket.

    :param short: whether to use ``/set`` and ``/delete`` if possible.
    """
    headers: list[str] = []
    route, body = _route(command, headers, short)
    inner = commands.innermost(command)
    try:
        _CHECKER.check(commands.without_label(inner))
    except BadRequest:  # such as a lease that is too short
        raise NotExpressible from None

    async def request(node: NodeConnections) -> Result:
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        status, document = await node.http().request(route, headers, data)
        if status == 200:
            return (OK, *_result(inner, document))
        code, message = document["error"]["code"], document["error"]["message"]
        if code in _RESULTS:
            refusal, field = _RESULTS[code]
            return (refusal, document[field])
        if code == "lease_not_found":
            return (commands.LEASE_NOT_FOUND, int("".join(filter(str.isdigit, message))))
        if message in _RESULTS_BY_MESSAGE:
            return _RESULTS_BY_MESSAGE[message]
        raise error_of(status, document, f"{route} {body!r}", *_foreign(command))

    return request


def _foreign(command: Command) -> tuple[str, ...]:
    """Return the codes with which a command may be refused because it names the lease of a user."""
    return ("unauthenticated", "forbidden") if leases_of(command) else ()


def _route(command: Command, headers: list[str], short: bool) -> tuple[str, bytes | dict[str, Any]]:
    """Return the method with the target, and the body; add to the headers."""
    match command:
        case (commands.SESSION, client, sequence, _, inner):
            headers += (f"X-Client-Id: {client.decode()}", f"X-Request-Seq: {sequence}")
            return _route(inner, headers, short)
        case (commands.FENCED, _, name, token, inner):
            headers.append(f"X-Lock: {quote(name)}={token}")
            return _route(inner, headers, short)
        case (commands.PUT, _, key, value) if short:
            return "POST /set", value_fields(key, "key") | value_fields(value)
        case (commands.PUT, _, key, bytes(value), *options):
            expect, lease, ttl_ms = options + [ANY, 0, 0][len(options) :]
            if lease != commands.KEEP_LEASE:
                headers += _condition(expect)
                return target(f"PUT /v1/kv/{quote(key)}", lease=lease, **_ttl(ttl_ms)), value
        case (commands.DELETE, _, key) if short:
            return target("DELETE /delete", key=key), b""
        case (commands.DELETE, _, key, *options):
            headers += _condition(*options)
            return f"DELETE /v1/kv/{quote(key)}", b""
        case (commands.DELETE_RANGE, _, start, end):
            return target("DELETE /v1/kv", start=start, end=end), b""
        case (commands.INCREMENT, _, key, by, *options):
            return "POST /v1/increment", {**value_fields(key, "key"), "by": by, **_ttl(*options)}
        case (commands.TXN, _, compares, success, failure):
            return "POST /v1/txn", _transaction(compares, success, failure)
        case (commands.COMPACT, _, revision):
            return "POST /v1/compact", {"revision": revision}
        case (commands.GRANT, _, ttl_ms):
            return "POST /v1/leases", _ttl(ttl_ms)
        case (commands.KEEPALIVE, _, lease):
            return f"POST /v1/leases/{lease}/keepalive", b""
        case (commands.REVOKE, _, lease):
            return f"DELETE /v1/leases/{lease}", b""
        case (commands.LOCK, *_, None, b"", label, _):
            headers.append(f"X-Label: {quote(label)}")
            return _route(commands.without_label(command), headers, short)
        case (commands.LOCK, _, name, lease, ttl_ms, wait_ms):
            return f"POST /v1/locks/{quote(name)}", {"wait": wait_ms / 1000, **(_ttl(ttl_ms) or {"lease": lease})}
        case (commands.UNLOCK, _, name, token, 0):
            return target(f"DELETE /v1/locks/{quote(name)}", token=token, force=not token), b""
    raise NotExpressible


def _condition(expect: int = ANY) -> list[str]:
    return {ANY: [], ABSENT: ["If-None-Match: *"], EXISTS: ["If-Match: *"]}.get(expect, [f'If-Match: "{expect}"'])


def _ttl(ttl_ms: int = 0) -> dict[str, float]:
    return {"ttl": ttl_ms / 1000} if ttl_ms else {}


def _result(command: Command, document: Any) -> Result:
    """Return the result of a successful command, without its status."""
    match command:
        case (commands.PUT, *_):
            return tuple(document[name] for name in ("revision", "lease") if name in document)
        case (commands.INCREMENT, _, _, _, *ttl):
            return document["revision"], document["value"], *(document.get("lease", 0) for _ in ttl)
        case (commands.TXN, *_):
            return document["revision"], *_step_result(command, document)
        case (commands.COMPACT, *_):
            return (document["compact_revision"],)
        case (commands.GRANT, *_):
            return (document["lease"],)
        case (commands.KEEPALIVE, *_):
            return (round(document["ttl"] * 1000),)
        case (commands.LOCK, *_):
            return document["token"], document["lease"]
        case (commands.UNLOCK, *_):
            return document["revision"], document["released"]
    return document["revision"], document["deleted"]


# -- transactions ------------------------------------------------------------------------------------------------------


def _transaction(compares: Any, success: Any, failure: Any) -> dict[str, Any]:
    return {
        "compare": [_compare(*each) for each in compares],
        "success": [*map(_step, success)],
        "failure": [*map(_step, failure)],
    }


def _compare(field: int, operator: int, key: bytes, end: bytes | None, operand: object) -> dict[str, Any]:
    value = value_fields(operand) if isinstance(operand, bytes) else {"value": operand}
    return {"target": _TARGETS[field], "op": _OPERATORS[operator], **_keys(key, end), **value}


def _keys(key: bytes, end: bytes | None = None) -> dict[str, str]:
    return value_fields(key, "key" if end is None else "start") | (value_fields(end, "end") if end else {})


def _step(step: Command) -> dict[str, Any]:
    match step:
        case (commands.PUT, _, key, value):
            return {"op": "put", **_keys(key), **value_fields(value)}
        case (commands.PUT, _, key, value, commands.ANY, lease) if lease > 0:
            return {"op": "put", **_keys(key), **value_fields(value), "lease": lease}
        case (commands.GET, _, key, *past):
            return {"op": "get", **_keys(key), **_revision(*past)}
        case (commands.DELETE, _, key):
            return {"op": "delete", **_keys(key)}
        case (commands.DELETE_RANGE, _, start, end):
            return {"op": "delete", **_keys(start, end)}
        case (commands.INCREMENT, _, key, by):
            return {"op": "increment", **_keys(key), "by": by}
        case (commands.RANGE, _, start, end, limit, flags, *past) if not flags & commands.COMPLETE:
            options = {name: bool(flags & flag) for name, flag in _FLAGS.items()}
            return {"op": "range", **_keys(start, end), "limit": limit, **options, **_revision(*past)}
        case (commands.TXN, _, compares, success, failure):
            return {"op": "txn", **_transaction(compares, success, failure)}
    raise NotExpressible


def _revision(revision: int = 0) -> dict[str, int]:
    return {"revision": revision} if revision else {}


def _step_result(step: Command, document: Any) -> Result:
    """Return the result of an operation, without its code."""
    match step:
        case (commands.PUT, *_):
            return ()
        case (commands.GET, *_):
            return (document and record_of(document),)
        case (commands.INCREMENT, *_):
            return (document["value"],)
        case (commands.RANGE, *_):
            if document.get("continue"):
                raise OutcomeUnknown("the result has the next key of a range, but the response only a token")
            return tuple(_items_of(document)), document["count"], None
        case (commands.TXN, _, _, success, failure):
            pairs = zip(success if document["succeeded"] else failure, document["results"], strict=True)
            return document["succeeded"], tuple((each[0], *_step_result(each, found)) for each, found in pairs)
    return (document["deleted"],)
