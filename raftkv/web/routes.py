"""Describes routes: the path, and for each method its query parameters, its body and the function that serves it.

The routes themselves are declared in the modules ``*_routes``, one for each topic.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final, Literal

from raftkv.access.authorizer import RouteRight
from raftkv.web.http.exchange import Exchange
from raftkv.web.request_parameters import Parameters

Serve = Callable[[Exchange, Parameters], None]

#: Query parameters that several routes have.
CONSISTENCY: Final = frozenset({"consistency", "max_stale"})
PAGE: Final = frozenset({"limit", "continue"})
RANGE: Final = frozenset({"prefix", "start", "end"})
TOKEN: Final = frozenset({"token"})

#: Media types of responses other than JSON.
BYTES_TYPE: Final = "application/octet-stream"
EVENT_STREAM_TYPE: Final = "text/event-stream"


@dataclass(frozen=True, slots=True, kw_only=True)
class RouteMethod:
    """One method of a route.

    :ivar serve: answers the exchange, now or later, or raises the error to answer it with.
    :ivar right: what the client needs; ``etcd`` if etcd's API admits the client, with its own credentials and errors.
    :ivar is_local: whether a method for ``operate`` or ``admin`` only concerns this node, and works without a leader.
    :ivar query: the allowed query parameters.
    :ivar checks_query: false to ignore unknown and repeated ones, as etcd does; ``serve`` then gets no parameters.
    :ivar required: those that are required.
    :ivar body: what the method reads: nothing, a JSON document, or the bytes of a value.
    :ivar document: name of the document's schema in :mod:`raftkv.web.api_schemas`.
    :ivar needs_document: whether the body must not be empty.
    :ivar response: name of the schema of a successful JSON response; empty if it is never JSON.
    :ivar media_types: other types of a successful response.
    :ivar is_store_write: whether the method writes to the store, and accepts the headers of such writes.
    :ivar passes_overload: whether an overloaded node serves a method for ``keys``; it serves all other methods.
    """

    serve: Serve
    right: RouteRight | Literal["etcd"]
    summary: str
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


@dataclass(frozen=True, slots=True, kw_only=True)
class HttpRoute:
    """A path and its methods.

    :ivar template: the path. ``{key}`` and ``{name}`` match the rest of a path with its slashes, ``{id}`` one segment.
    :ivar methods: HEAD is served as GET, and OPTIONS lists the methods unless it has an entry.
    :ivar is_direct: whether connections execute its endpoint without a request of ``twisted.web``, for speed.
    """

    template: str
    methods: Mapping[bytes, RouteMethod]
    is_direct: bool = False

    def allowed(self) -> tuple[str, ...]:
        """Return the methods for the header ``Allow``."""
        methods = [method.decode("ascii") for method in self.methods if method != b"OPTIONS"]
        if "GET" in methods:
            methods.insert(methods.index("GET") + 1, "HEAD")
        return (*methods, "OPTIONS")


def with_slash(collection: HttpRoute, item: HttpRoute) -> HttpRoute:
    """Return the route of a collection with a slash at the end, such as ``/v1/kv/``.

    It is ambiguous: it could also be an item with an empty name. A request with parameters that only the collection has
    is for the collection. Any other gets the error for an empty name, so that a script with an unset variable does not
    read or delete everything.
    """

    def either(whole: RouteMethod, one: RouteMethod) -> RouteMethod:
        def serve(exchange: Exchange, parameters: Parameters) -> None:
            (one if one.query.issuperset(parameters) else whole).serve(exchange, parameters)

        return replace(whole, serve=serve)

    shared = {method: either(whole, item.methods[method]) for method, whole in collection.methods.items()}
    return HttpRoute(template=collection.template + "/", methods={**item.methods, **shared})
