"""The route ``POST /v1/calls``: several independent requests for single keys in one.

Each call is an exchange of its own with a handler of :mod:`raftkv.web.key_routes`. So it has the command, the response,
the metrics and the audit record that it has alone, and a write can be repeated alone under its sequence number.

A call whose result is ``null`` has had no effect, and has to be sent alone. That bounds the size of the response.
"""

from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftkv.access.caller_access import Access
from raftkv.access.overload import OverloadControl, overload_error
from raftkv.common.shared_calls import CALLS_PATH, MAX_CALLS
from raftkv.config import Limits
from raftkv.errors import BadRequest, KeyNotFound, RaftKVError, TooLarge
from raftkv.interfaces import Command, Record
from raftkv.web.combined_puts import AfterEvents
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import Exchange, ExchangeObserver, HttpResponse, json_response
from raftkv.web.http.request_parser import shown
from raftkv.web.json_documents import (
    bytes_field,
    check_structure,
    json_object,
    objects_field,
    refuse_unknown,
    text_field,
)
from raftkv.web.key_routes import KEY_PREFIX, KEY_ROUTE, KeyRoutes
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters, check_json_type, query_parameters
from raftkv.web.routes import Operation
from raftkv.web.store_access import Render, StoreAccess

MAX_REQUEST_BYTES: Final = 1024 * 1024
MAX_READ_BYTES: Final = 8 * 1024  #: of one value; a larger one would delay the other calls
#: The headers that a call can have, as its fields.
CALL_HEADERS: Final = ("Accept", "Content-Type", "If-Match", "If-None-Match", "X-Client-Id", "X-Lock", "X-Request-Seq")

_HEADER_NAMES: Final = {name: name.lower().encode() for name in CALL_HEADERS}
_FIELDS: Final = frozenset({"request", "body", "body_base64", *CALL_HEADERS})
_RESULT_HEADERS: Final = {b"Content-Type": "content-type", b"Retry-After": "retry-after"}
_INCREMENT: Final = "/v1/increment"
_KEY_METHODS: Final = (b"GET", b"PUT", b"DELETE")

_RenderRecord = Callable[[Exchange, bytes, Record], HttpResponse]
_Read = tuple["_Call", bytes, _RenderRecord]  # with its key


class CallRoutes:
    """Serves requests with several calls.

    :param observer: counts each call under its own route.
    """

    def __init__(
        self, limits: Limits, after_events: AfterEvents, overload: OverloadControl, observer: ExchangeObserver
    ) -> None:
        self._overload = overload
        self._observer = observer
        keys = _CallHandlers(_CombiningStore(limits, None, after_events))
        self._methods = {route.template: route.methods for route in app.routes_of(keys)}

    @app.route(CALLS_PATH, methods=["POST"])
    @Operation(
        "Make several independent calls for single keys",
        right="keys",
        body="json",
        document="Calls",
        response="CallResults",
        passes_overload=True,  # each call is refused by itself
        is_direct=True,
    )
    def serve(self, exchange: Exchange, parameters: Parameters) -> None:
        check_json_type(exchange.headers)
        if stray := [name for name in CALL_HEADERS[2:] if _HEADER_NAMES[name] in exchange.headers]:
            raise BadRequest(f"{stray[0]}: expected as a field of each call, not as a header")
        request = _SharedRequest(exchange)
        calls = request.parse()
        is_overloaded = self._overload.refuses(None, len(calls))
        for call in calls:
            call.observed_by(self._observer)
            method = self._methods[call.route][call.method]
            try:
                if is_overloaded and not method.passes_overload:
                    raise overload_error()
                method.serve(call, query_parameters(call.query, method.query))
            except Exception as error:
                fail(call, error)
        request.start_reads()


class _Call(Exchange):
    __slots__ = ("place", "request")

    place: int  # among the calls of its request
    request: _SharedRequest


class _CombiningStore(StoreAccess):
    def write_checked(self, exchange: Exchange, command: Command, render: Render) -> None:
        self.put(exchange, command, render)


class _CallHandlers(KeyRoutes):
    def _read(self, exchange: Exchange, key: bytes, parameters: Parameters, render: _RenderRecord) -> None:
        assert isinstance(exchange, _Call)  # for mypy
        exchange.request.add_read(exchange, key, render)


