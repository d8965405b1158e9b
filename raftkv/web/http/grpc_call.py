"""One gRPC call of etcd's API: its metadata, its messages and its status.

:class:`~raftkv.etcd.etcd_api.EtcdApi` answers the messages, and :mod:`raftkv.web.http.grpc_connection` has the limits
that the calls of a connection share.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, Final, Protocol, cast
from urllib.parse import quote

from google.protobuf.message import DecodeError
from twisted.logger import Logger

from raftkv.access.overload import overload_error
from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import LIMIT_KEYS, Limits
from raftkv.etcd import etcd_errors as codes
from raftkv.etcd.etcd_api import WAITING_METHODS, EtcdApi, passes_overload
from raftkv.etcd.etcd_calls import CallContext, RequestStream, Response
from raftkv.etcd.etcd_errors import EtcdError, etcd_error, request_too_large, server_error
from raftkv.etcd.etcd_messages import (
    FIELDS_PER_OPERATION,
    METHODS,
    PREFIX_BYTES,
    RANGE_STREAM,
    SMALL_REQUEST_BYTES,
    EtcdMethod,
)
from raftkv.etcd.etcd_releases import is_release
from raftkv.etcd.response_memory import DOCUMENT_BYTES, EncodedResponse, SizedResponse
from raftkv.kvstore.command_checks import strict_operations
from raftkv.transport.scheduler import LATE_RENEWAL_SECONDS, Lane, Place
from raftkv.web.etcd_gateway import HTTP_STATUSES
from raftkv.web.http.exchange import READING_METHODS, Exchange, HttpResponse
from raftkv.web.http2.header_compression import encode_fields, encode_response_head
from raftkv.web.http2.http2_frames import FRAME_BYTES, MAX_31_BITS, Http2Code
from raftkv.web.http2.http2_session import PIECE_BYTES, Http2Session, Http2Stream
from raftkv.web.http_api import Api
from raftkv.web.request_observer import LONG_ROUTES

CALL_BYTES: Final = 1024  #: what a call that waits for its message counts as, in addition to the received part
MAX_TOKEN_BYTES: Final = 2048  #: a call keeps no more of a token; valid ones are much shorter
MAX_ERROR_CHARACTERS: Final = 500  #: so that the trailers fit into one frame, and into the limit of clients
STEP_BYTES: Final = 1024 * 1024  #: of a long response that are encoded in one step

_CANCELLED_STATUS: Final = 499  # as in nginx
_PATIENT_SECONDS: Final = 0.02  # after this wait, the reset of a call is no part of a flood
_DEADLINE_RESET_COST: Final = 0.1  # a busy node reads calls together with the resets for their deadlines
_NEARLY: Final = 0.9  # the client's reset for a deadline can arrive before our measure of it has passed
_STEP_RECORDS: Final = 400
_UNCUT_BYTES: Final = 8 * PIECE_BYTES  # of a response that is queued in one piece
_METHODS: Final = {path.encode(): method for path, method in METHODS.items()}
_MEMBER_LIST: Final = METHODS["/etcdserverpb.Cluster/MemberList"]
_KEEP_ALIVE: Final = METHODS["/etcdserverpb.Lease/LeaseKeepAlive"]
_STREAMING_METHODS: Final = {path for path, method in METHODS.items() if method.streams_responses}
_ENDLESS_METHODS: Final = WAITING_METHODS | (_STREAMING_METHODS - {RANGE_STREAM})
#: Those with long responses. Their reads are refused before they are encoded.
_WRITING_METHODS: Final = ("/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/Txn")
_MAX_HOST_BYTES: Final = 260  # a name of DNS with a port
#: An unknown method with one request, whose clients use another method if they get the status ``Unimplemented``.
_WITH_FALLBACK: Final = b"/grpc.health.v1.Health/Watch"
_CONTENT_TYPE: Final = b"application/grpc"
_OTHER_CONTENT_TYPE: Final = re.compile(rb"application/grpc(\+proto)?\s*(;|$)", re.IGNORECASE)
_TIMEOUT: Final = re.compile(rb"([0-9]+)([HMSmun])")
_UNIT_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_UNESCAPED: Final = bytes(range(32, 127)).replace(b"%", b"")

_HEAD: Final = encode_response_head(200, _CONTENT_TYPE)
_SUCCESS: Final = encode_fields((b"grpc-status", b"0"))
STOPPED: Final = server_error(codes.UNAVAILABLE, "server stopped")
_NOT_READ: Final = server_error(codes.UNAVAILABLE, "the responses of this call were not read in time")


def _trailers(error: EtcdError) -> bytes:
    fields = [(b"grpc-status", b"%d" % error.code), (b"grpc-message", _escaped(error.message))]
    return encode_fields(*fields, *([(b"raftkv-limit", _escaped(error.limit))] if error.limit else ()))


def _escaped(text: str) -> bytes:
    return quote(text[:MAX_ERROR_CHARACTERS].strip(), safe=_UNESCAPED, errors="replace").encode()


_OVERLOADED: Final = _HEAD + _trailers(etcd_error(overload_error()))


def _count_records(response: Response) -> int:
    if "responses" in response:
        return sum(_count_records(part) for each in response["responses"] for part in each.values())
    records = response.get("kvs") or response.get("prev_kvs") or response.get("leases")
    return len(records) if records else int("prev_kv" in response)


class CallHost(Protocol):
    """What a call uses of its connection, which documents the methods.

    :ivar received_seconds: when the processing of the present input began.
    :ivar waited_seconds: how long that input has waited to be read.
    :ivar last_context: that of the latest call; the next one usually has the same.
    :ivar incomplete_bytes: of the calls that wait for a message.
    :ivar encoded_bytes: of the long responses that are being encoded.
    :ivar records_at_once: a response with more is encoded in steps; 0 while much output waits.
    :ivar interrupted: the call that has more messages than fitted into the last turn.
    :ivar postponed: begins the call that waits for the keepalives of other connections.
    :ivar refuses_waits: whether it begins no call that may never end, since the server is stopping.
    :ivar is_closed: whether it has stopped serving. The socket may still be open.
    """

    api: Api
    etcd: EtcdApi
    limits: Limits
    session: Http2Session
    turns: TurnBudget
    place: Place
    received_seconds: float
    waited_seconds: float
    last_context: CallContext
    incomplete_bytes: int
    encoded_bytes: int
    records_at_once: int
    interrupted: GrpcCall | None
    postponed: Callable[[], None] | None
    refuses_waits: bool
    is_closed: bool

    def check_turn(self) -> None: ...

    def postpone(self, begin: Callable[[], None]) -> None: ...

    def begin_postponed(self) -> None: ...

    def flush(self) -> None: ...

    def flush_soon(self) -> None: ...

    def resume_soon(self, call: GrpcCall) -> None: ...

    def count_unread(self) -> None: ...

    def report(self, route: str, status: int, started: float, size_bytes: int, is_stream: bool) -> float: ...


class GrpcCall(Http2Stream):
    """One call. For a method that streams, it is the :class:`~raftkv.etcd.etcd_calls.BinarySink`.

    :ivar route: the method's path, for metrics and the access log.
    :ivar incomplete_since: when the message that is arriving began.
    :ivar is_silent: whether it is a stream without any request so far.
    """

    __slots__ = (
        *("_abandon", "_connection", "_context", "_counted_bytes", "_encoded_bytes", "_input", "_is_full", "_is_over"),
        *("_method", "_requests", "_sent_bytes", "_started", "_timeout", "incomplete_since", "is_silent", "route"),
        *("_arrived", "_progress", "_refusal", "_request", "_request_bytes", "_reserved_bytes", "_skipped_bytes"),
    )

    _log = Logger()
    _method: EtcdMethod
    _context: CallContext
    _refusal: EtcdError  # of a request that is skipped

    def __init__(self, connection: CallHost) -> None:
        self._connection = connection
        self._started = connection.received_seconds
        self.route = "other"
        self.incomplete_since: float | None = None
        self.is_silent = self._is_over = self._is_full = False
        self._sent_bytes = self._counted_bytes = self._encoded_bytes = self._reserved_bytes = 0
        self._skipped_bytes = 0  # that remain of a refused request
        self._arrived = inf  # when the only request was complete
        self._request: object = None
        self._timeout = b""
        self._progress: tuple[float, int] | None = None  # when the queue last moved, and its total at that time
        self._input: bytearray | None = None
        self._requests: RequestStream | None = None
        self._abandon: Callable[[], None] | None = None

    def deadline(self, share: float = 1.0) -> float:
        """Return when the client's deadline, or a share of it, passes. A malformed one is ignored."""
        found = _TIMEOUT.fullmatch(self._timeout)
        return inf if found is None else self._started + share * int(found[1]) * _UNIT_SECONDS[found[2]]

    def reset_cost(self) -> float:
        if self._connection.received_seconds >= self._started + _PATIENT_SECONDS:
            return 0
        return _DEADLINE_RESET_COST if self._timeout else 1

    def stalled_seconds(self, now_seconds: float) -> float:
        """Return for how long the client has left the window of this stream closed, as far as these calls have seen."""
        if self.queue is None:
            return 0.0
        # A window of a few bytes now and then is no progress.
        if self._progress is None or self.dequeued_bytes - self._progress[1] >= FRAME_BYTES:
            self._progress = (now_seconds, self.dequeued_bytes)
        return now_seconds - self._progress[0] if self.window_bytes <= 0 else 0.0

    @property
    def is_stream(self) -> bool:
        """Whether the API may send it more responses."""
        return self._requests is not None

    @property
    def may_never_end(self) -> bool:
        """Whether it waits for something else than the store."""
        return self.route in _ENDLESS_METHODS

    # -- requests -----------------------------------------------------------------------------------------------------

    def headers_received(self, headers: dict[bytes, bytes]) -> None:
        content_type = headers.get(b"content-type", b"")
        is_grpc = content_type == _CONTENT_TYPE or _OTHER_CONTENT_TYPE.match(content_type)
        if not is_grpc or headers.get(b":method") != b"POST":
            self._serve_plain(headers)
            return
        path = headers.get(b":path", b"")
        method = _METHODS.get(path)
        if method is None:
            self._refusal = EtcdError(codes.UNIMPLEMENTED, f"unknown method {path[:100].decode('latin-1')!a}")
            if path == _WITH_FALLBACK:
                self._skipped_bytes, self.incomplete_since = SMALL_REQUEST_BYTES, self._started
                self._count_input(CALL_BYTES)
            else:
                self.end(self._refusal)
            return
        self._method, self.route = method, method.path
        if b"origin" in headers:
            self.end(server_error(codes.PERMISSION_DENIED, "permission denied"))
            return
        if self._connection.refuses_waits and method.path in _ENDLESS_METHODS:
            self.end(STOPPED)
            return
        self._timeout = headers.get(b"grpc-timeout", b"")[:32]  # most calls end before it has to be parsed
        token = headers.get(b"token") or headers.get(b"authorization", b"")
        requires_leader = headers.get(b"hasleader") == b"true"
        connection = self._connection
        context = connection.last_context
        if token != context.token or requires_leader is not context.requires_leader:
            context = CallContext(token[:MAX_TOKEN_BYTES], requires_leader, context.peer, is_binary=True)
            connection.last_context = context
        if method is _MEMBER_LIST:
            context = replace(context, host=headers.get(b":authority", b"")[:_MAX_HOST_BYTES])
        self._context = context
        self._counted_bytes = CALL_BYTES
        connection.incomplete_bytes += CALL_BYTES
        if method.streams_requests:
            self.is_silent = True
            if method is _KEEP_ALIVE:
                connection.place.lane = Lane.RENEWALS
            self._open()
            connection.check_turn()
        else:
            self.incomplete_since = self._started

    def _serve_plain(self, headers: dict[bytes, bytes]) -> None:
        """Answer a request that is not gRPC. A proxy checks the health of a node with the protocol that it forwards."""
        connection, method = self._connection, headers.get(b":method", b"")
        path, _, query = headers.get(b":path", b"").partition(b"?")
        route = connection.api.probes.get(path)
        is_probe = route is not None and method in READING_METHODS
        if not is_probe and connection.last_context.peer.is_tls and b"grpc" not in headers.get(b"content-type", b""):
            # tls.preferHTTP2 has made the choice. Browsers and curl repeat the request with HTTP/1.1.
            self._release()
            connection.session.refuse(self, Http2Code.HTTP_1_1_REQUIRED)
            connection.flush_soon()
            return
        if route is None or not is_probe:
            text = "HTTP/2 serves only gRPC and health checks; use HTTP/1.1 for other requests"
            self._finish(
                encode_response_head(415, _CONTENT_TYPE) + _trailers(EtcdError(codes.INVALID_ARGUMENT, text)), 415
            )
            return

        def send(response: Any) -> None:
            status, fields, body = cast(HttpResponse, response)
            head = encode_response_head(status, dict(fields).get(b"Content-Type", b"text/plain"))
            self._release()
            if body and method != b"HEAD":
                connection.session.send(self, head, body)
            connection.session.end(self, b"" if self.has_responded else head)
            connection.flush_soon()

        connection.place.expects_probe = True
        headers.setdefault(b"host", headers.get(b":authority", b""))
        peer = connection.last_context.peer
        connection.api.serve(route, Exchange(method, path, query, headers, b"", self._started, send, peer))

    def _open(self) -> RequestStream:
        requests = self._connection.etcd.open(self.route, self._context, self)
        if not self._is_over:
            self._requests, self._abandon = requests, requests.close
        return requests

    def data_received(self, data: bytes) -> None:
        if self._is_over:
            return
        if self._skipped_bytes:
            self._skip(len(data))
            return
        if not self._input:
            size_bytes = int.from_bytes(data[:PREFIX_BYTES])
            is_whole = size_bytes == len(data) - PREFIX_BYTES and size_bytes <= self._connection.limits.max_body_bytes
            if is_whole and not self.is_receiving and not self._method.streams_requests:
                self._serve(data[PREFIX_BYTES:])  # the usual call, in one frame
                return
            if is_whole and self.is_receiving and self._requests is not None and not self.is_silent:
                self._pass_on(data[PREFIX_BYTES:], self._requests)  # the usual message of a stream
                return
            self._input = bytearray()
        self._input += data
        self.read_input()

    def read_input(self) -> None:
        """Process the complete messages, as far as this turn of the reactor has time."""
        try:
            if self._input is not None and self._requests is not None:
                self._read_stream(self._input, self._requests)
            elif self._input is not None:
                self._read_single(self._input)
        except EtcdError as error:
            self.fail(error)

    def _end_of_message(self, data: bytearray, max_bytes: int) -> int:
        """Return where the first message ends, which may be after the end of the data."""
        if len(data) < PREFIX_BYTES:
            return PREFIX_BYTES
        if data[0]:
            raise EtcdError(codes.UNIMPLEMENTED, "compressed messages are not supported")
        size_bytes = int.from_bytes(data[:PREFIX_BYTES])
        if size_bytes > max_bytes:
            raise request_too_large(self._method, self._connection.limits)
        return PREFIX_BYTES + size_bytes

    def _skip(self, size_bytes: int) -> None:
        """Refuse a request after its end: a proxy that is still sending it would cancel the call instead."""
        self._skipped_bytes -= size_bytes
        if self._skipped_bytes <= 0 or not self.is_receiving:
            self.fail(self._refusal)

    def _read_single(self, data: bytearray) -> None:
        size_bytes, limits = int.from_bytes(data[:PREFIX_BYTES]), self._connection.limits
        max_bytes = self._method.max_request_bytes(limits)
        if len(data) >= PREFIX_BYTES and max_bytes < size_bytes <= limits.max_body_bytes:
            self._refusal = request_too_large(self._method, limits)
            self._input, self._skipped_bytes = None, PREFIX_BYTES + size_bytes + 1  # until the end of the stream
            self._skip(len(data))
            return
        end = self._end_of_message(data, max_bytes)
        if self.is_receiving and len(data) <= end:
            self._count_input(CALL_BYTES + len(data))
        elif len(data) == end:
            self._serve(bytes(data[PREFIX_BYTES:]))
        else:
            raise EtcdError(codes.INTERNAL, "expected exactly one complete message")

    def _read_stream(self, data: bytearray, requests: RequestStream) -> None:
        connection = self._connection
        self.is_silent = False
        max_bytes = self._method.max_request_bytes(connection.limits)
        while (end := self._end_of_message(data, max_bytes)) <= len(data):
            if connection.session.is_paused:
                connection.interrupted = self
                return
            message, self.incomplete_since = bytes(data[PREFIX_BYTES:end]), None
            del data[:end]
            self._pass_on(message, requests)
            if self._is_over:
                return
        self._count_input(CALL_BYTES + len(data) if data else 0)
        if self.is_receiving:
            if data and self.incomplete_since is None:
                self.incomplete_since = connection.received_seconds
        elif data:
            raise EtcdError(codes.INTERNAL, "the last message is incomplete")
        else:
            requests.half_close()

    def _pass_on(self, message: bytes, requests: RequestStream) -> None:
        request = self._decode(message)
        if request is not None:
            requests.receive(request)
        self._connection.check_turn()

    def _decode(self, message: bytes) -> Any:
        """Return a request; ``None`` if the call has failed instead."""
        try:
            if len(message) > SMALL_REQUEST_BYTES and self._method.request.exceeds_fields(
                message, FIELDS_PER_OPERATION * strict_operations(self._connection.limits)
            ):
                limit = f"more fields than {LIMIT_KEYS['max_transaction_operations']} allows"
                self.fail(server_error(codes.INVALID_ARGUMENT, "request is too large", limit))
                return None
            return self._method.request.decode(message)
        except DecodeError:
            self.fail(EtcdError(codes.INTERNAL, f"expected a {self._method.request.name}, got a malformed message"))
            return None

    def _serve(self, message: bytes) -> None:
        """Serve the only request."""
        self._input = self.incomplete_since = None
        connection = self._connection
        self._arrived, self._request_bytes = connection.received_seconds, len(message)
        connection.incomplete_bytes -= self._counted_bytes
        self._counted_bytes = 0
        if connection.postponed is not None:
            connection.begin_postponed()
        refuses, passes = connection.api.overload.refuses, partial(self._is_exempt, message)
        if not passes_overload(self.route, message) and refuses(id(connection), 1, connection.waited_seconds, passes):
            self._finish(_OVERLOADED, HTTP_STATUSES[codes.RESOURCE_EXHAUSTED])
        elif len(message) <= SMALL_REQUEST_BYTES:
            is_late = connection.api.scheduler.waited_seconds > LATE_RENEWAL_SECONDS
            if is_late and connection.place.lane is Lane.RENEWALS and not passes():
                connection.postpone(partial(self._call_unless_over, message))
            else:
                self._call(message)
        else:
            abandon = connection.etcd.admit_large(self.route, len(message), self._context, partial(self._call, message))
            if not self._is_over and self._abandon is None:
                self._abandon = abandon
        connection.check_turn()

    def _is_exempt(self, message: bytes) -> bool:
        """Return whether an overload neither refuses nor postpones it: a delay beyond its deadline is a refusal."""
        method, limits = self._method, self._connection.limits
        return passes_overload(self.route, message) or is_release(method, message, method.request.decode, limits)

    def _call_unless_over(self, message: bytes) -> None:
        if not self._is_over:
            self._call(message)

    def _call(self, message: bytes, refusal: EtcdError | None = None) -> None:
        if refusal is not None:
            self.end(refusal)
        elif (request := self._decode(message)) is None:
            return
        elif self._method.streams_responses:
            self._open().receive(request)
        else:
            self._request = request
            abandon = self._connection.etcd.call(self.route, request, self._context, self._answer)
            if not self._is_over:
                self._abandon = abandon

    def _count_input(self, size_bytes: int) -> None:
        self._connection.incomplete_bytes += size_bytes - self._counted_bytes
        self._counted_bytes = size_bytes

    # -- responses ----------------------------------------------------------------------------------------------------

    def _answer(self, outcome: Response | EtcdError) -> None:
        if type(outcome) is EncodedResponse:
            self._end_with(outcome.message, outcome.rest)
        elif isinstance(outcome, EtcdError):
            self.end(outcome)
        elif (records := _count_records(outcome)) > self._connection.records_at_once:
            if not self._is_over:
                size_bytes = outcome.size_bytes if isinstance(outcome, SizedResponse) else records * DOCUMENT_BYTES
                # Alone it has to fit, or the account would drop all output, also this response.
                self._reserve(min(size_bytes, self._connection.api.account.responses.size_bytes // 2))
            output = bytearray(PREFIX_BYTES)
            steps = self._method.response.encode_in_steps(outcome, output)
            self._connection.turns.soon(partial(self._encode_step, steps, output))
        elif self._write(outcome):
            self._finish(_SUCCESS, 200)

    def _encode_step(self, steps: Iterator[None], output: bytearray) -> None:
        """Continue a long response. It is sent when it is complete, since it begins with its length."""
        connection = self._connection
        if self._is_over or connection.is_closed:
            return
        end = len(output) + STEP_BYTES
        try:
            has_more = any(count == _STEP_RECORDS or len(output) > end for count, _ in enumerate(steps))
        except TypeError, ValueError:
            self._cannot_encode()
            return
        limit = min(connection.limits.max_unread_bytes, MAX_31_BITS)
        if len(output) > limit and self.route not in _WRITING_METHODS:  # a refusal would say that nothing was applied
            text = f"the response exceeds {limit} bytes ({LIMIT_KEYS['max_unread_bytes']}); read the range in pages"
            self.end(server_error(codes.RESOURCE_EXHAUSTED, text))
        elif has_more:
            self._count_encoded(len(output))
            connection.turns.later(partial(self._encode_step, steps, output))
        else:
            self._end_with(output)
        connection.count_unread()

    def _end_with(self, output: bytearray, rest: tuple[bytearray, ...] = ()) -> None:
        """End the call with an encoded response, which begins with room for its prefix.

        :param rest: the further pieces of a long one, including those that earlier steps have cut from its end.
        """
        connection = self._connection
        if self._is_over or connection.is_closed:
            return
        if not self._sent_bytes:
            size_bytes = self._sent_bytes = len(output) - PREFIX_BYTES + (sum(map(len, rest)) if rest else 0)
            output[:PREFIX_BYTES] = size_bytes.to_bytes(PREFIX_BYTES)
        if len(output) > _UNCUT_BYTES:
            self._count_encoded(PREFIX_BYTES + self._sent_bytes)
            connection.turns.later(partial(self._end_with, output, (output[-PIECE_BYTES:], *rest)))
            del output[-PIECE_BYTES:]
        else:
            connection.session.send(self, _HEAD, output)
            for piece in rest:
                connection.session.send(self, _HEAD, piece)
            self._finish(_SUCCESS, 200)
        if self.queue is not None or self._encoded_bytes:
            connection.count_unread()

    def _count_encoded(self, size_bytes: int) -> None:
        added_bytes, self._encoded_bytes = size_bytes - self._encoded_bytes, size_bytes
        self._connection.encoded_bytes += added_bytes
        self._reserve(max(0, self._reserved_bytes - added_bytes))

    def _reserve(self, size_bytes: int) -> None:
        """Keep other reads from taking the memory for the part of a response that is not encoded yet."""
        self._connection.etcd.memory.reserved_bytes += size_bytes - self._reserved_bytes
        self._reserved_bytes = size_bytes

    def _cannot_encode(self) -> None:
        """Fail only this call: the caller is the state machine, which has other clients to answer."""
        self._log.failure("cannot encode the response to {route}", route=self.route)
        self.fail(server_error(codes.INTERNAL, "an error of the server; its log has the details"))

    def _write(self, response: Response) -> bool:
        """Pass a message to the session, and return whether the call continues."""
        if self._is_over or self._connection.is_closed:
            return False
        try:
            message = self._method.response.encode(response)
        except TypeError, ValueError:
            self._cannot_encode()
            return False
        self._sent_bytes += len(message)
        self._connection.session.send(self, _HEAD, len(message).to_bytes(PREFIX_BYTES) + message)
        if self.queue is not None:
            self._connection.count_unread()  # at once: a few bytes of requests can ask for a gigabyte
        return not self._is_over

    def send(self, response: Response) -> bool:
        return self._write(response) and self._has_room()

    def send_encoded(self, messages: list[bytes]) -> bool:
        if self._is_over or self._connection.is_closed:
            return False
        data = b"".join([len(message).to_bytes(PREFIX_BYTES) + message for message in messages])
        self._sent_bytes += len(data) - PREFIX_BYTES * len(messages)
        self._connection.session.send(self, _HEAD, data)
        if self.queue is not None:
            self._connection.count_unread()
        return self._has_room()

    def send_framed(self, pieces: list[bytearray]) -> bool:
        if self._is_over or self._connection.is_closed:
            return False
        for piece in pieces:
            self._sent_bytes += len(piece)
            self._connection.session.send(self, _HEAD, piece)
        self._connection.count_unread()
        return self._has_room()

    def _has_room(self) -> bool:
        """Have the output of a stream sent, and return whether more may follow."""
        connection = self._connection
        if self.queued_bytes >= connection.limits.watch_buffer_bytes and not self._is_full:
            connection.flush()  # only output that the socket does not take shows that the client is slow
            self._is_full = self.queued_bytes >= connection.limits.watch_buffer_bytes
        connection.flush_soon()
        return not (self._is_full or self._is_over)

    def drained(self) -> None:
        self._progress = None
        if self._is_full:
            self._connection.resume_soon(self)

    def resume(self) -> None:
        """Let the API send again."""
        self._is_full = False
        if self._requests is not None:
            self._requests.resume()

    def end(self, error: EtcdError | None) -> None:
        if not self._is_over:
            trailers, status = (_trailers(error), HTTP_STATUSES.get(error.code, 500)) if error else (_SUCCESS, 200)
            self._finish(trailers if self.has_responded else _HEAD + trailers, status)

    def fail(self, error: EtcdError) -> None:
        """End the call without waiting for the API."""
        abandon = self._abandon
        self.end(error)
        if abandon is not None:
            abandon()

    def drop_output(self) -> Callable[[], None] | None:
        """End a call whose responses are not read, and return the function that stops it in the API."""
        abandon, session = self._abandon, self._connection.session
        session.discard_queue(self)
        if self._is_over:
            session.end(self, _trailers(_NOT_READ))
        else:
            self.end(_NOT_READ)
        return abandon

    def cancel(self) -> None:
        abandon, connection = self._abandon, self._connection
        if not self._is_over and self.has_responded:
            connection.report(self.route, 200, self._started, self._sent_bytes, True)
        elif not self._is_over:
            is_late = self.deadline(_NEARLY) <= connection.api.seconds()
            status = HTTP_STATUSES[codes.DEADLINE_EXCEEDED] if is_late else _CANCELLED_STATUS
            self._report_slow(
                "cancelled", connection.report(self.route, status, self._started, 0, bool(self._requests))
            )
        self._release()
        if abandon is not None:
            abandon()

    def _finish(self, trailers: bytes, status: int) -> None:
        connection = self._connection
        now_seconds = connection.report(self.route, status, self._started, self._sent_bytes, self._requests is not None)
        if now_seconds - self._started > connection.limits.slow_request_seconds:
            self._report_slow(status, now_seconds)
        self._release()
        connection.session.end(self, trailers)
        connection.flush_soon()

    def _report_slow(self, result: int | str, now_seconds: float) -> None:
        """Report the call if it was slow after its request had arrived."""
        connection, seconds = self._connection, now_seconds - self._arrived
        if seconds > connection.limits.slow_request_seconds and self.route not in LONG_ROUTES:
            caller, size_bytes = connection.etcd.caller_of(self._context), self._request_bytes + self._sent_bytes
            caller.report_slow(f"gRPC {self.route}", self._request, result, size_bytes, seconds)

    def _release(self) -> None:
        """Drop the input, and the references that form a cycle with the API."""
        self._is_over = True
        self._abandon = self._request = self._requests = self._input = self.incomplete_since = None
        if self._reserved_bytes:
            self._reserve(0)
        if self._counted_bytes or self._encoded_bytes:
            self._count_input(0)
            self._connection.encoded_bytes -= self._encoded_bytes
            self._encoded_bytes = 0
