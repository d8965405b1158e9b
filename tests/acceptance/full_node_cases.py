"""The requests that a full node must survive: at least one for each operation of its tables of routes and calls."""

import contextlib
import re
from collections.abc import Callable, Iterator
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any

import msgspec
from twisted.internet.task import Clock

import raftkv.web.http_api  # noqa: F401  # declares the routes
from raftkv.etcd.etcd_messages import METHODS, CompareTarget, SortOrder, SortTarget
from raftkv.kvstore import commands
from raftkv.kvstore.page_cache import PageCache
from raftkv.protocols.rpc_port import rpc_messages
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_calls import StoreCalls
from raftkv.protocols.rpc_port.rpc_login import CLIENT_CALLS
from raftkv.web.klein_app import app
from tests.acceptance.port_connections import Connection, HttpConnection, Refused

START, END = commands.prefix_range(b"data/")
WHOLE = {"key": START, "range_end": END}
PREFIX = {"prefix": "data/"}
ACCOUNT = {"user": "operator", "password": "a long password"}
LARGE = b"x" * 1_500_000
KV, LEASE, WATCH = "/etcdserverpb.KV/", "/etcdserverpb.Lease/", "/etcdserverpb.Watch/Watch"
AUTH = "/etcdserverpb.Auth/"

# Refusals, as patterns.
FULL = "space"
TO_PAGE = "with a limit|in pages"
TOO_LARGE = "too.large|more than|exceed"
MISSING = "not.found|no such|does not exist"
UNSUPPORTED = "does not support"


def operations() -> set[str]:
    """Return the names of all that a client can ask of a node, without the aliases of the JSON gateway."""
    aliases = {path for method in METHODS.values() for path in method.gateway_paths[1:]}
    routes = {f"{method.decode()} {template}" for template, method, _ in app.operations() if template not in aliases}
    reads = StoreCalls(cluster_id="", rules=CommandRules(), clock=Clock(), pages=PageCache(int, int)).table()
    numbers = {name: vars(rpc_messages)[name] for name in rpc_messages.__annotations__}
    requests = {name for name, number in numbers.items() if number in range(rpc_messages.WRITE, rpc_messages.RESULT)}
    rpc = {*reads, *CLIENT_CALLS, "login", *requests} - {"CALL", "POSITION_LEVEL"}
    return {*routes, *METHODS, *(f"RPC {name}" for name in rpc)}


@dataclass(kw_only=True)
class Data:
    """What the nodes hold below ``data/``.

    :ivar lease: of all these keys.
    :ivar keys: the first 1,000.
    :ivar past: the revisions in the history that have filled the nodes, each with ``keys_per_write`` events.
    :ivar parts: ranges that may be deleted, each with few enough records for a response.
    :ivar read_bytes: after which each client of a crowd leaves a stream or its pages. A single one reads everything.
    """

    lease: int = 0
    keys_per_write: int
    keys_per_part: int
    member_id: int = 0
    count: int = 0
    keys: list[str] = field(default_factory=list)
    past: range = range(0)
    parts: list[tuple[bytes, bytes]] = field(default_factory=list)
    read_bytes: int = 0

    def part(self) -> dict[str, bytes]:
        """Return a range that no other request has deleted."""
        return dict(zip(WHOLE, self.parts.pop(), strict=True))

    def has_read_enough(self, connection: Connection) -> bool:
        return 0 < self.read_bytes < connection.read_bytes


Reader = Callable[[Connection, Any, Data], None]  #: reads and checks the response to a request that has been sent


def expect(found: object, expected: object, what: str) -> None:
    if found != expected:
        raise AssertionError(f"{what}: expected {expected}, got {found}")


def read_all(connection: Connection, request: Any, data: Data) -> None:
    for _ in connection.parts():
        if data.has_read_enough(connection):
            return


def read_first(connection: Connection, request: Any, data: Data) -> None:
    next(connection.parts())


