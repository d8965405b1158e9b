"""One HTTP/1.1 connection: it reads requests, has them served one after the other, and writes the responses.

The Klein application routes and dispatches them. Its frequent endpoints get an exchange directly; all others get a
request of ``twisted.web`` (:mod:`raftkv.web.http.twisted_request`).

This class replaces Twisted's ``HTTPChannel``. That one rejects malformed requests with a 400 without a body, sends
``100 Continue`` for bodies that will be rejected, restarts its time-out with every byte, and takes more than half of
the time of a small request.
"""

import typing
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Any, Final, cast

from twisted.internet.abstract import FileDescriptor
from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.config import LIMIT_KEYS
from raftkv.errors import BadRequest, Overloaded, RaftKVError, TooLarge
from raftkv.etcd.etcd_errors import etcd_error
from raftkv.transport import wrongport
from raftkv.transport.bufferlimit import BufferLimit
from raftkv.transport.connection_facts import ConnectionFacts, facts_of
from raftkv.transport.scheduler import Lane, place_of
from raftkv.transport.sending import abort_at_once, limit_silence, send_at_once, set_up_socket
from raftkv.web.etcd_gateway import GATEWAY_PREFIX, gateway_error
from raftkv.web.event_stream import EVENT_STREAM, gives_up_on_errors
from raftkv.web.http.error_responses import SlowRequest, error_response
from raftkv.web.http.exchange import (
    BODILESS,
    JSON,
    READING_METHODS,
    STATUS_LINES,
    Exchange,
    Headers,
    HttpResponse,
    header_lines,
)
from raftkv.web.http.request_parser import (
    MAX_REMEMBERED_BYTES,
    HeaderBlock,
    IncomingBody,
    body_too_large,
    parse_headers,
    parse_request_line,
)
from raftkv.web.http.response_body import ResponseBody, StreamedResponse
from raftkv.web.http.twisted_request import RequestChannel
from raftkv.web.http2.http2_frames import PREFACE
from raftkv.web.http_api import Api
from raftkv.web.key_routes import KEY_ROUTE
from raftkv.web.klein_app import ApiResource
from raftkv.web.plain_keys import PlainKeys, PlainPuts
from raftkv.web.request_credentials import without_secrets

MAX_PIPELINED_BYTES: Final = 64 * 1024  #: read ahead while a request is served
MAX_UNSENT_BYTES: Final = 64 * 1024  #: of responses, gathered for one write; the transport buffers as much
MAX_KLEIN_REQUESTS: Final = 8  #: served in a row for one connection before the others have their turn

LINGER_SECONDS: Final = 2.0  #: how long a connection stays open after an early response, so that it can be read

#: For this long, an idle connection is not closed in favour of new ones: a request may be on its way.
FIRST_REQUEST_SECONDS: Final = 0.1
NEXT_REQUEST_SECONDS: Final = 1.0

_CLOSE: Final = b"Connection: close\r\n"
_KEEP_ALIVE: Final = b"Connection: keep-alive\r\n"
_JSON_LINES: Final = header_lines(JSON)
_NO_HEADERS: Final = parse_headers(b"")
_FORGOTTEN: Final = b"\r\n"  # instead of a header block; equals none
_HTTP2_LINE: Final = PREFACE.partition(b"SM")[0]  # looks like a request without headers
_NOT_FOR_NODES: Final = wrongport.refusal(
    "this is the HTTP port (httpAddr); expected the RPC port (rpcAddr) or the Raft port"
)


def _do_nothing() -> bool:
    return False


class SiteConnection(typing.Protocol):
    """What a site uses of its connections, with HTTP/1.1 or HTTP/2. :class:`HttpConnection` describes the members."""

    deadline: float | None

    @property
    def host(self) -> str: ...

    @property
    def spared_until(self) -> float: ...

    @property
    def is_idle(self) -> bool: ...

    @property
    def is_choked(self) -> bool: ...

    def expire(self) -> None: ...

    def close_if_idle(self) -> None: ...

    def close(self) -> None: ...

    def abort(self) -> None: ...


