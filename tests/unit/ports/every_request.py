"""A request for each row in the tables of HTTP routes, etcd's methods and RPC calls, as the bytes of a connection.

The values come from the names of parameters and fields. A new row is sent without an entry here; add one if
it would only be refused.
"""

import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from raftkv.etcd.etcd_messages import METHODS, SMALL_REQUEST_BYTES, EtcdMethod
from raftkv.kvstore import commands
from raftkv.protocols.framing import pack_lines
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port.rpc_messages import CALL, GET, PING, WRITE
from raftkv.web.http2.header_compression import encode_fields
from raftkv.web.http2.http2_frames import DATA, END_HEADERS, END_STREAM, FRAME_BYTES, HEADERS, PREFACE, SETTINGS, frame
from tests.support.served_cluster import PASSWORD, ServedNode, bearer, cheap_hash
from tests.unit.web.api_test_case import request
from tests.unit.web.grpc_test_case import request_headers

LEASE, OTHER_LEASE = 7, 8
_PARAMETERS = {
    "key": "k",
    "prefix": "",
    "token": "1",
    "poll": "5",
    "from_revision": "1",
    "progress": "1",
    "ttl": "60",
    "consistency": "stale",
    "revision": "1",
    "fresh": "true",
    "count_only": "true",
    "delimiter": "/",
}
_DOCUMENTS: dict[str, list[dict[str, Any]]] = {
    "SetKey": [{"key": "k", "value": "v"}],
    "Increment": [{"key": "counter"}],
    "GetKeys": [{"keys": ["k"]}],
    "GrantLease": [{"ttl": 5}],
    "Compact": [{"revision": 1}],
    "AcquireLock": [{"ttl": 5}, {"ttl": 5, "wait": 8}],
    "Campaign": [{"ttl": 5, "value": "v"}, {"ttl": 5, "value": "v", "wait": 8}],
    "Proclaim": [{"value": "v"}],
    "Login": [{"user": "root", "password": PASSWORD}],
    "CheckRight": [{"user": "root", "right": "monitor"}],
    "CloseCluster": [{"plaintext": True}],
}
_FIELDS = {
    "key": b"k",
    "value": b"v",
    "ID": LEASE,
    "TTL": 60,
    "lease": LEASE,
    "user": "n",
    "password": PASSWORD,
    "role": "n",
    "create_request": {"key": b"k"},
    "success": [{"request_put": {"key": b"k"}}],
    "perm": {"key": b"k"},
}
_ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
_FURTHER_FIELDS: dict[str, list[dict[str, Any]]] = {
    "RangeRequest": [_ALL_KEYS, {**_ALL_KEYS, "sort_target": 4}, {"revision": 2**40}],
    "PutRequest": [{"lease": 0}, {"value": bytes(SMALL_REQUEST_BYTES)}],
    "WatchRequest": [{"create_request": {**_ALL_KEYS, "start_revision": 1, "progress_notify": True}}],
    "LeaseGrantRequest": [{"ID": 0}],
    "LockRequest": [{"lease": OTHER_LEASE}],
    "CampaignRequest": [{"lease": OTHER_LEASE}],
    "AuthenticateRequest": [{"name": "root", "password": PASSWORD}],
}
_ARGUMENTS = {"record": {"key": b"k"}, "lease": {"lease": LEASE}, "range": {"prefix": b""}}
_DESTRUCTIVE = re.compile("DELETE|Delete|Revoke|Unlock|Disable|logout|auth/open|transfer-leadership")


class Sent(NamedTuple):
    """A request with everything that precedes it on its connection."""

    protocol: str
    name: str
    data: bytes