def read_http_range(connection: Connection, request: Any, data: Data) -> None:
    """Count the records of all pages without parsing the documents, which can be larger than the node."""
    count, mark = 0, b'"mod_revision"'
    while True:
        tail = b""
        for piece in connection.parts():
            count, tail = count + (tail[1 - len(mark) :] + piece).count(mark), (tail + piece[-1000:])[-1000:]
            if data.has_read_enough(connection):
                return None
        if not (token := re.search(rb'"continue":"(.+?)"', tail)):
            return expect(count, data.count, "records")
        connection.send({**request, "continue": token[1].decode()})


def read_whole_range(connection: Connection, request: Any, data: Data) -> None:
    count = 0
    for part in connection.parts():
        if part.DESCRIPTOR.name == "TxnResponse":
            part = part.responses[0].response_range
        count += len(getattr(part, "range_response", part).kvs)
        if connection.operation.endswith("Stream") and data.has_read_enough(connection):
            return
    expect(count, data.count, "records")


def read_sorted_page(connection: Connection, request: Any, data: Data) -> None:
    """A client cannot continue a page that is not sorted by key, so it must be whole."""
    read_whole_range(connection, request, replace(data, count=min(data.count, request["limit"])))


def read_pages(connection: Connection, request: Any, data: Data) -> None:
    count = 0
    while request and not data.has_read_enough(connection):
        (page,) = connection.parts()
        if isinstance(page, dict):
            count += len(page["items"])
            request = page["continue"] and {**request, "continue": page["continue"]}
        else:
            count += len(page.kvs)
            revision = request.get("revision", page.header.revision)
            request = page.more and {**request, "key": page.kvs[-1].key + b"\0", "revision": revision}
        if request:
            connection.send(request)
    if not request:
        expect(count, data.count, "records of all pages")


def read_lease_keys(connection: Connection, request: Any, data: Data) -> None:
    (response,) = connection.parts()
    expect(len(response.keys), data.count, "keys of the lease")


def revisions_of_events(connection: Connection) -> Iterator[int]:
    """Yield the revision of each event of a watch, until the node ends it."""
    if type(connection) is HttpConnection:
        for line in connection.lines():
            if line.startswith((b'data: {"type":"put"', b'data: {"type":"delete"')):
                yield msgspec.json.decode(line[6:])["kv"]["mod_revision"]
    else:
        for response in connection.parts():
            yield from (event.kv.mod_revision for event in response.events)
            if response.canceled:
                raise Refused(response.cancel_reason)


def watch_request(operation: str, revision: int, **options: bool) -> dict[str, Any]:
    """Return the request for all changes of the data from a revision on, with their previous values."""
    if operation == "GET /v1/watch":
        return {**PREFIX, "from_revision": revision}
    return {"create_request": {**WHOLE, "start_revision": revision, "prev_kv": True, **options}}


def read_past(connection: Connection, request: Any, data: Data) -> None:
    with contextlib.closing(revisions_of_events(connection)) as found:
        for revision in data.past:
            for _ in range(data.keys_per_write):
                expect(next(found, None), revision, "revision of the next event")
            if data.has_read_enough(connection):
                return


@dataclass(frozen=True)
class Case:
    """A request.

    :ivar request: the request, or a function that returns it for the :class:`Data`.
    :ivar variant: distinguishes the cases of one operation. Only those with a variant can need much memory.
    :ivar refusal: pattern of the errors that are correct, besides those for overload.
    :ivar repeats: how often a stalled client sends the request.
    :ivar deletes: whether it deletes one of the ``parts``.
    :ivar is_anonymous: whether it is sent without the administrator's token.
    """

    operation: str
    request: Any = field(default_factory=dict)
    variant: str = ""
    _: KW_ONLY
    read: Reader = read_all
    refusal: str = ""
    repeats: int = 1
    deletes: bool = False
    is_anonymous: bool = False

    def __str__(self) -> str:
        return f"{self.operation} {self.variant}".strip()

    def request_for(self, data: Data) -> Any:
        return self.request(data) if callable(self.request) else self.request


def with_gateway(*cases: Case) -> Iterator[Case]:
    """Yield cases of gRPC, each followed by the same for the JSON gateway."""
    for case in cases:
        yield case
        for path in METHODS[case.operation].gateway_paths[:1]:
            yield replace(case, operation=f"POST {path}")


