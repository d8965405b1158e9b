"""The Klein application of the HTTP API. The classes in the modules ``*_routes`` declare their routes on it::

    @app.route("/v1/status", methods=["GET"])
    @Operation("State of this node", right="monitor", response="Status")
    def status(self, exchange: Exchange, parameters: Parameters) -> None: ...

Its URL map also routes the frequent requests. For those, a connection looks up the endpoint and executes it with an
exchange. That skips the request object and the rendering of ``twisted.web``, which take several times as long as the
rest of a small request.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from types import MethodType
from typing import Any, ClassVar, Final, cast

from klein import Klein
from klein.resource import KleinResource
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from werkzeug.exceptions import HTTPException, NotFound
from werkzeug.routing import BaseConverter

from raftkv.web.request_credentials import NAMESPACE_PATH, split_namespace
from raftkv.web.routes import Handler, HttpRoute, Operation, RouteMethod

_Serve = Callable[[HttpRoute, Any], Any]
_Unrouted = Callable[[IRequest], Any]

_PARAMETER: Final = re.compile(r"<(?:\w+:)?(\w+)>")


class _RestOfPath(BaseConverter):
    """Matches the rest of a path, which can be empty or begin with a slash."""

    regex = ".*"
    part_isolating = False


class ApiResource(KleinResource):
    """Klein's resource, with the path as the client sent it."""

    def render(self, request: IRequest) -> Any:
        """Route a request by its raw path.

        Twisted's decoded path does not distinguish ``%2F`` from a slash, and Klein answers a path that is not UTF-8
        with a plain text of its own.
        """
        _, path = split_namespace(request.uri.partition(b"?")[0])
        request.prepath = []
        request.postpath = path[1:].decode("latin-1").encode("utf-8").split(b"/")
        if path == b"*":  # OPTIONS for the whole server
            request.postpath = [b""]
        elif path.startswith(b"//") or not path.startswith(b"/"):
            request.postpath = [b"*"]  # matches no route; werkzeug would treat //get as /get
        return super().render(request)


