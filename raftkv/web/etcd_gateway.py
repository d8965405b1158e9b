"""etcd's JSON gateway: ``GET /version`` and the routes under ``/v3/``, or its older name ``/v3beta/``.

Only converts between HTTP and the messages of :class:`~raftkv.etcd.etcd_api.EtcdApi`, which also authorizes the calls.
"""

import json
import re
import sys
from binascii import b2a_base64
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from http import HTTPStatus
from itertools import chain, repeat
from typing import Any, Final

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from raftkv.access.overload import overload_error
from raftkv.access.reads.range_reads import STEP_RECORDS
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import Limits
from raftkv.errors import Overloaded, ShuttingDown, TooLarge
from raftkv.etcd import etcd_errors
from raftkv.etcd.cluster_service import minor_version
from raftkv.etcd.etcd_api import WAITING_METHODS, EtcdApi, passes_overload
from raftkv.etcd.etcd_calls import CallContext, Request, RequestStream, Response
from raftkv.etcd.etcd_errors import EtcdError, etcd_error
from raftkv.etcd.etcd_messages import FIELDS_PER_OPERATION, MESSAGES, METHODS, SMALL_REQUEST_BYTES, EtcdMethod
from raftkv.etcd.etcd_releases import is_release
from raftkv.etcd.response_memory import DOCUMENT_BYTES, SizedResponse
from raftkv.kvstore.command_checks import strict_operations
from raftkv.transport.bufferlimit import BufferLimit
from raftkv.transport.memory_account import SHORTAGE, MemoryAccount
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import JSON, Exchange, Headers, HttpResponse, json_lines, json_response
from raftkv.web.http.response_body import BodySource, ChunkedSource, OpenBodies, ResponseBody, StreamedResponse
from raftkv.web.json_documents import MAX_STRUCTURE_BYTES, check_structure
from raftkv.web.klein_app import app
from raftkv.web.request_parameters import Parameters
from raftkv.web.routes import Handler, Operation

_Respond = Callable[[Response | EtcdError], None]

GATEWAY_PREFIX: Final = (b"/v3/", b"/v3beta/")  #: for ``startswith``

HTTP_STATUSES: Final = {
    etcd_errors.INVALID_ARGUMENT: 400,
    etcd_errors.OUT_OF_RANGE: 400,
    etcd_errors.UNAUTHENTICATED: 401,
    etcd_errors.PERMISSION_DENIED: 403,
    etcd_errors.NOT_FOUND: 404,
    etcd_errors.FAILED_PRECONDITION: 412,
    etcd_errors.RESOURCE_EXHAUSTED: 429,
    etcd_errors.UNIMPLEMENTED: 501,
    etcd_errors.UNAVAILABLE: 503,
    etcd_errors.DEADLINE_EXCEEDED: 504,
}
_STREAM_HEADERS: Final[Headers] = (*JSON, (b"X-Accel-Buffering", b"no"))  # nginx would delay the messages
_STEP_BYTES: Final = 512 * 1024
_VALUE_BYTES: Final = 16  # of punctuation and indentation, for each value that a request may have
_BYTE_ORDER_MARK: Final = b"\xef\xbb\xbf"
_SPACE: Final = re.compile(r"\s*")
# Stands for the records of a long range while the rest of a response is encoded. No record has this version.
_PLACEHOLDER: Final = {"version": -1}
_ENCODED_PLACEHOLDER: Final = b'{"version":"-1"}'
_HEADER: Final = b'{"header":{"cluster_id":"%d","member_id":"%d","revision":"%d","raft_term":"%d"}'
_RECORD: Final = b',"kvs":[{"key":"%b","create_revision":"%d","mod_revision":"%d","version":"%d","value":"%b"}]'
_ONE_RECORD: Final = b"%b" + _RECORD + b',"count":"1"}\n'
_METHODS_BY_PATH: Final = {path: method for method in METHODS.values() for path in method.gateway_paths}


def _route_each_method[H: Handler](handler: H) -> H:
    """Route the paths of all methods of etcd's API, which gRPC serves from the same list."""
    for path in _METHODS_BY_PATH:
        app.route(path, methods=["POST"])(handler)
    return handler