class ConnectionSite(typing.Protocol):
    """What a connection uses of its site, which enforces the limits on all connections together.

    :ivar api: serves the requests.
    :ivar resource: the Klein application, for requests of ``twisted.web``.
    :ivar uses_direct_path: if false, all requests are those of ``twisted.web``; tests compare the two.
    :ivar now_seconds: time of the last sweep. It is precise enough for deadlines, and cheaper than reading the clock.
    :ivar is_stopping: whether connections close after their next response.
    :ivar unread: bytes of responses that clients do not read.
    :ivar puts: combines the plain puts of all connections.
    """

    api: Api
    resource: ApiResource
    uses_direct_path: bool
    now_seconds: float
    is_stopping: bool
    unread: BufferLimit[SiteConnection]
    puts: PlainPuts

    def add_connection(self, connection: HttpConnection) -> str:
        """Count a new connection.

        :return: why it must be refused; empty if it is served.
        """

    def switch_to_http2(self, connection: HttpConnection, refusal: str) -> Protocol | None:
        """Return the protocol that is counted in place of a connection; ``None`` if the port has no HTTP/2."""

    def remove_connection(self, connection: SiteConnection) -> None:
        """Stop counting a connection, which has closed."""

    def count_buffered(self, before_bytes: int, size_bytes: int) -> str:
        """Count input that a connection buffers: incomplete requests, and those that wait for earlier ones.

        :param before_bytes: the size of its last call.
        :return: the limit that this exceeds; empty for none. The bytes are counted in any case, until the next call.
        """

    def call_next_turn(self, call: Callable[[], None]) -> IDelayedCall:
        """Call a function after the reactor has served the other connections."""

    def note_protocol(self, protocol: wrongport.Protocol, host: str) -> None:
        """Log, at most once an hour, that a client speaks another protocol than HTTP."""

    def note_violation(self, host: str, reason: str) -> None:
        """Log, at most once an hour for a host, why its HTTP/2 connection is closed."""

    def note_unread(self, host: str, what: str) -> None:
        """Log, at most once an hour for a host, that a response ends since it was not read in time."""

    def note_full(self, host: str, streams: int) -> None:
        """Log, at most once an hour for a host, that its HTTP/2 connection has as many streams as are allowed."""