class ApiKlein(Klein):
    """A Klein application whose routes have rights. The name of an endpoint is the template of its path.

    :meth:`serving` binds it to the handlers of one node.

    :ivar direct_endpoints: those that connections execute themselves, and find without a search of the URL map.
    """

    def __init__(self) -> None:
        super().__init__()
        self.url_map.converters["path"] = _RestOfPath
        self._declared: dict[object, list[tuple[str, bytes]]] = {}  # the templates and methods of each handler
        self._direct_methods: dict[str | None, set[bytes]] = {}  # by endpoint
        self.direct_endpoints: set[str | None] = set()
        # Matches of the URL map, in which a search takes half as long as a whole read: by path, and by its beginning.
        # A beginning has no endpoint if several rules share it.
        self._matches: dict[bytes, str] = {}
        self._prefix_matches: dict[bytes, str | None] = {}

    def route[H: Handler](self, url: str, *, methods: Sequence[str]) -> Callable[[H], H]:  # type: ignore[override]  # our handlers take an exchange
        """Declare the handler for some methods of a path. It reads the parameters of the path from the raw path.

        All methods of a path share one rule. With a rule for each, werkzeug would give a wrong method to a less
        specific rule instead of refusing it: ``POST /v1/elections/a/observe`` would campaign in ``a/observe``.

        :raises TypeError: the handler has no :class:`~raftkv.web.routes.Operation`, and so no right.
        """
        template = _PARAMETER.sub(r"{\1}", url)
        # Accepts an additional slash at the end. That of a key or name belongs to it.
        add_rule = super().route(url, endpoint=template, strict_slashes=False)

        def endpoint(node: _NodeEndpoints, request: Any, **path_parameters: str) -> Any:
            if template not in node.routes:
                raise NotFound  # such as etcd's API, if it is switched off
            return node.serve(node.routes[template], request)

        def declare(handler: H) -> H:
            if "operation" not in vars(handler):
                raise TypeError(f"{url} has no right; expected @Operation(summary, right=...) below @app.route")
            if template not in self.endpoints:
                add_rule(endpoint)
            self._declared.setdefault(handler, []).extend((template, method.encode("ascii")) for method in methods)
            return handler

        return declare

    def operations(self) -> Iterator[tuple[str, bytes, Operation]]:
        """Yield the path, method and declaration of every handler, without a node to serve them."""
        for handler, declared in self._declared.items():
            for template, method in declared:
                yield template, method, vars(handler)["operation"]

    def routes_of(self, *topics: object) -> tuple[HttpRoute, ...]:
        """Return the routes whose handlers are methods of these objects, in the order of their declarations."""
        found: dict[str, dict[bytes, RouteMethod]] = {}
        for topic in topics:
            for handler in (each for owner in type(topic).__mro__ for each in vars(owner).values() if callable(each)):
                if handler in self._declared:
                    bound = RouteMethod(serve=MethodType(handler, topic), **vars(handler.operation))
                    for template, method in self._declared[handler]:
                        if found.setdefault(template, {}).setdefault(method, bound) is not bound:
                            raise ValueError(f"{method.decode('ascii')} {template} has two handlers")
        return tuple(HttpRoute(template=template, methods=methods) for template, methods in found.items())

    @staticmethod
    def serving(routes: Iterable[HttpRoute], serve: _Serve, unrouted: _Unrouted | None = None) -> ApiKlein:
        """Return the application with only these routes.

        :param serve: called with a route, and an exchange or an ``IRequest``.
        :param unrouted: called with an ``IRequest`` that matches no route.
        """
        by_template = {route.template: route for route in routes}
        bound = cast(ApiKlein, _NodeEndpoints(by_template, serve, unrouted).app)
        for template, route in by_template.items():
            if methods := {name for name, method in route.methods.items() if method.is_direct}:
                bound._direct_methods[template] = methods | {b"HEAD"} if b"GET" in methods else methods
        bound._cache_matches()
        return bound

    def _cache_matches(self) -> None:
        """Remember the paths that the URL map gives to direct endpoints. Any other path is routed with its request."""
        self._match, rules = self.url_map.bind("").match, [*self.url_map.iter_rules()]
        for rule in rules:
            if rule.endpoint not in self._direct_methods:
                continue
            path, _, rest = rule.rule.partition("<")
            if not rest:
                self._matches[path.encode("ascii")] = self._match(path)[0]
                continue
            is_shared = any(other.rule.startswith(path) and other.rule not in (path, rule.rule) for other in rules)
            takes_all = rest.startswith("path:") and "/" not in rest and not is_shared
            self._prefix_matches[path.encode("ascii")] = rule.endpoint if takes_all else None
        self.direct_endpoints = {*self._matches.values(), *self._prefix_matches.values()}

    def direct_endpoint(self, method: bytes, path: bytes) -> str | None:
        """Return the endpoint for a raw path, with or without ``/ns/NAME``, if connections execute it themselves."""
        endpoint = self._matches.get(path) or self._search(path)
        return endpoint if method in self._direct_methods.get(endpoint, ()) else None

    def _search(self, path: bytes) -> str | None:
        if path.startswith(NAMESPACE_PATH):
            _, path = split_namespace(path)
        for prefix, endpoint in self._prefix_matches.items():
            if path.startswith(prefix) and path != prefix:
                try:
                    return endpoint or self._match(path.decode("latin-1"))[0]
                except HTTPException:
                    return None  # Klein renders the error
        return self._matches.get(path)

    def prefix_of(self, endpoint: str) -> bytes:
        """Return the beginning of a direct endpoint's paths; empty if other paths begin in the same way."""
        return next((prefix for prefix, found in self._prefix_matches.items() if found == endpoint), b"")

    def resource(self) -> ApiResource:
        return ApiResource(self)


app: Final = ApiKlein()


@dataclass
class _NodeEndpoints:
    """The object to which Klein binds the application. All nodes of a process share its URL map."""

    app: ClassVar[Klein] = app
    routes: dict[str, HttpRoute]
    serve: _Serve
    unrouted: _Unrouted | None


@app.handle_errors(HTTPException)  # type: ignore[arg-type]  # Klein types the bound object as a Klein
def _unrouted(node: _NodeEndpoints, request: IRequest, failure: Failure) -> Any:
    return node.unrouted(request) if node.unrouted else failure