def write(*written: commands.Command) -> tuple[Any, ...]:
    return written, 0


def one_key(data: Data) -> dict[str, str]:
    return {"key": data.keys[-1]}


def http_transaction(*operations: dict[str, Any]) -> dict[str, Any]:
    return {"body": {"success": operations}}


_BY_REVISION = {"sort_target": SortTarget.MOD, "sort_order": SortOrder.DESCEND}
_BY_VALUE = {"sort_target": SortTarget.VALUE, "sort_order": SortOrder.ASCEND}

WATCHES = (
    Case("GET /v1/watch", lambda d: watch_request("GET /v1/watch", d.past[0]), "from the past", read=read_past),
    Case("GET /v1/watch", lambda d: {**PREFIX, "from_revision": d.past[0], "poll": 1}, "poll", repeats=8),
    *with_gateway(Case(WATCH, lambda d: watch_request(WATCH, d.past[0]), "from the past", read=read_past, repeats=32)),
    Case("GET /v1/audit", {"limit": 1000}, "of the history", repeats=8),
)

READS = (
    Case("GET /get", one_key, "of the data", repeats=64),
    Case("GET /v1/kv/{key}", one_key, "of the data", repeats=64),
    Case("GET /v1/kv", PREFIX, "whole", read=read_http_range),
    Case("GET /v1/kv", {**PREFIX, "limit": 500}, "pages of 500", read=read_http_range, repeats=8),
    Case("GET /v1/kv", {**PREFIX, "delimiter": "/"}),
    Case("GET /v1/kv/", {**PREFIX, "reverse": "true", "limit": 500}, "reverse page"),
    Case("POST /v1/get", lambda d: {"body": {"keys": d.keys}}, "1,000 keys", refusal=TOO_LARGE, repeats=8),
    Case("POST /v1/calls", lambda d: {"body": {"calls": [{"request": f"GET /v1/kv/{d.keys[0]}"}] * 128}}, repeats=32),
    Case("POST /v1/get", lambda d: {"body": {"keys": d.keys[:3]}}, "3 keys", repeats=32),
    Case("POST /v1/txn", http_transaction(*[{"op": "range", **PREFIX}] * 128), "ranges", refusal=TOO_LARGE),
    Case("GET /v1/leases/{id}", lambda d: {"id": d.lease, "limit": 2500}, "with keys", repeats=8),
    *with_gateway(
        Case(f"{KV}Range", {**WHOLE, "count_only": True}),
        Case(f"{KV}Range", lambda d: {"key": d.keys[-1].encode()}, "one key", repeats=64),
        Case(f"{KV}Range", WHOLE, "whole", read=read_whole_range, refusal=TO_PAGE),
        Case(f"{KV}Range", {**WHOLE, "keys_only": True}, "keys only", read=read_whole_range, refusal=TO_PAGE),
        Case(f"{KV}Range", {**WHOLE, "limit": 500}, "pages of 500", read=read_pages, repeats=8),
        Case(f"{KV}Range", {**WHOLE, **_BY_REVISION}, "sorted", read=read_whole_range, refusal=TO_PAGE),
        Case(f"{KV}Txn", {"success": [{"request_range": WHOLE}]}, "range", read=read_whole_range, refusal=TO_PAGE),
        Case(f"{LEASE}LeaseTimeToLive", lambda d: {"ID": d.lease}),
        Case(
            f"{LEASE}LeaseTimeToLive",
            lambda d: {"ID": d.lease, "keys": True},
            "with keys",
            read=read_lease_keys,
            refusal=TOO_LARGE,
        ),
    ),
    Case(f"{KV}Range", {**WHOLE, **_BY_VALUE, "limit": 100}, "first by value", read=read_sorted_page, refusal=TO_PAGE),
    Case(
        f"{KV}Range", {**WHOLE, **_BY_VALUE, "keys_only": True}, "keys by value", read=read_whole_range, refusal=TO_PAGE
    ),
    Case(f"{KV}Txn", {"success": [{"request_range": {**WHOLE, "limit": 500}}] * 128}, "pages", refusal=TO_PAGE),
    Case(f"{KV}RangeStream", WHOLE, "whole", read=read_whole_range, repeats=32),
    Case(
        f"{KV}RangeStream", {**WHOLE, **_BY_REVISION}, "sorted", read=read_whole_range, refusal="only the order of keys"
    ),
    Case("/v3electionpb.Election/Leader", {"name": b"data"}, "among the data"),
    Case("/v3electionpb.Election/Observe", {"name": b"data"}, "among the data", read=read_first),
    Case("RPC GET", lambda d: ([key.encode() for key in d.keys], 0), "1,000 keys", refusal=TOO_LARGE, repeats=8),
    Case("RPC GET", lambda d: ([key.encode() for key in d.keys[:3]], 0), "3 keys", repeats=64),
    Case("RPC record", lambda d: {"key": d.keys[-1].encode()}, "of the data", repeats=64),
    Case("RPC range", {"prefix": START}, "pages", read=read_pages, repeats=64),
    Case("RPC lease", lambda d: {"lease": d.lease, "limit": 1000}, "with keys", repeats=64),
    Case(
        "RPC WRITE",
        write(*[commands.transaction((), [commands.range_of(START, END, 1000)])] * 16),
        "ranges",
        refusal=f"{TOO_LARGE}|may exceed",
        repeats=2,
    ),
)