class EtcdGateway:
    """Serves etcd's API as JSON.

    :param refuses: returns whether an overload refuses the present request, given a function that may exempt it.
    """

    def __init__(
        self,
        api: EtcdApi,
        limits: Limits,
        account: MemoryAccount,
        clock: IReactorTime,
        open_bodies: OpenBodies,
        refuses: Callable[[Callable[[], bool]], bool],
    ) -> None:
        self._refuses = refuses
        self._open_bodies = open_bodies
        self._api = api
        self._limits = limits
        self._turns = TurnBudget(clock)
        self._responses = account.responses
        self._unsent: BufferLimit[_LongResponse] = BufferLimit(
            lambda: sys.maxsize, _LongResponse.drop, account.responses
        )

    @app.route("/version", methods=["GET"])
    @Operation("The version of etcd's API", right="public")
    def version(self, exchange: Exchange, parameters: Parameters) -> None:
        minor = minor_version(self._api.version)
        versions = {"etcdserver": self._api.version, "etcdcluster": minor}
        if int(minor.split(".")[1]) >= 6:  # some clients of older versions refuse an unknown field
            versions["storage"] = minor
        exchange.answer(json_response(versions))

    @_route_each_method
    @Operation("A call of etcd's API", right="etcd", body="json", checks_query=False, is_direct=True)
    def serve(self, exchange: Exchange, parameters: Parameters) -> None:
        method = _METHODS_BY_PATH[exchange.route]
        passes = partial(is_release, method, exchange.body, lambda body: self._requests(method, body)[0], self._limits)
        if not passes_overload(method.path, exchange.body) and self._refuses(passes):
            exchange.answer(gateway_error(etcd_error(overload_error())))
            return
        context = context_of(exchange)
        if len(exchange.body) <= SMALL_REQUEST_BYTES:
            self._serve(method, exchange, context)
            return

        def admitted(refusal: EtcdError | None) -> None:
            try:
                if refusal is None:
                    self._serve(method, exchange, context)
                elif method.streams_responses:
                    _JsonLines(exchange, method, 0).end(refusal)
                else:
                    exchange.answer(gateway_error(refusal))
            except Exception as error:
                fail(exchange, error)  # the caller serves other requests too

        self._api.admit_large(method.path, len(exchange.body), context, admitted)

    def _serve(self, method: EtcdMethod, exchange: Exchange, context: CallContext) -> None:
        try:
            requests = self._requests(method, exchange.body)
        except EtcdError as error:
            exchange.answer(gateway_error(error))
            return
        exchange.body = b""  # free the memory: the requests have their own copy
        if method.streams_responses:
            lines = _JsonLines(exchange, method, self._limits.watch_buffer_bytes)
            lines.serve(self._api.open(method.path, context, lines), requests)
        elif method.path in WAITING_METHODS:
            waiting = _WaitingCall(self._open_bodies, partial(self._respond, exchange, method))
            waiting.begin(partial(self._api.call, method.path, requests[0], context))
            exchange.when_abandoned(waiting.abandon)
        else:
            exchange.subject = requests[0]
            respond = partial(self._respond, exchange, method)
            exchange.when_abandoned(self._api.call(method.path, requests[0], context, respond))

    def _requests(self, method: EtcdMethod, body: bytes) -> list[Request]:
        """Return the messages in a body, at least one."""
        max_values = FIELDS_PER_OPERATION * strict_operations(self._limits)
        try:
            if len(body) > max_values:
                check_structure(body, max(MAX_STRUCTURE_BYTES, _VALUE_BYTES * max_values), max_values=max_values)
            try:
                requests = [method.request.from_json(msgspec.json.decode(body))]
            except msgspec.DecodeError:
                requests = [method.request.from_json(each) for each in _documents(body)]
        except TooLarge as error:
            raise etcd_error(error) from None
        except (ValueError, RecursionError) as error:
            raise EtcdError(etcd_errors.INVALID_ARGUMENT, f"invalid request: {error}") from None
        if len(requests) > 1 and not method.streams_requests:
            raise EtcdError(etcd_errors.INVALID_ARGUMENT, "invalid request: expected one JSON object, got several")
        if len(body) > SMALL_REQUEST_BYTES:
            max_bytes = method.max_request_bytes(self._limits)
            if any(each.ByteSize() > max_bytes for each in requests):
                raise etcd_errors.request_too_large(method, self._limits)
        return requests or [method.request.create()]

    def _respond(self, exchange: Exchange, method: EtcdMethod, outcome: Response | EtcdError) -> None:
        try:
            if isinstance(outcome, EtcdError):
                exchange.answer(gateway_error(outcome))
                return
            if body := _plain_json(outcome):
                exchange.answer(HttpResponse(200, JSON, body))
                return
            long_ranges = _take_long_ranges(outcome)
            body = json_lines([method.response.to_json(outcome)])
            if long_ranges:
                size_bytes = (
                    outcome.size_bytes if isinstance(outcome, SizedResponse) else sum(map(_memory_bytes, long_ranges))
                )
                long = _LongResponse(_pieces(body, long_ranges), self._unsent)
                self._unsent.update(long, min(size_bytes, self._responses.size_bytes // 2))  # alone, it has to fit
                source = ChunkedSource(partial(self._next_piece, long), long.drop)
                exchange.stream(StreamedResponse(200, JSON, source))
            else:
                exchange.answer(HttpResponse(200, JSON, body))
        except Exception as error:
            fail(exchange, error)  # the caller serves other requests too

    def _next_piece(self, long: _LongResponse) -> Deferred[bytes | None]:
        turn: Deferred[None] = Deferred()
        self._turns.later(partial(turn.callback, None))
        return turn.addCallback(lambda _: long.next_piece())


def context_of(exchange: Exchange) -> CallContext:
    """Return the metadata of a request."""
    headers = exchange.headers
    return CallContext(
        headers.get(b"authorization") or headers.get(b"grpc-metadata-token", b""),
        headers.get(b"grpc-metadata-hasleader") == b"true",
        exchange.peer,
        False,
        headers.get(b"host", b""),
    )


def gateway_error(error: EtcdError) -> HttpResponse:
    """Return the response of a failed unary call."""
    document = {"error": error.message, "message": error.message, "code": error.code}
    if error.limit:
        document["limit"] = error.limit
    return json_response(document, HTTP_STATUSES.get(error.code, 500))


def _plain_json(response: Response) -> bytes:
    """Return the JSON for a plain put or read, three times as fast as ``to_json``; empty for other responses."""
    header = response["header"]
    revision, term = header["revision"], header["raft_term"]
    if not revision or not term:
        return b""
    head = _HEADER % (header["cluster_id"], header["member_id"], revision, term)
    if len(response) == 1:
        return head + b"}\n"
    if len(response) != 3 or response.get("count") != 1 or not response.get("kvs"):
        return b""
    (record,) = response["kvs"]
    if record["lease"] or not record["value"]:
        return b""
    key, value = b2a_base64(record["key"], newline=False), b2a_base64(record["value"], newline=False)
    return _ONE_RECORD % (head, key, record["create_revision"], record["mod_revision"], record["version"], value)


def _documents(body: bytes) -> Iterator[Any]:
    """Yield JSON documents that follow each other, with or without white space."""
    text, position, decoder = body.removeprefix(_BYTE_ORDER_MARK).decode(), 0, json.JSONDecoder()
    while (space := _SPACE.match(text, position)) and space.end() < len(text):
        document, position = decoder.raw_decode(text, space.end())
        yield document


def _ranges_in(response: Response) -> list[tuple[Response, str]]:
    """Return the responses that have lists of records, with the name of that field; also those in transactions."""
    if "responses" in response:
        return [found for each in response["responses"] for part in each.values() for found in _ranges_in(part)]
    return [(response, field) for field in ("kvs", "prev_kvs") if response.get(field)]


def _steps(records: Iterable[Response]) -> Iterator[list[Response]]:
    """Divide records into as many as one turn of the reactor can encode."""
    step: list[Response] = []
    size_bytes = 0
    for record in records:
        if len(step) >= STEP_RECORDS or size_bytes >= _STEP_BYTES:
            yield step
            step, size_bytes = [], 0
        step.append(record)
        size_bytes += len(record["key"]) + len(record["value"])
    yield step


def _take_long_ranges(response: Response) -> list[list[Response]]:
    """If the records of a response take several steps, replace their lists by placeholders and return them."""
    if "responses" not in response and len(response.get("kvs") or response.get("prev_kvs", ())) < 2:
        return []
    ranges = _ranges_in(response)
    lists = [each[field] for each, field in ranges]
    if len(next(_steps(chain(*lists)))) == sum(map(len, lists)):
        return []
    for each, field in ranges:
        each[field] = [_PLACEHOLDER]
    return lists


def _memory_bytes(records: list[Response]) -> int:
    return sum([len(record["key"]) + len(record["value"]) + DOCUMENT_BYTES for record in records])


def _pieces(body: bytes, long_ranges: list[list[Response]]) -> Iterator[tuple[bytes, int]]:
    """Yield a body in pieces, with records instead of its placeholders; each with the memory that it has freed."""
    to_json = MESSAGES["KeyValue"].to_json
    *befores, end = body.split(_ENCODED_PLACEHOLDER)
    for before, records in zip(befores, long_ranges, strict=True):
        records.reverse()
        for number, step in enumerate(_steps(map(records.pop, repeat(-1, len(records))))):
            yield (b"," if number else before) + msgspec.json.encode([*map(to_json, step)])[1:-1], _memory_bytes(step)
    yield end, 0


class _LongResponse:
    """The pieces of a body that wait for the client.

    :param unsent: counts their records, and drops them if the memory is needed.
    """

    def __init__(self, pieces: Iterator[tuple[bytes, int]], unsent: BufferLimit[_LongResponse]) -> None:
        self._pieces: Iterator[tuple[bytes, int]] | None = pieces
        self._unsent = unsent

    def next_piece(self) -> bytes | None:
        """Return the next piece; ``None`` after the last one.

        :raises Overloaded: the rest was dropped.
        """
        if self._pieces is None:
            raise Overloaded(f"unread responses exceed {SHORTAGE}")
        piece, freed_bytes = next(self._pieces, (None, 0))
        left_bytes = max(self._unsent.bytes_of(self) - freed_bytes, 0)
        self._unsent.update(self, 0)  # to the end of the order of eviction
        self._unsent.update(self, left_bytes)
        return piece

    def drop(self) -> None:
        """Free the rest."""
        self._pieces = None
        self._unsent.update(self, 0)


class _WaitingCall:
    """A call that waits for a lock. If the server stops, it is answered at once instead of delaying the stop."""

    def __init__(self, open_bodies: OpenBodies, respond: _Respond) -> None:
        self._open_bodies = open_bodies
        self._respond = respond
        self._cancel: Callable[[], None] = lambda: None

    def begin(self, call: Callable[[_Respond], Callable[[], None]]) -> None:
        if self._open_bodies.are_stopping:
            self.stop()
        else:
            self._open_bodies.add(self)
            self._cancel = call(self._done)

    def abandon(self) -> None:
        self._open_bodies.discard(self)
        self._cancel()

    def stop(self) -> None:
        self._cancel()
        self._done(etcd_error(ShuttingDown()))

    def _done(self, outcome: Response | EtcdError) -> None:
        self._open_bodies.discard(self)
        self._respond(outcome)


class _JsonLines(BodySource):
    """Sends each message of a stream as one line and one chunk: some clients split by lines, others by chunks.

    Implements :class:`~raftkv.etcd.etcd_calls.ResponseSink`. The headers wait for the first message, so that an early
    error has its HTTP status.
    """

    def __init__(self, exchange: Exchange, method: EtcdMethod, buffer_bytes: int) -> None:
        self._exchange = exchange
        self._to_json = method.response.to_json
        self._buffer_bytes = buffer_bytes
        self._stream: RequestStream | None = None
        self._body: ResponseBody | None = None
        self._unsent: list[bytes] = []  # until the connection provides the body
        self._has_ended = False

    def serve(self, stream: RequestStream, requests: list[Request]) -> None:
        """Pass the requests to the stream that sends its responses here."""
        self._stream = stream
        self._exchange.when_abandoned(stream.close)
        for request in requests:
            stream.receive(request)
        stream.half_close()

    def send(self, response: Response) -> bool:
        self._write({"result": self._to_json(response)})
        return self._body is not None and self._body.is_writable

    def send_framed(self, pieces: list[bytearray]) -> bool:
        self._unsent += map(bytes, pieces)
        self._flush()
        return self._body is not None and self._body.is_writable

    def end(self, error: EtcdError | None) -> None:
        if error is not None:
            status = HTTPStatus(HTTP_STATUSES.get(error.code, 500))
            fields = {"grpc_code": error.code, "http_code": status.value, "message": error.message}
            if error.limit:
                fields["limit"] = error.limit
            document = {"error": {**fields, "http_status": status.phrase}}
            if self._exchange.is_answered:
                self._write(document)
            else:
                self._exchange.answer(json_response(document, status.value))
        elif not self._exchange.is_answered:
            self._exchange.answer(HttpResponse(200, JSON, b""))
        self._has_ended = True
        self._flush()

    def resume(self, body: ResponseBody) -> None:
        self._body = body
        self._flush()
        if self._stream is not None:
            self._stream.resume()

    def gone(self) -> None:
        if self._stream is not None:
            self._stream.close()

    def stopping(self) -> None:
        self.gone()
        self.end(etcd_error(ShuttingDown()))

    def _write(self, document: object) -> None:
        self._unsent.append(json_lines([document]))
        if not self._exchange.is_answered:
            self._exchange.stream(StreamedResponse(200, _STREAM_HEADERS, self, buffer_bytes=self._buffer_bytes))
        self._flush()

    def _flush(self) -> None:
        if self._body is not None:
            lines, self._unsent = self._unsent, []
            for line in lines:
                self._body.write(line)
            if self._has_ended:
                self._body.finish()