class EveryRequest:
    """Creates the requests, and the key, leases and accounts that they name.

    :param tables: any node; only its tables are used.
    :param control: sends a request through a control socket, given method, path and body, and returns its JSON.
    :ivar token: that the requests carry.
    """

    parameters, documents, further_fields, arguments = _PARAMETERS, _DOCUMENTS, _FURTHER_FIELDS, _ARGUMENTS

    def __init__(self, tables: ServedNode, control: Callable[[str, str, Any], Any]) -> None:
        self._tables, self._control = tables, control
        self.prepare()

    def prepare(self) -> None:
        control = self._control
        control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password_hash": cheap_hash()})
        control("POST", "/v1/auth/close", {"plaintext": True})
        for kind in ("kv/k", "auth/users/n", "auth/roles/n", "namespaces/n"):
            control("PUT", f"/v1/{kind}", {})
        for lease in (LEASE, OTHER_LEASE):
            control("POST", "/v3/lease/grant", {"ID": lease, "TTL": 3600})
        control("PUT", "/v1/auth/users/ops", {"roles": ["admin"]})
        self.token = control("POST", "/v1/auth/tokens", {"user": "ops"})["token"]

    def groups(self) -> Iterator[list[Sent]]:
        """Yield all requests, in groups that can be sent together.

        The first group removes nothing that others need. That is created again before each of the later groups.
        """
        yield [each for each in self.all() if not _DESTRUCTIVE.search(each.name)]
        token = self.token.encode()
        for each in self.all():
            if _DESTRUCTIVE.search(each.name):
                self.prepare()
                yield [each._replace(data=each.data.replace(token, self.token.encode()))]

    def all(self) -> list[Sent]:
        return [*self._of_routes(), *self._of_etcd(), *self._of_rpc()]

    def _http(self, verb: str, target: str, body: Any, name: str = "") -> Sent:
        """Return the request twice, since the second one of a connection can take a shorter path."""
        data = request(verb, target, bearer(self.token), body=None if body is None else json.dumps(body).encode())
        return Sent("http", name or f"{verb} {target}", data * 2)

    def _of_routes(self) -> Iterator[Sent]:
        yield self._http("GET", "/unknown", None)
        yield self._http("PATCH", "/v1/status", None)
        for route in self._tables.api.routes:
            path = route.template.format(key="k", name="n", id=LEASE)
            for verb, method in route.methods.items():
                if method.right == "etcd":
                    continue
                needed = method.required or method.query & ({"all_keys"} if verb == b"DELETE" else {"prefix"})
                for more in ((), *([name] for name in self.parameters if name in method.query - needed)):
                    query = "&".join(f"{name}={self.parameters.get(name, 'true')}" for name in (*needed, *more))
                    target = f"{path}?{query}".rstrip("?")
                    for body in [None] if method.body == "none" else self.documents.get(method.document, [{}]):
                        yield self._http(verb.decode(), target, body)
                    if verb == b"GET" and method.media_types and not more:
                        yield self._http("HEAD", target, None)

    def _of_etcd(self) -> Iterator[Sent]:
        for method in METHODS.values():
            values = {**_FIELDS, "name": "n" if "Auth/" in method.path else b"n"}
            usual = {name: value for name, value in values.items() if hasattr(method.request.create(), name)}
            for more in ({}, *self.further_fields.get(method.request.name, ())):
                yield Sent("grpc", method.path, grpc_call(method, usual | more, self.token))
                document = msgspec.to_builtins(method.request.to_json(usual | more))
                for path in method.gateway_paths[:1]:
                    yield self._http("POST", path, document, method.path)

    def _of_rpc(self) -> Iterator[Sent]:
        calls = [(CALL, 2, name, self.arguments.get(name, {})) for name in (*self._tables.calls, *self._tables.reads)]
        for message in (*calls, (PING, 2), (GET, 2, [b"k"], 0), (WRITE, 2, [commands.put(b"k", b"v")], 0)):
            yield Sent("rpc", repr(message), rpc_messages((CALL, 1, "login", {"token": self.token}), message))


def grpc_call(method: EtcdMethod, fields: dict[str, Any], token: str = "") -> bytes:
    """Return the beginning of a connection with one call, on stream 1."""
    headers = [(name.encode(), value.encode()) for name, value in request_headers(method.path, {"token": token})]
    message = method.request.encode(fields)
    message = len(message).to_bytes(5) + message
    data = PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, END_HEADERS, 1, encode_fields(*headers))
    while message:
        part, message = message[:FRAME_BYTES], message[FRAME_BYTES:]
        data += frame(DATA, 0 if message or method.streams_requests else END_STREAM, 1, part)
    return data


def rpc_messages(*messages: Any) -> bytes:
    """Return the beginning of a connection to the RPC port."""
    return pack_lines([encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT)), *messages])