BACKUPS = (
    Case("POST /v1/snapshots", {}, "of the data"),
    Case("GET /v1/snapshots/latest", {"fresh": "false"}, "of the data"),
    *with_gateway(
        Case("/etcdserverpb.Maintenance/Snapshot", {}, "of the data"),
        Case("/etcdserverpb.Maintenance/HashKV", {}, "of the data"),
    ),
    Case("POST /v1/auth/login", {"body": ACCOUNT}, "with a password"),
    Case("RPC login", ACCOUNT, "with a password"),
)

_WITH_PREVIOUS = {**WHOLE, "prev_kv": True}
_ABSENT = {"key": b"absent"}

DELETES = (
    *with_gateway(
        Case(f"{KV}DeleteRange", _WITH_PREVIOUS, "whole, with records", refusal=TOO_LARGE),
        Case(f"{KV}Txn", {"success": [{"request_delete_range": _WITH_PREVIOUS}]}, "whole delete", refusal=TOO_LARGE),
        Case(
            f"{KV}Txn",
            {"success": [{"request_range": {**WHOLE, "limit": 3}}, {"request_delete_range": _ABSENT}]},
            "page and delete",
            repeats=32,
        ),
    ),
    Case("RPC WRITE", write(commands.delete_range(START, END, commands.PREVIOUS)), "whole delete", refusal=TOO_LARGE),
    Case(f"{KV}DeleteRange", lambda d: {**d.part(), "prev_kv": True}, "part, with records", deletes=True),
    Case(
        "POST /v3/kv/txn",
        lambda d: {"success": [{"request_delete_range": {**d.part(), "prev_kv": True}}]},
        "part, with records",
        deletes=True,
    ),
    Case(
        "RPC WRITE",
        lambda d: write(commands.delete_range(*d.parts.pop(), commands.PREVIOUS)),
        "part, with records",
        deletes=True,
    ),
)

_LARGE_CONDITION = commands.compare(commands.TARGET_VALUE, commands.NOT_EQUAL, b"absent", LARGE)
_HTTP_CONDITION = {"key": "absent", "target": "value", "op": "!=", "value": "\1" * len(LARGE)}  # 9 MB as JSON

#: Large requests. All but the puts need no space, so that a full cluster accepts them.
FLOODS = (
    Case("PUT /v1/kv/{key}", {"key": "large", "body": LARGE}, "large", refusal=FULL),
    Case(
        "POST /v1/txn",
        {"body": msgspec.json.encode({"compare": [_HTTP_CONDITION], "success": [{"op": "delete", "key": "absent"}]})},
        "large condition",
    ),
    *with_gateway(
        Case(
            f"{KV}Txn",
            {
                "compare": [{**_ABSENT, "target": CompareTarget.VALUE, "value": LARGE}],
                "failure": [{"request_delete_range": _ABSENT}],
            },
            "large condition",
        )
    ),
    Case(
        "RPC WRITE",
        write(*[commands.transaction([_LARGE_CONDITION], [commands.delete(b"absent")])] * 4),
        "large conditions",
    ),
)