@implementer(IPushProducer)
class HttpConnection(Protocol):
    """The server's side of one connection.

    ``_read`` is the state: a method that processes the received data and returns whether to call the next state. The
    order of states is :meth:`_read_head`, :meth:`_read_body`, :meth:`_await_response`, and again; :meth:`_discard` is
    the last one.

    Responses are appended to ``_out`` and sent by :meth:`_flush`, so that pipelined requests are answered in one write.

    :ivar deadline: when :meth:`expire` is called, by the clock of :attr:`ConnectionSite.now_seconds`; ``None`` while a
        request is served.
    :ivar spared_until: before this time the connection is not closed in favour of others, even if it is idle.
    """

    # With more than 30 attributes in its dictionary, Python is slower to find the attributes and methods of an object.
    __slots__ = (
        *("_access_log", "_block", "_body", "_buffer", "_channel", "_connection_line", "_counted_bytes", "_exchange"),
        *("_expired", "_has_dropped", "_head", "_http2", "_is_advancing", "_is_choked", "_is_chunked", "_is_closing"),
        *("_is_first_request", "_is_reading", "_keeps_open", "_klein_requests", "_limits", "_method", "_minor"),
        *("_next_turn", "_out", "_out_bytes", "_outgoing", "_peer", "_position", "_read", "_refusal", "_site"),
        *("_plain_keys", "_started", "_target", "_tcp", "deadline", "spared_until"),
    )

    _log = Logger()

    def __init__(self, site: ConnectionSite) -> None:
        self._site = site
        self._limits = site.api.limits
        self._access_log = site.api.access_log
        self._peer: ConnectionFacts | None = None
        # input
        self._buffer = b""
        self._position = 0
        self._counted_bytes = 0  # of buffered input, in the total of the site
        self._read: Callable[[], bool] = self._read_head
        self._is_advancing = False
        self._is_reading = True
        self._has_dropped = False  # input after the last request
        self._is_first_request = True
        self._http2: Protocol | None = None  # receives everything after the preface of HTTP/2
        # time
        self.deadline: float | None = None
        self._expired: Callable[[], object] = self.abort
        self.spared_until = inf
        # the request that is read or served
        self._method = b"-"
        self._target = b"-"
        self._minor = b"1"
        self._block = b""
        self._head: HeaderBlock = _NO_HEADERS
        self._body: IncomingBody | None = None
        self._started: float | None = None  # only for the access log
        self._keeps_open = False
        self._refusal: RaftKVError | None = None  # of the first request, if there are too many connections
        # who serves it: at most one of the first four
        self._plain_keys: PlainKeys | None = None
        self._exchange: Exchange | None = None
        self._channel: RequestChannel | None = None
        self._outgoing: ResponseBody | None = None
        self._klein_requests = 0
        self._next_turn: IDelayedCall | None = None
        # output
        self._out: list[bytes] = []
        self._out_bytes = 0  # of the bodies in it
        self._connection_line = _CLOSE
        self._is_chunked = False
        self._is_closing = False
        self._is_choked = False

    # -- the transport ------------------------------------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Wait for the first request; if there are too many connections, to reject it."""
        # ITransport and IConsumer, with abortConnection: no interface of Twisted covers both TCP and TLS.
        self._tcp = cast(Any, self.transport)
        set_up_socket(self._tcp)
        self._tcp.registerProducer(self, True)
        refusal = self._site.add_connection(self)
        if refusal:
            # Clients such as Go's report a broken connection if the response comes before their request.
            self._refusal = Overloaded(refusal)
            self._wait(LINGER_SECONDS, self._turn_away)
        else:
            self.spared_until = self._site.api.seconds() + FIRST_REQUEST_SECONDS
            self._wait(self._limits.idle_timeout_seconds, self.close)

    def dataReceived(self, data: bytes) -> None:
        if self._http2 is not None:
            self._http2.dataReceived(data)
            return
        self._buffer = self._buffer + data if self._buffer else data
        self._advance()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Cancel the request that is being served."""
        self._read = self._expired = _do_nothing  # a bound method would be a reference cycle
        if self._http2 is not None:
            self._http2.connectionLost(reason)
            return
        self.deadline = None
        self._drop_input()
        if self._next_turn is not None:
            self._next_turn.cancel()
            self._next_turn = None
        exchange, self._exchange = self._exchange, None
        outgoing, self._outgoing = self._outgoing, None
        channel, self._channel = self._channel, None
        if self._plain_keys is not None:
            self._plain_keys.abandon()
            self._plain_keys = None
        if exchange is not None:
            exchange.abandon()
        if outgoing is not None:
            outgoing.lost()
        if channel is not None:
            channel.connection_lost(reason)
        self._site.remove_connection(self)

    def pauseProducing(self) -> None:
        """The transport's buffer is full: serve no further requests until the client has read its responses."""
        self._is_choked = True
        limit_silence(self._tcp, is_limited=False)
        if self._outgoing is not None:
            self._outgoing.pause()
        if self._channel is not None:
            self._channel.pause()
        if self.deadline is None or self._expired == self.close:
            self._wait(self._limits.idle_timeout_seconds, self._abort_unread)
        self._choose_to_read()

    def resumeProducing(self) -> None:
        """The client has read everything."""
        self._is_choked = False
        limit_silence(self._tcp, is_limited=True)
        self._site.unread.update(self, 0)
        if self._read == self._await_response:
            self.deadline = None
        elif self._read == self._read_head:
            self._wait(self._limits.idle_timeout_seconds, self.close)
        if self._outgoing is not None:
            self._outgoing.resume()
        if self._channel is not None:
            self._channel.resume()
        self._advance()

    def stopProducing(self) -> None:
        """Nothing to do: :meth:`connectionLost` follows."""

    @property
    def is_choked(self) -> bool:
        """Whether the client does not read its responses."""
        return self._is_choked

    @property
    def missing_bytes(self) -> int:
        """How much of the present request's body is certain to follow."""
        return 0 if self._body is None else self._body.missing_bytes

    # -- time ---------------------------------------------------------------------------------------------------------

    def _wait(self, seconds: float, expired: Callable[[], None]) -> None:
        self.deadline = self._site.now_seconds + seconds
        self._expired = expired

    def expire(self) -> None:
        """Act on the deadline, which has passed."""
        self.deadline = None
        self._expired()

    def _slow_head(self) -> None:
        self._refuse_slow("the headers did not arrive", "header_timeout_seconds")

    def _slow_body(self) -> None:
        self._refuse_slow("the body did not arrive", "body_timeout_seconds")

    def _refuse_slow(self, what: str, setting: str) -> None:
        seconds = getattr(self._limits, setting)
        self._refuse(SlowRequest(f"{what} within {seconds:g} seconds ({LIMIT_KEYS[setting]})", "not_applied"))
        self._flush()

    # -- reading requests ---------------------------------------------------------------------------------------------

    def _advance(self) -> None:
        """Read and serve as many requests as possible, then send all responses at once."""
        if self._is_advancing:
            return
        self._is_advancing = True
        try:
            while not self._is_choked and self._read():
                if self._position == len(self._buffer):
                    break
                if self._out_bytes > MAX_UNSENT_BYTES:
                    # Lets the transport pause us: a few bytes of requests can ask for a gigabyte.
                    self._flush()
        except RaftKVError as error:
            self._refuse(error.with_traceback(None))  # the frames of self._refusal would refer to this connection
        finally:
            self._is_advancing = False
            if self._out or self._is_closing:
                self._flush()
        if self._position:
            self._buffer = self._buffer[self._position :]
            self._position = 0
        if self._buffer or self._counted_bytes or self._body is not None:
            self._count_input()
        if self._buffer or self._is_choked or not self._is_reading:
            self._choose_to_read()

    def _read_head(self) -> bool:
        buffer, start = self._buffer, self._position
        if start == len(buffer):
            return False
        while buffer[start : start + 2] == b"\r\n":
            start = self._position = start + 2  # some clients send an empty line after a body (RFC 9112, 2.2)
        end = buffer.find(b"\r\n\r\n", start)
        if end < 0 or end - start > self._limits.max_header_bytes:
            return self._await_head(start)
        line_end = buffer.find(b"\r\n", start, end)
        if line_end < 0:
            line_end = end
        try:
            self._method, self._target, self._minor, authority = parse_request_line(buffer, start, line_end)
        except BadRequest:
            if self._is_first_request and buffer.startswith(_HTTP2_LINE) and self._switch_to_http2():
                return False
            self._method = self._target = b"-"  # in the access log, not those of the previous request
            raise
        block = buffer[line_end + 2 : end]
        if block != self._block:
            self._head = parse_headers(block)
            # The next request of a connection often has exactly the same headers.
            self._block = block if len(block) <= MAX_REMEMBERED_BYTES else _FORGOTTEN
        if authority and self._head.has_host:
            self._head = replace(self._head, headers={**self._head.headers, b"host": authority})
            self._block = _FORGOTTEN
        self._position = end + 4
        return self._begin(self._head)

    def _switch_to_http2(self) -> bool:
        """Hand the transport over to gRPC, if the port serves it."""
        self._http2 = self._site.switch_to_http2(self, str(self._refusal or ""))
        if self._http2 is None:
            return False
        data = self._buffer
        self._drop_input()
        self._tcp.unregisterProducer()
        self._http2.makeConnection(self._tcp)
        self._http2.dataReceived(data)
        return True

    def _await_head(self, start: int) -> bool:
        """Wait for the rest of the headers, unless the data can never become a valid request."""
        self._method = self._target = b"-"
        protocol = wrongport.recognise(self._buffer[start : start + wrongport.LONGEST_SIGN])
        if protocol is not None and protocol != "HTTP":
            self._refuse_protocol(protocol)
            return False
        waiting = len(self._buffer) - start
        limit = self._limits.max_header_bytes
        line_feed = self._buffer.find(b"\n", start, start + limit)
        if line_feed >= 0 and self._buffer[line_feed - 1 : line_feed] != b"\r":
            raise BadRequest("request line and headers: each line must end with CR LF")
        if waiting > limit:
            raise TooLarge(f"request line and headers: more than the {limit} bytes of {LIMIT_KEYS['max_header_bytes']}")
        if waiting and self._expired != self._slow_head:
            # Since the first byte: a client cannot keep the connection open by sending one byte now and then.
            self._wait(self._limits.header_timeout_seconds, self._slow_head)
        return False

    def _begin(self, head: HeaderBlock) -> bool:
        """Serve the request if it is complete, else read its body."""
        if self._refusal is not None:
            raise self._refusal
        if self._minor == b"1":
            if not head.has_host:
                raise BadRequest("Host: missing")
            self._keeps_open = not head.says_close
            self._connection_line = b"" if self._keeps_open else _CLOSE
        else:
            if head.is_chunked:
                raise BadRequest("Transfer-Encoding: not supported in HTTP/1.0")
            self._keeps_open = head.says_keep_alive
            self._connection_line = _KEEP_ALIVE if self._keeps_open else _CLOSE
        length = head.content_length
        if not length and not head.is_chunked:
            self._serve(b"")
            return True
        limit = self._site.api.max_body_bytes(self._method, self._target)
        if length > limit[0]:
            raise body_too_large(length, *limit)
        end = self._position + length
        if not head.is_chunked and end <= len(self._buffer):
            body = self._buffer[self._position : end]
            self._position = end
            self._serve(body)
            return True
        self._body = IncomingBody(None if head.is_chunked else length, limit)
        self._read = self._read_body
        self._wait(self._limits.body_timeout_seconds, self._slow_body)
        if head.expects_continue and self._minor == b"1" and self._position == len(self._buffer):
            self._out.append(b"HTTP/1.1 100 Continue\r\n\r\n")
        return True

    def _read_body(self) -> bool:
        body = self._body
        if body is None:
            raise RuntimeError("no body is expected")
        self._position, is_complete = body.read(self._buffer, self._position)
        if is_complete:
            self._body = None
            self._serve(bytes(body.data))
        return is_complete

    def _await_response(self) -> bool:
        """Keep further requests until the present one has been answered; drop them if the connection closes then."""
        if not self._keeps_open and self._position < len(self._buffer):
            self._has_dropped = True
            self._drop_input()
        return False

    def _discard(self) -> bool:
        """Ignore input after the last response."""
        self._drop_input()
        return False

    # -- bounds of the input ------------------------------------------------------------------------------------------

    def _choose_to_read(self) -> None:
        """Read from the socket, unless that would only fill our memory."""
        waiting = len(self._buffer) - self._position
        should_read = not self._is_choked and not (waiting > MAX_PIPELINED_BYTES and self.deadline is None)
        if should_read != self._is_reading:
            self._is_reading = should_read
            if should_read:
                self._tcp.resumeProducing()
            else:
                self._tcp.pauseProducing()

    def _count_input(self) -> None:
        """Count our buffered input in the total of all connections, and reject the request if that is too much."""
        buffered_bytes = len(self._buffer) + (len(self._body.data) if self._body is not None else 0)
        before_bytes, self._counted_bytes = self._counted_bytes, buffered_bytes
        has_grown = buffered_bytes > before_bytes or not before_bytes  # also by headers whose body is still to come
        place_of(self._tcp).expects_remainder = has_grown and self._read != self._await_response
        if before_bytes == buffered_bytes or not (limit := self._site.count_buffered(before_bytes, buffered_bytes)):
            return
        if self._read == self._await_response:
            # Only the requests after the present one are dropped; the connection ends with its response.
            self._announce_close()
            self._await_response()
        else:
            self._refuse(Overloaded(f"incomplete requests of all clients exceed {limit}"))
            self._flush()

    def _drop_input(self) -> None:
        self._buffer = b""
        self._position = 0
        self._body = None
        if self._counted_bytes:
            self._site.count_buffered(self._counted_bytes, 0)
            self._counted_bytes = 0

    # -- serving ------------------------------------------------------------------------------------------------------

    def _serve(self, body: bytes) -> None:
        self._read = self._await_response
        self.deadline = None
        site = self._site
        if self._access_log:
            self._started = site.api.seconds()
        target = self._target
        plain = self._plain_keys
        if plain and self._block is not _FORGOTTEN and plain.serve(self._method, target, self._head.headers, body):
            return
        path, _, query = target.partition(b"?")
        if path.endswith(b"/keepalive"):
            place_of(self._tcp).lane = Lane.RENEWALS
        elif path in site.api.probes:  # among late requests, a proxy's next check could wait until the node seems dead
            place_of(self._tcp).expects_probe = True
        app = site.api.app
        endpoint = app.direct_endpoint(self._method, path) if site.uses_direct_path else None
        if endpoint is not None:
            peer = self._peer = self._peer or facts_of(self.transport)
            if plain is None and endpoint == KEY_ROUTE and app.prefix_of(endpoint):
                self._plain_keys = PlainKeys(site.api, site.puts, peer, self._send_success, self._respond)
            exchange = self._exchange = Exchange(
                self._method, path, query, self._head.headers, body, site.api.seconds(), self._respond, peer
            )
            app.execute_endpoint(endpoint, exchange)  # type: ignore[arg-type]  # our endpoints take an exchange too
            return
        self._klein_requests += 1
        channel = self._channel = RequestChannel(self)
        channel.request.receive(self._method, target, self._minor, self._head.headers, body)
        channel.request.render_with(site.resource)

    def _respond(self, response: HttpResponse | StreamedResponse) -> None:
        """Write the response to a request that is served directly."""
        self._exchange = None
        if type(response) is HttpResponse:
            self._write_response(response)
            self._finish()
        elif isinstance(response, StreamedResponse):  # for mypy, which does not narrow by type()
            self._begin_body(response)

    def _send_success(self, head: bytes, body: bytes) -> None:
        if self._site.is_stopping:
            self._announce_close()
        self._out += (head, self._connection_line, b"\r\n", body)
        self._out_bytes += len(body)
        if self._access_log:
            self._log_access(200, len(body))
        self._finish()

    def _write_response(self, response: HttpResponse) -> None:
        status, headers, body = response
        size_bytes = len(body)
        self._write_head(status, headers, b"" if status in BODILESS else b"Content-Length: %d\r\n" % size_bytes)
        if self._method != b"HEAD":
            self._out.append(body)
            self._out_bytes += size_bytes
        if self._access_log:
            self._log_access(status, size_bytes)

    def _write_head(self, status: int, headers: Headers, framing: bytes) -> None:
        if self._site.is_stopping:
            self._announce_close()
        self._out += (
            STATUS_LINES[status],
            self._site.api.common_headers.lines(status),
            _JSON_LINES if headers is JSON else header_lines(headers),
            framing,
            self._connection_line,
            b"\r\n",
        )

    def _finish(self) -> None:
        """After a response: read the next request, or close."""
        if self._site.is_stopping and self._keeps_open:
            # The headers were sent before the server began to stop. Later requests are not served.
            self._announce_close()
            self._await_response()
        if self._keeps_open:
            self._next_request()
        elif self._has_dropped:
            self._linger()
        else:
            self._end()
        if self._is_advancing:
            return
        if self._buffer or not self._is_reading:
            self._advance()
        else:
            self._flush()

    def _next_request(self) -> None:
        self._is_first_request = False
        if self._block is _FORGOTTEN:
            self._head = _NO_HEADERS  # too large to keep while the connection is idle
            self._block = b""
        self._read = self._read_head
        self.deadline = self._site.now_seconds + self._limits.idle_timeout_seconds
        self.spared_until = self._site.api.seconds() + NEXT_REQUEST_SECONDS
        self._expired = self._abort_unread if self._is_choked else self.close

    def _refuse(self, error: RaftKVError) -> None:
        """Respond to a request that is not read to its end, and close."""
        self._announce_close()
        if error is self._refusal and gives_up_on_errors(self._head.headers, progress=b"progress=" in self._target):
            response = HttpResponse(200, EVENT_STREAM, b"")  # an empty stream, after which it reconnects
        elif self._target.startswith(GATEWAY_PREFIX) and self._site.api.etcd is not None:
            response = gateway_error(etcd_error(error))
        else:
            response = error_response(error, is_write=self._method not in READING_METHODS)
        self._site.api.metrics.count("other", self._method, response.status)
        self._write_response(response)
        self._linger()

    def _turn_away(self) -> None:
        """Reject a connection over the limit that has sent no request."""
        if self._refusal is not None:
            self._refuse(self._refusal)
            self._flush()

    def _refuse_protocol(self, protocol: wrongport.Protocol) -> None:
        """Reject a client that does not speak HTTP, in its own protocol if possible."""
        self._site.note_protocol(protocol, str(getattr(self._tcp.getPeer(), "host", "-")))
        if protocol == "msgpack":
            self._out.append(_NOT_FOR_NODES)
            self._linger()
        else:
            # A TLS client reports that the server does not speak TLS.
            self._refuse(BadRequest("this port serves HTTP without TLS: use http:// instead of https://"))

    def _log_access(self, status: int, size_bytes: int) -> None:
        started, self._started = self._started, None
        self._log.info(
            "{peer} {route} {status} {size_bytes} {duration_seconds:.6f}",
            peer=getattr(self._tcp.getPeer(), "host", "-"),
            # Not as UTF-8, which has characters that end lines and control terminals.
            route=(self._method + b" " + without_secrets(self._target)).decode("ascii", "backslashreplace"),
            status=status,
            size_bytes=size_bytes,
            duration_seconds=0.0 if started is None else self._site.api.seconds() - started,
        )

    # -- streamed responses: see raftkv.web.http.response_body.BodyTransport -------------------------------------------

    def _begin_body(self, streamed: StreamedResponse) -> None:
        length, has_body = streamed.length, self._method != b"HEAD"
        framing = b""
        if length is not None:
            framing = b"Content-Length: %d\r\n" % length
        elif has_body and self._minor == b"1":
            self._is_chunked = True
            framing = b"Transfer-Encoding: chunked\r\n"
        elif has_body:
            self._announce_close()  # the end of the connection is the end of the body
        self._write_head(streamed.status, streamed.headers, framing)
        body = ResponseBody(streamed, self, self._site.api.open_bodies)
        self._outgoing = body
        if not has_body:
            body.lost()
            self.body_finished()
            return
        if not self._is_advancing:
            self._flush()
        if streamed.buffer_bytes is not None:
            self._set_buffer_size(streamed.buffer_bytes)
        if self._is_choked:
            body.pause()
        body.begin()

    def write_chunk(self, data: bytes) -> None:
        self.write(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

    def body_finished(self) -> None:
        if self._is_chunked:
            self._is_chunked = False
            self.write(b"0\r\n\r\n")
        body, self._outgoing = self._outgoing, None
        self._set_buffer_size(FileDescriptor.bufferSize)
        if self._access_log and body is not None:
            self._log_access(body.status, body.size_bytes)
        self._finish()

    def break_off(self) -> None:
        self._outgoing = None
        self.abort()

    def _set_buffer_size(self, size_bytes: int) -> None:
        """Set at how many buffered bytes the transport pauses us. TLS has no such setting."""
        if hasattr(self._tcp, "bufferSize"):
            self._tcp.bufferSize = size_bytes

    # -- responses of Klein: called by RequestChannel -----------------------------------------------------------------

    def end_with_response(self) -> None:
        self._announce_close()

    def write_head(self, lines: list[bytes]) -> None:
        if self._site.is_stopping:
            self._announce_close()
        self._out += (*lines, self._connection_line, b"\r\n")

    def write(self, data: bytes) -> None:
        self._out.append(data)
        self._out_bytes += len(data)
        if not self._is_advancing or self._out_bytes > MAX_UNSENT_BYTES:
            # Lets the transport pause a response that is written within the call that served the request.
            self._flush()

    def response_written(self, status: int, size_bytes: int) -> None:
        self._channel = None
        if self._access_log:
            self._log_access(status, size_bytes)
        if self._klein_requests >= MAX_KLEIN_REQUESTS and self._position < len(self._buffer) and self._keeps_open:
            # One read can contain 2,000 requests for /metrics, which take seconds.
            self._next_turn = self._site.call_next_turn(self._take_turn)
        else:
            self._finish()

    def _take_turn(self) -> None:
        self._next_turn = None
        self._klein_requests = 0
        self._finish()

    def fail(self, response: HttpResponse) -> None:
        self._channel = None
        self._announce_close()
        self._write_response(response)
        self._finish()

    # -- requests that an HTTP worker has read: see raftkv.daemon.workers.key_batches ----------------------------------

    def awaits_request(self) -> bool:
        """Return whether the next input would be the start of a request, and would be served at once."""
        return self.is_idle and not self._is_choked and self._http2 is None

    def begin_request(self, method: bytes) -> None:
        """Be busy with a request of HTTP/1.1 that keeps the connection open."""
        self._read = self._await_response
        self.deadline = None
        self._method = method
        self._keeps_open = True
        self._connection_line = b""

    def end_request(self, response: HttpResponse | None = None) -> None:
        """End that request; without a response if the worker writes it."""
        if response is not None:
            self._respond(response)
        elif self._site.is_stopping:
            self.close()
        else:
            self._next_request()

    # -- sending and closing ------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        if self._out:
            data = b"".join(self._out)
            self._out.clear()
            self._out_bytes = 0
            was_choked = self._is_choked
            send_at_once(self._tcp, data)
            if self._is_choked:
                buffer_bytes = 0 if was_choked or self._outgoing is None else self._outgoing.buffer_bytes
                self._site.unread.add(self, max(len(data), buffer_bytes))
        if self._is_closing:
            self._is_closing = False
            # A paused producer would keep the transport open.
            self._tcp.unregisterProducer()
            self._tcp.loseConnection()

    def _announce_close(self) -> None:
        """Close after the next response, and say so in it."""
        self._keeps_open = False
        self._connection_line = _CLOSE

    @property
    def is_idle(self) -> bool:
        """Whether no request is served, and no part of one has arrived."""
        has_no_input = self._position == len(self._buffer) and not place_of(self._tcp).is_waiting
        return self._read == self._read_head and has_no_input and self._refusal is None

    def close_if_idle(self) -> None:
        """Close now if idle. While the server stops, any other connection closes after its response."""
        if self.is_idle:
            self.close()

    def close(self) -> None:
        """Close after everything has been sent."""
        self._end()
        self._flush()

    def _abort_unread(self) -> None:
        self._site.note_unread(self.host, "an HTTP response")
        self.abort()

    @property
    def host(self) -> str:
        """The client's address."""
        return (self._peer or facts_of(self._tcp)).host

    def _end(self) -> None:
        self._read = self._discard
        self._is_closing = True
        self._wait(self._limits.idle_timeout_seconds, self.abort)

    def _linger(self) -> None:
        """Close after the client had time to read the response: closing with unread input resets it (RFC 9112, 9.6)."""
        self._read = self._discard
        self._drop_input()
        self._wait(LINGER_SECONDS, self.close)

    def abort(self) -> None:
        """Close at once and discard unsent data."""
        abort_at_once(self._tcp)
