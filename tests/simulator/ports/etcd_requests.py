"""Commands and queries as calls of etcd's API, over gRPC or its JSON gateway.

Few errors say whether a write was applied. :mod:`tests.simulator.kubernetes` has transactions and watches.
"""

import json
from collections.abc import Callable
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred

from raftkv.errors import Compacted, FutureRevision, OutcomeUnknown, Overloaded
from raftkv.etcd import etcd_errors
from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import METHODS, EtcdMethod
from raftkv.interfaces import Command, Consistency, Record, Result
from raftkv.kvstore import commands
from raftkv.kvstore.commands import OK
from tests.simulator.checkers import Violation
from tests.simulator.ports.node_connections import NodeConnections, NotExpressible, Request
from tests.simulator.store_queries import Count, GetQuery, LeaseOf, PageQuery, Query

_DESCEND: Final = 2
_REFUSED_READS: Final = {
    "etcdserver: mvcc: required revision has been compacted": Compacted.code,
    "etcdserver: mvcc: required revision is a future revision": FutureRevision.code,
}


def write(command: Command, *, gateway: bool = False) -> Request:
    """Return the call for a command, or raise :exc:`NotExpressible`."""
    match command:
        case (commands.PUT, _, key, value):
            return _call("KV/Put", {"key": key, "value": value}, lambda got: (OK, got.header.revision), gateway)
        case (commands.DELETE, _, key):
            return _call("KV/DeleteRange", {"key": key}, lambda got: (OK, got.header.revision, got.deleted), gateway)
        case (commands.KEEPALIVE, _, lease) if not gateway:
            return _call("Lease/LeaseKeepAlive", {"ID": lease}, _renewal, gateway)
    raise NotExpressible


def read(query: Query, consistency: Consistency, max_stale_seconds: float | None, *, gateway: bool = False) -> Request:
    """Return the call for a query, or raise :exc:`NotExpressible`."""
    if consistency == "lease" or max_stale_seconds is not None:
        raise NotExpressible
    if isinstance(query, LeaseOf):
        asked = {"ID": query.lease, "keys": True}
        return _call("Lease/LeaseTimeToLive", asked, lambda got: None if got.TTL < 0 else list(got.keys), gateway)
    if not isinstance(query, GetQuery | Count | PageQuery):
        raise NotExpressible
    fields: dict[str, Any] = {"revision": query.revision, "serializable": consistency == "stale"}
    if isinstance(query, GetQuery):
        return _call("KV/Range", {**fields, "key": query.key}, lambda got: dict(_items(got)).get(query.key), gateway)
    fields |= {"key": query.start or b"\0", "range_end": query.end or b"\0"}
    if isinstance(query, Count):
        return _call("KV/Range", {**fields, "count_only": True}, lambda got: got.count, gateway)
    if query.delimiter:
        raise NotExpressible
    fields |= {"limit": query.limit, "sort_order": _DESCEND * query.reverse}
    return _call("KV/Range", fields, lambda got: (_items(got), [], got.more), gateway)


def _items(response: Any) -> list[tuple[bytes, Record]]:
    return [(kv.key, (kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease)) for kv in response.kvs]


def _renewal(response: Any) -> Result:
    return (OK, response.TTL * 1000) if response.TTL > 0 else (commands.LEASE_NOT_FOUND, response.ID)


def _call(name: str, fields: dict[str, Any], result_of: Callable[[Any], Any], gateway: bool) -> Request:
    async def request(node: NodeConnections) -> Any:
        try:
            return result_of(
                await (_by_gateway if gateway else _by_grpc)(node, METHODS[f"/etcdserverpb.{name}"], fields)
            )
        except EtcdError as error:
            if error.message == "etcdserver: too many requests":
                raise Overloaded(error.message) from None
            if error.code in (etcd_errors.UNAVAILABLE, etcd_errors.RESOURCE_EXHAUSTED):
                raise OutcomeUnknown(error.message) from None
            if error.message in _REFUSED_READS:
                return _REFUSED_READS[error.message]
            raise Violation("wrong answer", f"{name} {fields} fails with {error.code}, {error.message}") from None

    return request


async def _by_gateway(node: NodeConnections, method: EtcdMethod, fields: dict[str, Any]) -> Any:
    body = json.dumps(msgspec.to_builtins(method.request.to_json(fields))).encode()
    status, document = await node.http().request(f"POST {method.gateway_paths[0]}", (), body)
    if status != 200:
        raise EtcdError(document["code"], document["message"])
    return method.response.from_json(document)


async def _by_grpc(node: NodeConnections, method: EtcdMethod, fields: dict[str, Any]) -> Any:
    """Return the first response; a stream is cancelled after it."""
    first: Deferred[Any] = Deferred()
    call = node.grpc().open(method, first.callback, lambda error: None if first.called else first.errback(error))
    call.send(**fields)
    response = await first
    if method.streams_requests:
        call.cancel()
    return response
