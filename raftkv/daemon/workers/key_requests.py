"""Runs the routes for single keys in an HTTP worker, up to the point at which they need the store.

Only the plain form of a request is recognised. The node gets the bytes of any other, including all invalid ones.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final, cast

from raftkv.config import Limits
from raftkv.errors import KeyNotFound, RaftKVError
from raftkv.interfaces import Command, Consistency, Record
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.web.host_check import is_from_browser
from raftkv.web.http.error_responses import error_response
from raftkv.web.http.exchange import Exchange, HttpResponse
from raftkv.web.http.request_parser import parse_headers, parse_request_line
from raftkv.web.key_routes import KeyRoutes
from raftkv.web.klein_app import app
from raftkv.web.request_credentials import NAMESPACE_PATH, credentials_of, split_namespace
from raftkv.web.request_parameters import Parameters, consistency_of, max_stale_of, number_of, query_parameters
from raftkv.web.routes import HttpRoute
from raftkv.web.store_access import Render, StoreAccess

MAX_REQUEST_BYTES: Final = 64 * 1024  #: the node reads larger ones, and counts them against its limit on buffers

_METHODS: Final = (b"GET /", b"PUT /", b"POST /", b"DELETE /")
_MAX_HEAD_BYTES: Final = 8192


class KeyRequest(Exchange):
    """A request that a route has turned into an operation. It is answered through ``render``.

    :ivar kind: the fields of :class:`~raftkv.daemon.workers.worker_link.BatchKind`.
    :ivar operation: the command; for a read, key and revision.
    :ivar render: returns the response, given the command's result, or the record or ``None``.
    """

    __slots__ = ("consistency", "kind", "max_stale_seconds", "operation", "render")

    kind: tuple[Any, ...]
    operation: tuple[Any, ...]
    render: Callable[[Any], HttpResponse]

    def __init__(self, method: bytes, path: bytes, query: bytes, headers: Mapping[bytes, bytes], body: bytes) -> None:
        self.method = method
        self.path = path
        self.query = query
        self.headers = headers
        self.body = body
        self.consistency: Consistency | None = None
        self.max_stale_seconds: float | None = None


class _RecordingStore(StoreAccess):
    def write_checked(self, exchange: Exchange, command: Command, render: Render) -> None:
        request = cast(KeyRequest, exchange)
        request.operation, request.render = self._wrapped(exchange, command), render

    put = write_checked


def _serve(route: HttpRoute, request: KeyRequest) -> None:
    method = route.methods[request.method]
    method.serve(request, query_parameters(request.query, method.query))


class KeyRequestParser(KeyRoutes):
    """The routes for single keys, with reads and writes that are recorded instead of executed."""

    def __init__(self, limits: Limits) -> None:
        super().__init__(_RecordingStore(limits))
        self.limits = replace(limits)  # a reload may change the original
        self._app = app.serving(app.routes_of(self), _serve)
        self._max_head_bytes = min(_MAX_HEAD_BYTES, limits.max_header_bytes)
        self._max_body_bytes = min(MAX_REQUEST_BYTES, limits.max_value_bytes, limits.max_body_bytes)

    def parse(self, data: bytes) -> KeyRequest | bool:
        """Return the request if the data is exactly one; otherwise whether to wait for the rest of its body."""
        end = data.find(b"\r\n\r\n", 0, self._max_head_bytes) if data.startswith(_METHODS) else -1
        if end < 0:
            return False
        line_end, namespace = data.find(b"\r\n"), DEFAULT_NAMESPACE
        try:
            verb, target, minor, _ = parse_request_line(data, 0, line_end)
            path, _, query = target.partition(b"?")
            endpoint = self._app.direct_endpoint(verb, path)
            if endpoint is None or minor != b"1":
                return False
            if path.startswith(NAMESPACE_PATH):
                namespace, path = split_namespace(path)
            head = _plain_head(data[line_end + 2 : end])
            if head is None or head[0] > self._max_body_bytes:
                return False
            length, headers, token = head
            body = data[end + 4 :]
            if len(body) != length:
                return len(body) < length and len(data) <= _MAX_HEAD_BYTES
            request = KeyRequest(verb, path, query, headers, body)
            self._app.execute_endpoint(endpoint, request)  # type: ignore[arg-type]  # our endpoints take this request
        except RaftKVError:
            return False  # the node reports it, after it has checked the credentials
        host = headers[b"host"]
        request.kind = token, host, namespace, endpoint, verb, request.consistency, request.max_stale_seconds
        return request

    def _read(
        self,
        exchange: Exchange,
        key: bytes,
        parameters: Parameters,
        render: Callable[[Exchange, bytes, Record], HttpResponse],
    ) -> None:
        def respond(record: Record | None) -> HttpResponse:
            return render(exchange, key, record) if record else error_response(KeyNotFound(key), is_write=False)

        request = cast(KeyRequest, exchange)
        request.operation = key, number_of(parameters, "revision") if "revision" in parameters else 0
        request.render = respond
        request.consistency = consistency_of(parameters) if "consistency" in parameters else "linearizable"
        if "max_stale" in parameters:
            request.max_stale_seconds = max_stale_of(parameters, request.consistency)


@lru_cache(maxsize=256)
def _plain_head(block: bytes) -> tuple[int, Mapping[bytes, bytes], bytes] | None:
    """Return the length of the body, the headers and the token; ``None`` if the node has to see the headers."""
    head = parse_headers(block)
    headers = head.headers
    if not head.has_host or head.is_chunked or head.expects_continue or head.says_close or is_from_browser(headers):
        return None
    if b"if-match" in headers or b"if-none-match" in headers:
        return None  # the node could not derive the status for its metrics from the outcome
    if b"x-raft-if-peers" in headers:
        return None  # only the node knows its members
    credentials = credentials_of(headers)
    return None if credentials.user else (head.content_length, headers, credentials.token)
