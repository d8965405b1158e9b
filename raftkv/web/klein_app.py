"""The Klein application of the HTTP API. Its URL map is the only table of routes, also for the frequent requests.

For those, a connection looks up the endpoint and executes it with an exchange. That skips the request object and the
rendering of ``twisted.web``, which take several times as long as the rest of a small request.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any, ClassVar, cast

from klein import Klein
from klein.resource import KleinResource
from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from werkzeug.exceptions import HTTPException
from werkzeug.routing import BaseConverter

from raftkv.web.request_credentials import NAMESPACE_PATH, split_namespace
from raftkv.web.routes import HttpRoute

_Serve = Callable[[HttpRoute, Any], Any]
_Unrouted = Callable[[IRequest], Any]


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
    """A Klein application for declared routes. The name of an endpoint is the template of its route.

    :ivar direct_endpoints: those in the URL map that connections execute themselves.
    """

    def __init__(self) -> None:
        super().__init__()
        self.direct_endpoints: set[str] = set()
        # Matches of the URL map, in which a search takes half as long as a whole read: by path, and by its beginning.
        self._matches: dict[bytes, str] = {}
        self._prefix_matches: list[tuple[bytes, str]] = []

    @staticmethod
    def serving(routes: Iterable[HttpRoute], serve: _Serve, unrouted: _Unrouted | None = None) -> ApiKlein:
        """Return the application for some routes.

        :param serve: called with a route, and an exchange or an ``IRequest``.
        :param unrouted: called with an ``IRequest`` that matches no route.
        """
        by_template = {route.template: route for route in routes}
        app = cast(ApiKlein, _endpoints_class(*by_template)(by_template, serve, unrouted).app)
        app._cache_matches({template for template, route in by_template.items() if route.is_direct})
        return app

    def _cache_matches(self, endpoints: set[str]) -> None:
        """Remember the paths that the URL map gives to these endpoints. Any other path is routed with its request."""
        match, rules = self.url_map.bind("").match, [*self.url_map.iter_rules()]
        for rule in rules:
            if rule.endpoint not in endpoints:
                continue
            path, _, parameter = rule.rule.partition("<rest:")
            if not rule.arguments:
                self._matches[path.encode("ascii")] = match(path)[0]
            elif parameter.endswith(">") and len(rule.arguments) == 1:
                if any(other.rule.startswith(path) and other.rule not in (path, rule.rule) for other in rules):
                    continue  # not all paths with this beginning have the same endpoint
                self._prefix_matches.append((path.encode("ascii"), match(f"{path}x")[0]))
            self.direct_endpoints.add(rule.endpoint)

    def direct_endpoint(self, path: bytes) -> str | None:
        """Return the endpoint for a raw path, with or without ``/ns/NAME``, if connections execute it themselves."""
        if path in self._matches:
            return self._matches[path]
        if path.startswith(NAMESPACE_PATH):
            _, path = split_namespace(path)
        for prefix, endpoint in self._prefix_matches:
            if path.startswith(prefix) and path != prefix:
                return endpoint
        return self._matches.get(path)

    def prefix_of(self, endpoint: str) -> bytes:
        """Return the beginning of all paths of a direct endpoint whose parameter is the rest of the path."""
        return next(prefix for prefix, found in self._prefix_matches if found == endpoint)

    def resource(self) -> ApiResource:
        return ApiResource(self)


@dataclass
class _Endpoints:
    """The object to which Klein binds the application of its class."""

    app: ClassVar[Klein]
    routes: dict[str, HttpRoute]
    serve: _Serve
    unrouted: _Unrouted | None


@cache
def _endpoints_class(*templates: str) -> type[_Endpoints]:
    """Return a class with an application for these paths. Its URL map takes 0.1 s to build, so nodes share it."""
    declared = ApiKlein()
    declared.url_map.converters["rest"] = _RestOfPath
    for template in templates:
        rule = template
        for parameter, converter in (("key", "rest"), ("name", "rest"), ("id", "string")):
            rule = rule.replace(f"{{{parameter}}}", f"<{converter}:{parameter}>")

        # Accepts an additional slash at the end. That of a key or name belongs to it.
        @declared.route(rule, endpoint=template, strict_slashes=False)
        def serve(endpoints: _Endpoints, request: Any, template: str = template, **path_parameters: str) -> Any:
            return endpoints.serve(endpoints.routes[template], request)

    @declared.handle_errors(HTTPException)  # type: ignore[arg-type]  # Klein types the bound object as a Klein
    def unrouted(endpoints: _Endpoints, request: IRequest, failure: Failure) -> Any:
        return endpoints.unrouted(request) if endpoints.unrouted else failure

    class Endpoints(_Endpoints):
        app = declared

    return Endpoints
