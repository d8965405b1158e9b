"""gRPC on the HTTP port: a connection that began with the preface of HTTP/2, and its calls of etcd's API.

:mod:`raftkv.http2` frames the bytes, and :class:`~raftkv.etcd.etcd_api.EtcdApi` answers the messages. This module adds
gRPC's metadata and status, the limits on time and memory, and back-pressure.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, cast
from urllib.parse import quote

from google.protobuf.message import DecodeError
from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.config import LIMIT_KEYS
from raftkv.etcd import etcd_errors as codes
from raftkv.etcd.etcd_api import WAITING_METHODS, EtcdApi
from raftkv.etcd.etcd_calls import CallContext, RequestStream, Response
from raftkv.etcd.etcd_errors import EtcdError, request_too_large, server_error
from raftkv.etcd.etcd_messages import FIELDS_PER_OPERATION, METHODS, SMALL_REQUEST_BYTES, EtcdMethod
from raftkv.etcd.response_memory import SizedResponse
from raftkv.http2.header_compression import encode_fields, encode_response_head
from raftkv.http2.http2_frames import FRAME_BYTES, MAX_31_BITS, Http2Code, Http2Error
from raftkv.http2.http2_session import OUTPUT_BYTES, Http2Session, Http2Stream
from raftkv.reading.turn_budget import TURN_SECONDS, TurnBudget
from raftkv.transport.connection_facts import facts_of
from raftkv.transport.sending import limit_silence, send_at_once
from raftkv.web.etcd_gateway import HTTP_STATUSES
from raftkv.web.http.exchange import READING_METHODS, Exchange, HttpResponse
from raftkv.web.http.http_connection import LINGER_SECONDS, NEXT_REQUEST_SECONDS, ConnectionSite

CALL_BYTES: Final = 1024  #: what a call that waits for its message counts as, in addition to the received part
MAX_TOKEN_BYTES: Final = 2048  #: a call keeps no more of a token; valid ones are much shorter
MAX_ERROR_CHARACTERS: Final = 500  #: so that the trailers fit into one frame, and into the limit of clients
OTHER_STREAMS: Final = 1000  #: that a connection may have, besides one for each watch that the node allows

_CANCELLED_STATUS: Final = 499  # as in nginx
_PATIENT_SECONDS: Final = 0.02  # after this wait, the reset of a call is no part of a flood
_DEADLINE_RESET_COST: Final = 0.1  # a busy node reads calls together with the resets for their deadlines
_NEARLY: Final = 0.9  # the client's reset for a deadline can arrive before our measure of it has passed
_STALLED_SECONDS: Final = 1.0  # after this, a stream that is not read is the first to lose its memory
_FEW_RECORDS: Final = 8  # each may have a megabyte
_STEP_RECORDS: Final = 400
_STEP_BYTES: Final = 1024 * 1024
_PREFIX_BYTES: Final = 5  # of a message: whether it is compressed, and its length
_METHODS: Final = {path.encode(): method for path, method in METHODS.items()}
#: Unknown methods with one request, whose clients use another method if they get the status ``Unimplemented``.
_WITH_FALLBACK: Final = frozenset({b"/etcdserverpb.KV/RangeStream", b"/grpc.health.v1.Health/Watch"})
_CONTENT_TYPE: Final = b"application/grpc"
_OTHER_CONTENT_TYPE: Final = re.compile(rb"application/grpc(\+proto)?\s*(;|$)", re.IGNORECASE)
_TIMEOUT: Final = re.compile(rb"([0-9]+)([HMSmun])")
_UNIT_SECONDS: Final = {b"H": 3600.0, b"M": 60.0, b"S": 1.0, b"m": 1e-3, b"u": 1e-6, b"n": 1e-9}
_UNESCAPED: Final = bytes(range(32, 127)).replace(b"%", b"")

_HEAD: Final = encode_response_head(200, _CONTENT_TYPE)
_SUCCESS: Final = encode_fields((b"grpc-status", b"0"))
_NOT_READ: Final = server_error(codes.UNAVAILABLE, "the responses of this call were not read in time")


def _trailers(error: EtcdError) -> bytes:
    fields = [(b"grpc-status", b"%d" % error.code), (b"grpc-message", _escaped(error.message))]
    return encode_fields(*fields, *([(b"raftkv-limit", _escaped(error.limit))] if error.limit else ()))


def _escaped(text: str) -> bytes:
    return quote(text[:MAX_ERROR_CHARACTERS].strip(), safe=_UNESCAPED, errors="replace").encode()


def _count_records(response: Response) -> int:
    if "responses" in response:
        return sum(_count_records(part) for each in response["responses"] for part in each.values())
    records = response.get("kvs") or response.get("prev_kvs") or response.get("leases")
    return len(records) if records else int("prev_kv" in response)


class GrpcCall(Http2Stream):
    """One call. For a method that streams, it is the :class:`~raftkv.etcd.etcd_calls.BinarySink`.

    :ivar route: the method's path, for metrics and the access log.
    :ivar incomplete_since: when the message that is arriving began.
    :ivar is_silent: whether it is a stream without any request so far.
    """

    __slots__ = (
        *("_abandon", "_connection", "_context", "_counted_bytes", "_encoded_bytes", "_input", "_is_full", "_is_over"),
        *("_method", "_requests", "_sent_bytes", "_started", "_timeout", "incomplete_since", "is_silent", "route"),
        *("_progress", "_refusal", "_reserved_bytes", "_skipped_bytes"),
    )

    _log = Logger()
    _method: EtcdMethod
    _context: CallContext
    _refusal: EtcdError  # of a request that is skipped

    def __init__(self, connection: GrpcConnection) -> None:
        self._connection = connection
        self._started = connection.received_seconds
        self.route = "other"
        self.incomplete_since: float | None = None
        self.is_silent = self._is_over = self._is_full = False
        self._sent_bytes = self._counted_bytes = self._encoded_bytes = self._reserved_bytes = 0
        self._skipped_bytes = 0  # that remain of a refused request
        self._timeout = b""
        self._progress: tuple[float, int] | None = None  # when the queue last moved, and its total at that time
        self._input: bytearray | None = None
        self._requests: RequestStream | None = None
        self._abandon: Callable[[], None] | None = None

    def is_late(self, now_seconds: float, share: float = 1.0) -> bool:
        """Return whether the client's deadline, or a share of it, has passed. A malformed one is ignored."""
        found = _TIMEOUT.fullmatch(self._timeout)
        return found is not None and self._started + share * int(found[1]) * _UNIT_SECONDS[found[2]] <= now_seconds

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
    def may_never_end(self) -> bool:
        """Whether it waits for something else than the store."""
        return self._requests is not None or self.route in WAITING_METHODS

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
            if path in _WITH_FALLBACK:
                self._skipped_bytes, self.incomplete_since = SMALL_REQUEST_BYTES, self._started
                self._count_input(CALL_BYTES)
            else:
                self.end(self._refusal)
            return
        self._method, self.route = method, method.path
        if b"origin" in headers:
            self.end(server_error(codes.PERMISSION_DENIED, "permission denied"))
            return
        self._timeout = headers.get(b"grpc-timeout", b"")[:32]  # most calls end before it has to be parsed
        token = headers.get(b"token") or headers.get(b"authorization", b"")
        requires_leader = headers.get(b"hasleader") == b"true"
        connection = self._connection
        context = connection.last_context
        if token != context.token or requires_leader is not context.requires_leader:
            context = CallContext(token=token[:MAX_TOKEN_BYTES], requires_leader=requires_leader, peer=context.peer)
            connection.last_context = context
        self._context = context
        self._counted_bytes = CALL_BYTES
        connection.incomplete_bytes += CALL_BYTES
        if method.streams_requests:
            self.is_silent = True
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
        if self._input is None:
            size_bytes = int.from_bytes(data[:_PREFIX_BYTES])
            is_whole = size_bytes == len(data) - _PREFIX_BYTES and size_bytes <= self._connection.limits.max_body_bytes
            if is_whole and not self.is_receiving and not self._method.streams_requests:
                self._serve(data[_PREFIX_BYTES:])  # the usual call, in one frame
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

    def _end_of_message(self, data: bytearray) -> int:
        """Return where the first message ends, which may be after the end of the data."""
        if len(data) < _PREFIX_BYTES:
            return _PREFIX_BYTES
        if data[0]:
            raise EtcdError(codes.UNIMPLEMENTED, "compressed messages are not supported")
        size_bytes = int.from_bytes(data[:_PREFIX_BYTES])
        if size_bytes > self._method.max_request_bytes(self._connection.limits):
            raise request_too_large(self._method, self._connection.limits)
        return _PREFIX_BYTES + size_bytes

    def _skip(self, size_bytes: int) -> None:
        """Refuse a request after its end: a proxy that is still sending it would cancel the call instead."""
        self._skipped_bytes -= size_bytes
        if self._skipped_bytes <= 0 or not self.is_receiving:
            self.fail(self._refusal)

    def _read_single(self, data: bytearray) -> None:
        size_bytes, limits = int.from_bytes(data[:_PREFIX_BYTES]), self._connection.limits
        if len(data) >= _PREFIX_BYTES and self._method.max_request_bytes(limits) < size_bytes <= limits.max_body_bytes:
            self._refusal = request_too_large(self._method, limits)
            self._input, self._skipped_bytes = None, _PREFIX_BYTES + size_bytes + 1  # until the end of the stream
            self._skip(len(data))
            return
        end = self._end_of_message(data)
        if self.is_receiving and len(data) <= end:
            self._count_input(CALL_BYTES + len(data))
        elif len(data) == end:
            self._serve(bytes(data[_PREFIX_BYTES:]))
        else:
            raise EtcdError(codes.INTERNAL, "expected exactly one complete message")

    def _read_stream(self, data: bytearray, requests: RequestStream) -> None:
        connection = self._connection
        self.is_silent = False
        while (end := self._end_of_message(data)) <= len(data):
            if connection.session.is_paused:
                connection.interrupted = self
                return
            request = self._decode(bytes(data[_PREFIX_BYTES:end]))
            del data[:end]
            self.incomplete_since = None
            if request is not None:
                requests.receive(request)
            connection.check_turn()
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

    def _decode(self, message: bytes) -> Any:
        """Return a request; ``None`` if the call has failed instead."""
        try:
            if len(message) > SMALL_REQUEST_BYTES and self._method.request.exceeds_fields(
                message, FIELDS_PER_OPERATION * self._connection.limits.max_transaction_operations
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
        connection.incomplete_bytes -= self._counted_bytes
        self._counted_bytes = 0
        if len(message) <= SMALL_REQUEST_BYTES:
            self._call(message)
        else:
            abandon = connection.etcd.admit_large(self.route, len(message), self._context, partial(self._call, message))
            if not self._is_over and self._abandon is None:
                self._abandon = abandon
        connection.check_turn()

    def _call(self, message: bytes, refusal: EtcdError | None = None) -> None:
        if refusal is not None:
            self.end(refusal)
        elif (request := self._decode(message)) is None:
            return
        elif self._method.streams_responses:
            self._open().receive(request)
        else:
            abandon = self._connection.etcd.call(self.route, request, self._context, self._answer)
            if not self._is_over:
                self._abandon = abandon

    def _count_input(self, size_bytes: int) -> None:
        self._connection.incomplete_bytes += size_bytes - self._counted_bytes
        self._counted_bytes = size_bytes

    # -- responses ----------------------------------------------------------------------------------------------------

    def _answer(self, outcome: Response | EtcdError) -> None:
        if isinstance(outcome, EtcdError):
            self.end(outcome)
        elif _count_records(outcome) > self._connection.records_at_once:
            if isinstance(outcome, SizedResponse) and not self._is_over:
                self._reserve(outcome.size_bytes)
            output = bytearray(_PREFIX_BYTES)
            steps = self._method.response.encode_in_steps(outcome, output)
            self._connection.turns.soon(partial(self._encode_step, steps, output))
        elif self._write(outcome):
            self._finish(_SUCCESS, 200)

    def _encode_step(self, steps: Iterator[None], output: bytearray) -> None:
        """Continue a long response. It is sent when it is complete, since it begins with its length."""
        connection = self._connection
        if self._is_over or connection.is_closed:
            return
        end = len(output) + _STEP_BYTES
        try:
            has_more = any(count == _STEP_RECORDS or len(output) > end for count, _ in enumerate(steps))
        except (TypeError, ValueError):
            self._cannot_encode()
            return
        limit = min(connection.limits.max_unread_bytes, MAX_31_BITS)
        if len(output) > limit:
            text = f"the response exceeds {limit} bytes ({LIMIT_KEYS['max_unread_bytes']}); read the range in pages"
            self.end(server_error(codes.RESOURCE_EXHAUSTED, text))
        elif has_more:
            connection.encoded_bytes += len(output) - self._encoded_bytes
            self._reserve(max(0, self._reserved_bytes - (len(output) - self._encoded_bytes)))
            self._encoded_bytes = len(output)
            connection.turns.later(partial(self._encode_step, steps, output))
        else:
            self._sent_bytes = len(output) - _PREFIX_BYTES
            output[:_PREFIX_BYTES] = self._sent_bytes.to_bytes(_PREFIX_BYTES)
            connection.session.send(self, _HEAD, output)
            self._finish(_SUCCESS, 200)
        connection.count_unread()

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
        except (TypeError, ValueError):
            self._cannot_encode()
            return False
        self._sent_bytes += len(message)
        self._connection.session.send(self, _HEAD, len(message).to_bytes(_PREFIX_BYTES) + message)
        if self.queue is not None:
            self._connection.count_unread()  # at once: a few bytes of requests can ask for a gigabyte
        return not self._is_over

    def send(self, response: Response) -> bool:
        return self._write(response) and self._has_room()

    def send_encoded(self, messages: list[bytes]) -> bool:
        if self._is_over or self._connection.is_closed:
            return False
        data = b"".join([len(message).to_bytes(_PREFIX_BYTES) + message for message in messages])
        self._sent_bytes += len(data) - _PREFIX_BYTES * len(messages)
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
        self._connection.flush_soon()
        if self.queue is not None and len(self.queue) >= self._connection.limits.watch_buffer_bytes:
            self._is_full = True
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
            connection.report(self.route, 200, None, self._sent_bytes)
        elif not self._is_over:
            is_late = self.is_late(connection.api.seconds(), _NEARLY)
            status = HTTP_STATUSES[codes.DEADLINE_EXCEEDED] if is_late else _CANCELLED_STATUS
            connection.report(self.route, status, None if self._requests else self._started, 0)
        self._release()
        if abandon is not None:
            abandon()

    def _finish(self, trailers: bytes, status: int) -> None:
        connection = self._connection
        # The lifetime of a stream is no latency.
        connection.report(self.route, status, None if self._requests else self._started, self._sent_bytes)
        self._release()
        connection.session.end(self, trailers)
        connection.flush_soon()

    def _release(self) -> None:
        """Drop the input, and the references that form a cycle with the API."""
        self._is_over = True
        self._abandon = self._requests = self._input = self.incomplete_since = None
        if self._reserved_bytes:
            self._reserve(0)
        if self._counted_bytes or self._encoded_bytes:
            self._count_input(0)
            self._connection.encoded_bytes -= self._encoded_bytes
            self._encoded_bytes = 0


@implementer(IPushProducer)
class GrpcConnection(Protocol):
    """The server's side of one HTTP/2 connection. Implements :class:`~raftkv.web.http.http_connection.SiteConnection`.

    It continues to read while the client is slow to read, so that a large range does not delay keepalives.

    :param turns: shared by all connections, to encode long responses.
    :param refusal: why the site does not serve this connection; empty if it does.
    :ivar received_seconds: when the processing of the present input began.
    :ivar last_context: that of the latest call; the next one usually has the same.
    :ivar incomplete_bytes: of the calls that wait for a message.
    :ivar encoded_bytes: of the long responses that are being encoded.
    :ivar records_at_once: a response with more is encoded in steps; 0 while much output waits.
    :ivar interrupted: the call that has more messages than fitted into the last turn.
    :ivar is_closed: whether it has stopped serving. The socket may still be open.
    """

    _log = Logger()

    deadline: float | None = 0.0  # every sweep of the site calls expire(), which looks at all calls

    def __init__(self, site: ConnectionSite, etcd: EtcdApi, turns: TurnBudget, refusal: str) -> None:
        self._site = site
        self._refusal = refusal
        self.api = site.api
        self._seconds = site.api.seconds
        self.etcd = etcd
        self.turns = turns
        self.limits = site.api.limits
        now_seconds = self.received_seconds = self._active_seconds = self._seconds()
        self.session = Http2Session(
            partial(GrpcCall, self),
            max_streams=self.limits.max_watchers + OTHER_STREAMS,
            max_header_bytes=self.limits.max_header_bytes,
            now_seconds=now_seconds,
        )
        self._calls = cast(dict[int, GrpcCall], self.session.streams)
        self._next_turn: IDelayedCall | None = None
        self.is_closed = False
        # input
        self.incomplete_bytes = 0
        self.interrupted: GrpcCall | None = None
        self._counted_bytes = 0  # in the total of the site
        self._is_reading = True
        # output
        self.encoded_bytes = 0
        self.records_at_once = _FEW_RECORDS
        self.is_choked = False
        self._will_flush = False
        self._resumable: dict[GrpcCall, None] = {}
        self._dropped: list[Callable[[], None]] = []  # stop the calls whose output was dropped
        self._choked_bytes = 0  # in the transport
        self._unread_since: float | None = None
        self._dequeued_bytes = 0  # of the session at that time

    # -- the transport ------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Take over a transport on which data has arrived, so that the facts of TLS are known."""
        self._tcp = cast(Any, self.transport)  # see HttpConnection
        self._tcp.registerProducer(self, True)
        self.last_context = CallContext(peer=facts_of(self._tcp))
        if self._refusal:
            self._reject(Http2Error(Http2Code.ENHANCE_YOUR_CALM, self._refusal))
        elif self._site.is_stopping:
            self.close_if_idle()

    def dataReceived(self, data: bytes) -> None:
        if self.is_closed:
            return
        self.received_seconds = self._seconds()
        self._will_flush = True
        try:
            if self.interrupted is not None:
                call, self.interrupted = self.interrupted, None
                call.read_input()
            self.session.receive(data, self.received_seconds)
            if self.incomplete_bytes or self._counted_bytes or self.session.input_bytes:
                self._limit_input()
        except Http2Error as error:
            self._reject(error)
            return
        self._flush()
        if self.session.is_paused or not self._is_reading:
            self._set_reading(not self.session.is_paused)
            self._schedule_turn()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Cancel all calls."""
        self._stop_serving()
        self._cancel_calls()
        self.session.take_output()  # frees it before the garbage collector finds this connection
        self._site.remove_connection(self)

    def pauseProducing(self) -> None:
        """The transport's buffer is full: responses wait in the session."""
        self.is_choked = True
        limit_silence(self._tcp, is_limited=False)

    def resumeProducing(self) -> None:
        """The client has read everything."""
        self.is_choked = False
        self._choked_bytes = 0
        limit_silence(self._tcp, is_limited=True)
        self._forget_unread()
        self._flush()
        self.count_unread()  # of streams whose windows are closed

    def stopProducing(self) -> None:
        """Nothing to do: :meth:`connectionLost` follows."""

    # -- turns of the reactor -----------------------------------------------------------------------------------------

    def check_turn(self) -> None:
        """Leave the remaining input to the next turn if this one is used up: one read can hold 10,000 requests."""
        if self._seconds() - self.received_seconds > TURN_SECONDS:
            self.session.is_paused = True

    def flush_soon(self) -> None:
        """Send the output together with the other responses of this turn."""
        if not self._will_flush:
            self._will_flush = True
            if not self.etcd.at_turn_end(self._flush):
                self._schedule_turn()

    def resume_soon(self, call: GrpcCall) -> None:
        """Resume a stream in the next turn, so never within a call from the API."""
        self._resumable[call] = None
        self._schedule_turn()

    def _schedule_turn(self) -> None:
        if self._next_turn is None and not self.is_closed:
            self._next_turn = self._site.call_next_turn(self._take_turn)

    def _take_turn(self) -> None:
        self._next_turn = None
        self._stop_dropped()
        resumable, self._resumable = self._resumable, {}
        for call in resumable:
            call.resume()
        self.session.is_paused = False
        self.dataReceived(b"")

    def _set_reading(self, is_reading: bool) -> None:
        if is_reading != self._is_reading and not self.is_closed:
            self._is_reading = is_reading
            (self._tcp.resumeProducing if is_reading else self._tcp.pauseProducing)()

    # -- output -------------------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        self._will_flush = False
        session = self.session
        while not self.is_choked and not self.is_closed and (data := session.take_output()):
            send_at_once(self._tcp, data)
            if self.is_choked:
                self._choked_bytes = len(data)
            elif len(data) < OUTPUT_BYTES:
                break
        if self.is_choked or self._unread_since is not None:
            self.count_unread()

    def report(self, route: str, status: int, started: float | None, size_bytes: int) -> None:
        """Count a finished call like a request to the gateway, with the HTTP status for its gRPC status."""
        api = self.api
        now_seconds = self._active_seconds = self._seconds()
        if started is None:
            api.metrics.count(route, b"POST", status)
        else:
            api.metrics.record(route, b"POST", status, now_seconds - started)
        if api.access_log:
            self._log.info(
                "{peer} {route} {status} {size_bytes}",
                peer=self.last_context.peer.host,
                route=f"POST {route}",
                status=status,
                size_bytes=size_bytes,
            )

    # -- limits -------------------------------------------------------------------------------------------------------

    def count_unread(self) -> None:
        """Count the waiting output in the total of the site, which may abort this connection or another one."""
        size_bytes = 0 if self.is_closed else self.session.unsent_bytes + self.encoded_bytes + self._choked_bytes
        self.records_at_once = 0 if size_bytes > _STEP_BYTES else _FEW_RECORDS
        # A window of a few bytes now and then is no progress.
        if not size_bytes or self.session.dequeued_bytes - self._dequeued_bytes >= FRAME_BYTES:
            self._forget_unread()
        if size_bytes:
            if self._unread_since is None:
                self._unread_since = self._seconds()
            self._site.unread.update(self, size_bytes)

    def free_output(self) -> None:
        """Give up memory, since the limit of the site is exceeded: end the calls that are not read, or else the streams
        that lag, which clients resume. Only without any is the connection aborted.
        """
        now_seconds = self._seconds()
        queued = [call for call in self._calls.values() if call.queue is not None]
        stalled = [call for call in queued if call.stalled_seconds(now_seconds) >= _STALLED_SECONDS]
        if calls := stalled or [call for call in queued if call.may_never_end]:
            self._drop_output(calls)
        else:
            self.abort()

    def _drop_output(self, calls: list[GrpcCall]) -> None:
        # The API or the site's limit may be the caller, so the next turn stops the calls and counts the rest.
        self._dropped += filter(None, [call.drop_output() for call in calls])
        self._schedule_turn()

    def _stop_dropped(self) -> None:
        while self._dropped:
            self._dropped.pop()()

    def _forget_unread(self) -> None:
        self._unread_since = None
        self._dequeued_bytes = self.session.dequeued_bytes
        self._site.unread.update(self, 0)

    def _count_input(self) -> bool:
        """Count the buffered input in the total of the site, and return whether the limit allows it."""
        size_bytes = self.incomplete_bytes + self.session.input_bytes
        added, self._counted_bytes = size_bytes - self._counted_bytes, size_bytes
        return self._site.add_buffered(added)

    def _limit_input(self) -> None:
        if self._count_input():
            return
        limit = self.limits.max_buffered_body_bytes
        reason = f"incomplete requests exceed {LIMIT_KEYS['max_buffered_body_bytes']} ({limit} bytes)"
        if self._counted_bytes > limit // 2 or not self.incomplete_bytes:
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, reason)
        # Others use most of the memory, so this client keeps its connection with its watches.
        for call in [*self._calls.values()]:
            if call.incomplete_since is not None or call.is_silent:
                call.fail(server_error(codes.RESOURCE_EXHAUSTED, "too many requests", reason))
        self._count_input()

    def expire(self) -> None:
        """Act on the time-outs that have passed. Clients enforce their deadlines precisely, so a second will do."""
        now_seconds = self._site.now_seconds
        if self.is_closed:
            if now_seconds >= self._active_seconds + LINGER_SECONDS:
                self.abort()
            return
        try:
            self._check_age(self.session.incomplete_since, "header_timeout_seconds", "the headers did not arrive")
            if self._unread_since is not None and not (self.is_choked or self.session.is_blocked):
                self._unread_since = now_seconds  # only single streams are not read
            self._check_age(self._unread_since, "idle_timeout_seconds", "responses were not read")
            for call in [*self._calls.values()]:
                if call.incomplete_since is not None:
                    self._check_age(call.incomplete_since, "body_timeout_seconds", "a message did not arrive")
                if call.is_late(now_seconds):
                    call.fail(EtcdError(codes.DEADLINE_EXCEEDED, "context deadline exceeded"))
        except Http2Error as error:
            self._reject(error)
            return
        if self._unread_since is not None:
            seconds = self.limits.idle_timeout_seconds
            if stalled := [call for call in self._calls.values() if call.stalled_seconds(now_seconds) >= seconds]:
                self._drop_output(stalled)
        if len(self._calls) >= self.session.max_streams:
            self._site.note_full(self.last_context.peer.host, self.session.max_streams)
        idle_seconds = NEXT_REQUEST_SECONDS if self.session.is_going_away else self.limits.idle_timeout_seconds
        if now_seconds >= self._active_seconds + idle_seconds and self.is_idle:
            self.close()

    def _check_age(self, since: float | None, setting: str, what: str) -> None:
        if since is not None and self._site.now_seconds >= since + (seconds := getattr(self.limits, setting)):
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"{what} within {seconds:g} seconds ({LIMIT_KEYS[setting]})")

    # -- closing ------------------------------------------------------------------------------------------------------

    @property
    def spared_until(self) -> float:
        """Before this time, the next request may be on its way."""
        return self._active_seconds + NEXT_REQUEST_SECONDS

    @property
    def is_idle(self) -> bool:
        """Whether no request is served. Pings, and streams without any request, do not keep a connection open."""
        return not self.is_closed and not self.is_choked and all(call.is_silent for call in self._calls.values())

    def close_if_idle(self) -> None:
        """Send the client to another node, since the server is stopping. Reads and writes in progress are answered."""
        if self.is_closed:
            return
        is_quiet = self.spared_until <= self._seconds()
        self.session.go_away(Http2Code.NO_ERROR, "the node is stopping")
        for call in [*self._calls.values()]:
            if call.may_never_end:
                call.fail(server_error(codes.UNAVAILABLE, "server stopped"))
        self._flush()
        # A busy client closes the connection itself. Our close with unread input would reset it, and lose responses.
        if is_quiet and self.is_idle:
            self.close()

    def close(self) -> None:
        """Close an idle connection. Its client reconnects when it has a request."""
        if not self.session.is_going_away:
            self.session.go_away(Http2Code.NO_ERROR, "the connection is idle")
        self._flush()
        self._stop_serving()
        self._tcp.unregisterProducer()
        self._tcp.loseConnection()

    def _reject(self, error: Http2Error) -> None:
        """Report a violation, stop reading, and close after the client had time to read the reason."""
        self._site.note_violation(self.last_context.peer.host, str(error))
        self._cancel_calls()
        self.session.go_away(error.code, str(error))
        self._flush()
        self._set_reading(False)
        self._stop_serving()

    def abort(self) -> None:
        """Close at once. The API may be the caller, so :meth:`connectionLost` cancels the calls."""
        self._stop_serving()
        self._tcp.abortConnection()

    def _stop_serving(self) -> None:
        self.is_closed = self.session.is_paused = True
        self._active_seconds = self._seconds()
        if self._next_turn is not None:
            self._next_turn.cancel()
            self._next_turn = None

    def _cancel_calls(self) -> None:
        self.session.close()
        self._stop_dropped()
        self._count_input()