def _small(names: str, request: Any = None, refusal: str = "", *, start: str = "") -> Iterator[Case]:
    """Yield a case for each of the operations, which are separated by commas."""
    for name in names.split(","):
        case = Case(start + " ".join(name.split()), {} if request is None else request, refusal=refusal)
        if case.operation in METHODS:
            yield from with_gateway(replace(case, read=read_first))
        else:
            yield case


_NAMED = {"name": "other"}
_SPARE = {"key": "absent"}
_ROLE = {"role": "other"}
_LEADER = {"leader": {"name": b"other", "key": b"other/1", "rev": 1, "lease": 1}}

#: Requests whose memory does not depend on the data. Those that would change the cluster name something that is absent.
SMALL = (
    *_small(
        """GET /, OPTIONS /, GET /health/live, OPTIONS /health/live, GET /health/ready,
        OPTIONS /health/ready, GET /livez, OPTIONS /livez, GET /readyz, OPTIONS /readyz, GET /version, GET /metrics,
        GET /openapi.json, GET /v1/status, GET /v1/cluster, GET /v1/cluster/status, GET /v1/cluster/fault-tolerance,
        POST /v1/reload, GET /v1/snapshots, GET /v1/snapshots/progress, GET /v1/watches, GET /v1/leases, GET /v1/locks,
        GET /v1/auth/self, GET /v1/auth/users, GET /v1/auth/roles, GET /v1/auth/tokens, GET /v1/auth/callers,
        GET /v1/auth/passwords, GET /v1/cluster/addresses,
        GET /v1/namespaces, RPC leader, RPC cluster, RPC status, RPC leases"""
    ),
    *_small("GET /health, OPTIONS /health", refusal="NOSPACE"),
    Case("RPC PING", ()),
    Case("GET /dashboard/{name}", {"name": "api.js"}),
    Case("POST /v1/snapshots/report", {"saved": "true"}),
    Case("POST /v1/archive", refusal=MISSING),
    Case("POST /v1/cluster/members", {"body": {"remove": ["absent"]}}, refusal=MISSING),
    *_small("DELETE /v1/cluster/members/{id}, POST /v1/cluster/members/{id}/promote", {"id": "absent"}, MISSING),
    Case("POST /v1/cluster/transfer-leadership", {"body": {"to": "n1"}}),
    Case("POST /set", {"body": {"key": "other", "value": "1"}}, refusal=FULL),
    Case("PUT /v1/kv/", {"body": b"1"}, refusal="empty"),
    Case("POST /v1/increment", {"body": {"key": "counter"}}, refusal=FULL),
    *_small("DELETE /delete, DELETE /v1/kv/{key}", _SPARE, MISSING),
    *_small("DELETE /v1/kv, DELETE /v1/kv/", {"prefix": "absent"}),
    Case("POST /v1/compact", {"body": {"revision": 1}}, refusal="compacted"),
    Case("POST /v1/leases", {"body": {"ttl": 3600}}, refusal=FULL),
    Case("POST /v1/leases/{id}/keepalive", lambda d: {"id": d.lease}),
    Case("DELETE /v1/leases/{id}", {"id": 12345}, refusal=MISSING),
    *_small("POST /v1/locks/{name}, POST /v1/elections/{name}", {**_NAMED, "body": {"ttl": 3600, "wait": 0}}, FULL),
    *_small("GET /v1/locks/{name}, GET /v1/elections/{name}", _NAMED, MISSING),
    Case("GET /v1/elections/{name}/observe", _NAMED, read=read_first),
    Case("PUT /v1/elections/{name}", {**_NAMED, "token": 1, "body": {"value": "1"}}, refusal=f"{FULL}|not held"),
    *_small("DELETE /v1/locks/{name}, DELETE /v1/elections/{name}", {**_NAMED, "token": 1}, "not held"),
    *_small(
        "PUT /v1/auth/users/{name}, PUT /v1/auth/roles/{name}, PUT /v1/namespaces/{name}", {**_NAMED, "body": {}}, FULL
    ),
    *_small(
        """GET /v1/auth/users/{name}, GET /v1/auth/roles/{name}, GET /v1/namespaces/{name},
        DELETE /v1/auth/users/{name}, DELETE /v1/auth/roles/{name}, DELETE /v1/namespaces/{name}""",
        _NAMED,
        MISSING,
    ),
    Case("POST /v1/auth/tokens", {"body": {"user": "operator"}}, refusal="cannot create tokens"),
    Case("DELETE /v1/auth/tokens/{id}", {"id": "0" * 12}, refusal=MISSING),
    Case("POST /v1/auth/check", {"body": {"user": "operator", "right": "monitor"}}),
    Case("POST /v1/auth/logout", is_anonymous=True),
    Case("POST /v1/auth/close", {"body": {}}, refusal="plain text"),
    Case("POST /v1/auth/open"),
    *_small("Put", {"key": b"other"}, FULL, start=KV),
    *_small("DeleteRange", _ABSENT, start=KV),
    *_small("Txn", start=KV),
    *_small("Compact", {"revision": 1}, "compacted", start=KV),
    *_small(WATCH, {"create_request": _ABSENT}),
    *_small("LeaseGrant", {"TTL": 3600}, FULL, start=LEASE),
    *_small("LeaseRevoke", {"ID": 12345}, MISSING, start=LEASE),
    *_small("LeaseKeepAlive", lambda d: {"ID": d.lease}, start=LEASE),
    *_small("LeaseLeases", start=LEASE),
    *_small("MemberList", start="/etcdserverpb.Cluster/"),
    *_small("MemberAdd, MemberUpdate", refusal=UNSUPPORTED, start="/etcdserverpb.Cluster/"),
    *_small("MemberRemove, MemberPromote", {"ID": 1}, MISSING, start="/etcdserverpb.Cluster/"),
    *_small("Alarm, Status, Hash, HashKV, Defragment", start="/etcdserverpb.Maintenance/"),
    *_small("MoveLeader", lambda d: {"targetID": d.member_id}, start="/etcdserverpb.Maintenance/"),
    *_small("Downgrade", refusal=UNSUPPORTED, start="/etcdserverpb.Maintenance/"),
    *_small("/grpc.health.v1.Health/Check"),
    *_small("AuthStatus, UserList, RoleList, AuthDisable", start=AUTH),
    *_small("AuthEnable", refusal="plain text", start=AUTH),
    *_small("Authenticate", {"name": "operator", "password": ACCOUNT["password"]}, "not enabled", start=AUTH),
    *_small("UserAdd, UserChangePassword", {**_NAMED, "password": ACCOUNT["password"]}, "exists", start=AUTH),
    *_small("RoleAdd", _NAMED, "exists", start=AUTH),
    *_small("RoleGrantPermission", {**_NAMED, "perm": _ABSENT}, start=AUTH),
    *_small("UserGrantRole", {"user": "other", **_ROLE}, start=AUTH),
    *_small("UserRevokeRole", {**_NAMED, **_ROLE}, "not granted", start=AUTH),
    *_small("RoleRevokePermission", {**_ROLE, **_ABSENT}, "not granted", start=AUTH),
    *_small("UserGet, UserDelete", _NAMED, MISSING, start=AUTH),
    *_small("RoleGet, RoleDelete", _ROLE, MISSING, start=AUTH),
    *_small(
        "/v3lockpb.Lock/Lock, /v3electionpb.Election/Campaign", {"name": b"other", "lease": 12345}, f"{FULL}|{MISSING}"
    ),
    *_small("/v3lockpb.Lock/Unlock", _ABSENT),
    *_small("Proclaim, Resign", _LEADER, f"{FULL}|not leader", start="/v3electionpb.Election/"),
    *_small("Leader, Observe", {"name": b"spare"}, start="/v3electionpb.Election/"),
)