class _SharedRequest:
    """The calls of one request, which is answered when each has a result."""

    def __init__(self, exchange: Exchange) -> None:
        self._exchange = exchange
        self._access: Access = exchange.access
        self._pending: dict[int, _Call] = {}  # by place
        self._results: list[dict[str, object] | None] = []
        self._reads: list[_Read] = []
        self._served = 0

    def parse(self) -> list[_Call]:
        """Return the calls. None of them begins unless the whole document is well-formed."""
        exchange = self._exchange
        body, exchange.body = exchange.body, b""
        if len(body) > MAX_REQUEST_BYTES:
            raise TooLarge(f"body: {len(body)} bytes, at most {MAX_REQUEST_BYTES} are allowed here")
        check_structure(body, max_values=MAX_CALLS * (len(_FIELDS) + 2))
        documents = objects_field(json_object(body, ("calls",)), "calls")
        if len(documents) > MAX_CALLS:
            raise TooLarge(f"calls: found {len(documents)}, expected at most {MAX_CALLS}")
        if not documents:
            raise BadRequest("calls: missing or empty; expected a list of calls")
        calls = [self._call_of(document, place) for place, document in enumerate(documents)]
        self._pending, self._results = dict(enumerate(calls)), [None] * len(calls)
        exchange.is_reported = True  # the log of slow requests has its calls instead
        exchange.when_abandoned(self._abandon)
        return calls

    def _call_of(self, document: dict[str, Any], place: int) -> _Call:
        where = f"calls[{place}]."
        if not _FIELDS.issuperset(document):
            refuse_unknown(document, _FIELDS, where[:-1])
        line = text_field(document, "request", where).encode()
        method, _, target = line.partition(b" ")
        path, _, query = target.partition(b"?")
        is_key = method in _KEY_METHODS and path.startswith(KEY_PREFIX) and not (query and method == b"GET")
        if not is_key and (method != b"POST" or path != _INCREMENT.encode()):
            expected = f"GET without a query, PUT or DELETE of {KEY_ROUTE}, or POST {_INCREMENT}"
            raise BadRequest(f"{where}request: expected {expected}, found {shown(line)}")
        headers = {
            _HEADER_NAMES[name]: text_field(document, name, where).encode()
            for name in document
            if name in _HEADER_NAMES
        }
        body = bytes_field(document, "body", where) if "body" in document or "body_base64" in document else b""
        shared = self._exchange
        call = _Call(method, path, query, headers, body, shared.started, partial(self._answered, place), shared.peer)
        call.route = KEY_ROUTE if is_key else _INCREMENT
        call.access, call.request, call.place = self._access, self, place
        return call

    def add_read(self, call: _Call, key: bytes, render: _RenderRecord) -> None:
        """Take a valid read. It is declined now if possible, before a quota or the audit file has counted it."""
        if self._access.is_larger(key, MAX_READ_BYTES):
            self._end(call.place)
        else:
            self._reads.append((call, key, render))

    def start_reads(self) -> None:
        """Let the reads wait for one barrier."""
        reads, self._reads = self._reads, []
        self._access.read_each(reads, "linearizable", self._readable)

    def _readable(self, reads: Sequence[_Read], error: RaftKVError | None) -> None:
        get = None
        for call, key, render in reads:
            try:
                if error is not None:
                    raise error
                get = get or self._access.getter()
                if (record := get(key)) is None:
                    raise KeyNotFound(key)
                if len(record[0]) > MAX_READ_BYTES:  # it has grown during the barrier
                    self._end(call.place)
                else:
                    call.answer(render(call, key, record))
            except Exception as problem:
                fail(call, problem)

    def _answered(self, place: int, response: Any) -> None:
        result: dict[str, object] = {"status": response.status}
        for name, value in response.headers:
            if name in _RESULT_HEADERS:
                result[_RESULT_HEADERS[name]] = value.decode()
        try:
            result["body"] = response.body.decode()
        except UnicodeDecodeError:
            result["body_base64"] = b64encode(response.body).decode()
        self._results[place] = result
        self._served += 1
        self._end(place)

    def _end(self, place: int) -> None:
        if self._pending.pop(place, None) and not self._pending:
            self._access.count_requests(self._served - 1)  # the admission has counted one
            self._exchange.answer(json_response({"results": self._results}))

    def _abandon(self) -> None:
        pending, self._pending = self._pending, {}
        for call in pending.values():
            call.abandon()
