"""The HTTP API of a node: its routes, the rules for all requests, and the Klein application that serves them.

The modules ``*_routes`` declare the routes, and the application routes and dispatches all of them to :meth:`Api.serve`.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

from prometheus_client.registry import Collector
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IRequest

from raftkv.access.authorizer import MAX_PUBLIC_BODY_BYTES, Authorizer
from raftkv.access.caller_access import Access
from raftkv.access.credentials import NO_CREDENTIALS, Credentials
from raftkv.access.overload import overload_error
from raftkv.access.reads.continue_tokens import ContinueTokens
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import LIMIT_KEYS, Limits
from raftkv.errors import MethodNotAllowed, NodeAlone, NoLeader, NotFound, RaftKVError, TooLarge, Unauthenticated
from raftkv.etcd.etcd_api import EtcdApi
from raftkv.interfaces import IBackups, INode
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.transport.connection_facts import facts_of
from raftkv.transport.memory_account import MemoryAccount
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.web.account_routes import LOGOUT_PATH, AccountRoutes
from raftkv.web.call_routes import CallRoutes
from raftkv.web.cluster_routes import MemberRoutes, NodeRoutes
from raftkv.web.dashboard_routes import DashboardRoutes
from raftkv.web.etcd_gateway import EtcdGateway, context_of
from raftkv.web.etcd_health_routes import EtcdHealthRoutes
from raftkv.web.host_check import HostCheck
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import BODILESS, REASONS, CommonHeaders, Exchange, Headers, HttpResponse
from raftkv.web.http.request_parser import body_too_large, shown
from raftkv.web.http.response_body import OpenBodies, StreamedResponse
from raftkv.web.http.twisted_request import DeferredResource, RequestBody
from raftkv.web.key_routes import KEY_PREFIX, KeyRoutes
from raftkv.web.klein_app import app
from raftkv.web.lease_routes import LeaseRoutes
from raftkv.web.lock_routes import ElectionRoutes, LockRoutes
from raftkv.web.openapi import OpenApiRoute
from raftkv.web.prometheus_metrics import CounterMetric, RequestMetrics, make_registry
from raftkv.web.range_routes import EmptyKeyRoutes, RangeRoutes
from raftkv.web.request_credentials import (
    NAMESPACE_PATH,
    cookie_credentials,
    cookie_header,
    credentials_of,
    split_namespace,
)
from raftkv.web.request_observer import RequestObserver
from raftkv.web.request_parameters import check_origin, query_parameters
from raftkv.web.routes import HttpRoute, RouteMethod
from raftkv.web.snapshot_routes import SnapshotRoutes
from raftkv.web.store_access import StoreAccess
from raftkv.web.transaction_routes import TransactionRoutes
from raftkv.web.watch_routes import WatchRoutes

_ETCD_LOGIN: Final = "/auth/authenticate"
_PROBES: Final = ("/health", "/health/live", "/health/ready", "/livez", "/readyz", "/version")


class Api:
    """The HTTP API of one node, without sockets.

    :ivar app: the Klein application; ``app.resource()`` is the whole API as a resource of ``twisted.web``.
    :ivar routes: all its paths, with the right and the handler of each method.
    :ivar account: for the memory of the node's requests.
    :ivar access_log: whether connections log each request.
    :ivar common_headers: headers of all responses.
    :ivar seconds: the reactor's clock.
    :ivar etcd: etcd's API; ``None`` if it is switched off.
    :ivar scheduler: shares the turns of the reactor among the clients.
    :ivar open_bodies: streamed responses that have not ended.
    :ivar probes: the routes that are also served over HTTP/2, by path. They answer at once.
    """

    def __init__(
        self,
        *,
        authorizer: Authorizer,
        node: INode,
        limits: Limits,
        account: MemoryAccount,
        clock: IReactorTime,
        wall_seconds: Callable[[], float],
        hosts: HostCheck,
        access_log: bool = False,
        collectors: tuple[Collector, ...] = (),
        backups: IBackups | None = None,
        etcd: EtcdApi | None = None,
        guessed_http_addr: str = "",
        reload: Callable[[], dict[str, list[str]]] = lambda: {"applied": [], "restart": []},
    ) -> None:
        """
        :param clock: the reactor.
        :param wall_seconds: returns Unix time, for the header ``Date``.
        :param collectors: additional metrics, such as those of the process.
        :param backups: the node's snapshots.
        :param reload: reads the configuration again.
        """
        self._node = node
        self.hosts = hosts
        self.etcd = etcd
        self.authorizer = authorizer
        self.overload = authorizer.overload
        self.scheduler = reactor_calls(clock).scheduler
        self.limits = limits
        self.account = account
        self.access_log = access_log
        self.seconds = clock.seconds
        self.metrics = RequestMetrics()
        self.observer = RequestObserver(node, etcd, self.metrics, limits, clock.seconds)
        self.common_headers = CommonHeaders(node, wall_seconds)
        self.open_bodies = OpenBodies(self.scheduler)
        self.turns = turns = TurnBudget(clock)
        store = StoreAccess(limits, turns, reactor_calls(clock).after_events)
        tokens = ContinueTokens(lambda: str(node.status()["cluster_id"]))
        description = OpenApiRoute(limits)
        collectors = (CounterMetric("raftkv_overload_refusals_total", lambda: authorizer.overload.refused), *collectors)
        registry = make_registry(node, self.metrics, *collectors, has_etcd_api=etcd is not None)
        node_routes = NodeRoutes(node, registry, reload, guessed_http_addr, clock)
        self._transactions = TransactionRoutes(store, tokens)
        keys, ranges = KeyRoutes(store), RangeRoutes(store, tokens, turns)
        routes = app.routes_of(
            keys,
            ranges,
            self._transactions,
            CallRoutes(limits, reactor_calls(clock).after_events, self.overload, self.observer),
            LeaseRoutes(store, tokens),
            LockRoutes(store, tokens),
            ElectionRoutes(store),
            WatchRoutes(node, limits, clock),
            node_routes,
            DashboardRoutes(node, node_routes.ready),
            MemberRoutes(node),
            SnapshotRoutes(backups),
            AccountRoutes(node, authorizer, limits, clock),
            description,
        )
        description.described = routes
        if etcd is not None:
            gateway = EtcdGateway(etcd, limits, account, clock, self.open_bodies, self.refuses)
            routes += app.routes_of(gateway, EtcdHealthRoutes(node))
        self.probes = {route.template.encode(): route for route in routes if route.template in _PROBES}
        self.routes = routes + app.routes_of(EmptyKeyRoutes(keys, ranges))
        self.app = app.serving(self.routes, partial(_routed, self), partial(_unrouted, self))

    def max_body_bytes(self, method: bytes, path: bytes) -> tuple[int, str]:
        """Return the maximum size of a request's body, and the setting that defines it.

        Connections call this after the headers, so that they never read a body that is too large.
        """
        if method == b"PUT" and (path.startswith(KEY_PREFIX) or split_namespace(path)[1].startswith(KEY_PREFIX)):
            return self.limits.max_value_bytes, LIMIT_KEYS["max_value_bytes"]
        return self.limits.max_body_bytes, LIMIT_KEYS["max_body_bytes"]

    def refuses(self, passes: Callable[[], bool] = bool) -> bool:
        """Return whether the present request of HTTP/1.1 is refused because of an overload, unless it ``passes``."""
        return self.overload.refuses(None, 1, 0.0, passes)

    def serve(self, route: HttpRoute, exchange: Exchange) -> None:
        """Answer a request, now or later, after the checks that apply to all requests."""
        exchange.route = route.template
        exchange.observed_by(self.observer)
        try:
            headers = exchange.headers
            if b"origin" in headers:
                check_origin(headers)
            host = headers.get(b"host", b"")
            if host not in self.hosts.own and self.hosts.is_foreign(exchange.peer, host):
                self._check_foreign(route, exchange)
            if b"x-raft-if-peers" in headers and len(self._node.local_cluster()["members"]) == 1:
                known = self._node.leadership()
                raise NodeAlone() if known.leader and known.history_id else NoLeader()  # or there is nothing to compare
            method = route.methods.get(exchange.method)
            if method is None:
                method = self._implied_method(route, exchange)
                if method is None:
                    return
            if exchange.body:
                size_bytes, limits = len(exchange.body), self.limits
                if size_bytes > limits.max_value_bytes or size_bytes > limits.max_body_bytes:
                    self._check_body(exchange)
                if method.body == "none":
                    exchange.body = b""  # free the memory before the response
                elif size_bytes > MAX_PUBLIC_BODY_BYTES and method.right == "public":
                    raise TooLarge(f"body: {size_bytes} bytes, at most {MAX_PUBLIC_BODY_BYTES} are allowed here")
            if method.right == "keys" and not method.passes_overload:
                is_transaction = method.document == "Transaction"
                if self.refuses(partial(self._transactions.is_release, exchange.body) if is_transaction else bool):
                    raise overload_error()
            self._admit(method, exchange)
        except Exception as error:
            fail(exchange, error)

    def _check_foreign(self, route: HttpRoute, exchange: Exchange) -> None:
        headers, rights = exchange.headers, {method.right for method in route.methods.values()}
        if "etcd" in rights:
            has_credentials = bool(context_of(exchange).token)
        elif b"cookie" in headers and b"authorization" not in headers and rights != {"public"}:
            has_credentials = cookie_credentials(headers, self._node.leadership().history_id) != NO_CREDENTIALS
        else:
            has_credentials = b"authorization" in headers
        is_public = rights == {"public"} or route.template.endswith(_ETCD_LOGIN)
        self.hosts.check_foreign(headers, has_credentials=has_credentials, is_public=is_public)

    def _admit(self, method: RouteMethod, exchange: Exchange) -> None:
        """Serve a request if its client has the right that the route declares."""
        right, headers, namespace = method.right, exchange.headers, DEFAULT_NAMESPACE
        if exchange.path.startswith(NAMESPACE_PATH):
            if right == "etcd":
                raise NotFound("etcd's API serves the etcd_namespace of the user, without /ns/NAME")
            namespace, exchange.path = split_namespace(exchange.path)
        if right != "etcd":
            if b"authorization" in headers:
                credentials = credentials_of(headers)
            elif b"cookie" in headers and right != "public":
                credentials = cookie_credentials(headers, self._node.leadership().history_id)
            else:
                credentials = NO_CREDENTIALS
            access = self.authorizer.readmit(exchange.peer, credentials, namespace) if right == "keys" else None
            if access is None:
                self.authorizer.admit(
                    exchange.peer,
                    credentials,
                    right,
                    partial(_admitted, self._node, method, exchange, credentials),
                    namespace=namespace,
                    action=f"{exchange.method.decode('ascii')} {exchange.route}",
                    is_stale="consistency" in method.query and b"consistency=stale" in exchange.query.split(b"&"),
                    is_local=method.is_local or (method.is_store_write and right != "keys"),  # the leader checks it
                    has_left=bool if exchange.is_write else exchange.has_left,  # a sender need not await its write
                )
                return
            exchange.access = access
        method.serve(exchange, query_parameters(exchange.query, method.query) if method.checks_query else {})

    def refuse(self, exchange: Exchange, error: Exception) -> None:
        """Answer a request without a route."""
        exchange.observed_by(self.observer)
        try:
            check_origin(exchange.headers)
        except Exception as forbidden:
            error = forbidden
        fail(exchange, error)

    def _implied_method(self, route: HttpRoute, exchange: Exchange) -> RouteMethod | None:
        """Return the method for HEAD; answer OPTIONS and return ``None``."""
        if exchange.method == b"HEAD" and b"GET" in route.methods:
            return route.methods[b"GET"]
        allowed = route.allowed()
        if exchange.method == b"OPTIONS":
            exchange.answer(HttpResponse(204, ((b"Allow", ", ".join(allowed).encode("ascii")),), b""))
            return None
        raise MethodNotAllowed(exchange.method.decode("ascii", "backslashreplace"), allowed)

    def _check_body(self, exchange: Exchange) -> None:
        limit, setting = self.max_body_bytes(exchange.method, exchange.path)
        if len(exchange.body) > limit:
            raise body_too_large(len(exchange.body), limit, setting)


def _admitted(
    node: INode, method: RouteMethod, exchange: Exchange, credentials: Credentials, outcome: Access | RaftKVError
) -> None:
    if isinstance(outcome, RaftKVError):
        ends_cookie = credentials.is_cookie and (isinstance(outcome, Unauthenticated) or exchange.route == LOGOUT_PATH)
        history_id, is_tls = node.leadership().history_id, exchange.peer.is_tls
        fail(exchange, outcome, (cookie_header("", history_id, is_tls=is_tls),) if ends_cookie else ())
        return
    exchange.access = outcome
    try:
        method.serve(exchange, query_parameters(exchange.query, method.query) if method.checks_query else {})
    except Exception as error:
        fail(exchange, error)


# -- Klein ------------------------------------------------------------------------------------------------------------


#: The status ``Unimplemented``, in the form that gRPC clients show. Only a proxy sends their calls with HTTP/1.1.
_NO_GRPC = HttpResponse(
    200,
    (
        (b"Content-Type", b"application/grpc"),
        (b"Grpc-Status", b"12"),
        (
            b"Grpc-Message",
            b"gRPC needs HTTP/2, but a proxy uses HTTP/1.1; let it offer only h2, or set tls.preferHTTP2",
        ),
    ),
    b"",
)
_ONLY_V3: Final = "; raftkv serves only v3 of etcd's API, so configure the client for that (in Patroni: etcd3)"


def _unrouted(api: Api, request: IRequest) -> DeferredResource:
    if (request.getHeader(b"content-type") or b"").startswith(b"application/grpc"):
        return _answered(request, api, lambda exchange: exchange.answer(_NO_GRPC))
    advice = _ONLY_V3 if request.uri.startswith(b"/v2/") else ""
    error = NotFound(f"unknown path {shown(request.uri.partition(b'?')[0])}{advice}")
    return _answered(request, api, lambda exchange: api.refuse(exchange, error))


def _routed(api: Api, route: HttpRoute, request: Exchange | IRequest) -> DeferredResource | None:
    if isinstance(request, Exchange):
        api.serve(route, request)
        return None
    return _answered(request, api, partial(api.serve, route))


def _answered(request: IRequest, api: Api, serve: Callable[[Exchange], None]) -> DeferredResource:
    """Serve a request of ``twisted.web``."""
    finished: Deferred[bytes] = Deferred(lambda _: abandon())  # fires after status and headers have been set
    body = RequestBody(request, finished)

    def abandon() -> None:
        exchange.abandon()
        body.lost()

    def send(response: HttpResponse | StreamedResponse) -> None:
        if isinstance(response, StreamedResponse):
            _set_head(request, api, response.status, response.headers, response.length)
            body.begin(response, api.open_bodies)
        else:
            _set_head(request, api, response.status, response.headers, len(response.body))
            finished.callback(response.body)

    exchange = _exchange_of(request, api, send)
    serve(exchange)
    return DeferredResource(finished)


def _exchange_of(request: IRequest, api: Api, send: Callable[[HttpResponse | StreamedResponse], None]) -> Exchange:
    path, _, query = request.uri.partition(b"?")
    headers = {name.lower(): b", ".join(values) for name, values in request.requestHeaders.getAllRawHeaders()}
    body = request.content.read()
    request.content.close()  # frees its copy of the body
    peer = facts_of(request.transport)  # type: ignore[attr-defined]  # of twisted.web.server.Request
    return Exchange(request.method, path, query, headers, body, api.seconds(), send, peer)


def _set_head(request: IRequest, api: Api, status: int, headers: Headers, length: int | None) -> None:
    """Set status and headers, in the same order as :class:`~raftkv.web.http.http_connection.HttpConnection`."""
    request.setResponseCode(status, REASONS[status])
    request.defaultContentType = None  # type: ignore[attr-defined]  # of twisted.web.server.Request; not text/html
    for name, value in (*api.common_headers.pairs(status), *headers):
        request.responseHeaders.setRawHeaders(name, [value])
    if length is not None and status not in BODILESS:
        request.responseHeaders.setRawHeaders(b"Content-Length", [b"%d" % length])
