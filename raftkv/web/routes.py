"""Describes routes: for each method of a path, its right, its query parameters, its body and its response.

The modules ``*_routes`` declare them above their handlers; :mod:`raftkv.web.klein_app` has an example.
"""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Literal

from raftkv.access.authorizer import RouteRight
from raftkv.web.http.exchange import Exchange
from raftkv.web.request_parameters import Parameters

Serve = Callable[[Exchange, Parameters], None]
type Handler = Callable[[Any, Exchange, Parameters], None]  #: a method that is a ``Serve``

#: Query parameters that several routes have.
CONSISTENCY: Final = frozenset({"consistency", "max_stale"})
KEY_READ: Final = CONSISTENCY | {"revision"}
LIFETIME: Final = frozenset({"lease", "ttl"})
PAGE: Final = frozenset({"limit", "continue"})
RANGE: Final = frozenset({"prefix", "start", "end"})
TOKEN: Final = frozenset({"token"})

#: Media types of responses other than JSON.
BYTES_TYPE: Final = "application/octet-stream"
EVENT_STREAM_TYPE: Final = "text/event-stream"


@dataclass(frozen=True)
class Operation:
    """The decorator that describes a handler, for the checks before it is called and for OpenAPI.

    :ivar right: what the client needs; ``etcd`` if etcd's API admits the client, with its own credentials and errors.
    :ivar is_local: whether a method for ``operate`` or ``admin`` only concerns this node, and works without a leader.
    :ivar query: the allowed query parameters.
    :ivar checks_query: false to ignore unknown and repeated ones, as etcd does; the handler then gets no parameters.
    :ivar required: those that are required.
    :ivar body: what the method reads: nothing, a JSON document, or the bytes of a value.
    :ivar document: name of the document's schema in :mod:`raftkv.web.api_schemas`.
    :ivar needs_document: whether the body must not be empty.
    :ivar response: name of the schema of a successful JSON response; empty if it is never JSON.
    :ivar media_types: other types of a successful response.
    :ivar is_store_write: whether the method writes to the store, and accepts the headers of such writes.
    :ivar passes_overload: whether an overloaded node serves a method for ``keys``; it serves all other methods.
    :ivar is_direct: whether connections execute its endpoint without a request of ``twisted.web``, for speed. They then
        serve any number of pipelined requests in a row, so the handler must not compute for long.
    """

    summary: str
    _: KW_ONLY
    right: RouteRight | Literal["etcd"]
    query: frozenset[str] = frozenset()
    checks_query: bool = True
    required: frozenset[str] = frozenset()
    body: Literal["none", "json", "value"] = "none"
    document: str = ""
    needs_document: bool = True
    response: str = ""
    media_types: tuple[str, ...] = ()
    is_store_write: bool = False
    is_local: bool = False
    passes_overload: bool = False
    is_direct: bool = False

    def __call__[H: Handler](self, handler: H) -> H:
        vars(handler)["operation"] = self
        return handler


@dataclass(frozen=True, kw_only=True)
class RouteMethod(Operation):
    """One method of a route, on one node.

    :ivar serve: answers the exchange, now or later, or raises the error to answer it with.
    """

    serve: Serve


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpRoute:
    """A path and its methods.

    :ivar template: the path. ``{key}`` and ``{name}`` match the rest of a path with its slashes, ``{id}`` one segment.
    :ivar methods: HEAD is served as GET, and OPTIONS lists the methods unless it has an entry.
    """

    template: str
    methods: Mapping[bytes, RouteMethod]

    def allowed(self) -> tuple[str, ...]:
        """Return the methods for the header ``Allow``."""
        methods = [method.decode("ascii") for method in self.methods if method != b"OPTIONS"]
        if "GET" in methods:
            methods.insert(methods.index("GET") + 1, "HEAD")
        return (*methods, "OPTIONS")
