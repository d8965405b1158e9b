"""Adapts an :class:`~raftkv.web.http.http_connection.HttpConnection` to ``twisted.web``, for routes that Klein serves.

:class:`ApiRequest` and :class:`RequestChannel` connect a request to its
:class:`~raftkv.web.http.http_connection.HttpConnection`; :class:`RequestBody` sends a streamed response through one.
"""

from collections.abc import Iterable, Mapping
from io import BytesIO
from typing import Any, Protocol, cast

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IAddress, IPushProducer, ISSLTransport, ITCPTransport
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.http_headers import Headers as TwistedHeaders
from twisted.web.iweb import IRequest
from twisted.web.resource import IResource, Resource
from twisted.web.server import NOT_DONE_YET, Request
from zope.interface import implementer

from raftkv.web.http.error_responses import internal_error
from raftkv.web.http.exchange import BODILESS, READING_METHODS, HttpResponse
from raftkv.web.http.response_body import OpenBodies, ResponseBody, StreamedResponse


@implementer(IRequest)
class ApiRequest(Request):
    """A complete request, which one resource serves without traversal.

    It does not parse forms, cookies or content types, which no route needs and which take long. The body stays in
    memory: the connection has enforced its limit.
    """

    defaultContentType = None
    _failures = Logger()

    def __init__(self, channel: RequestChannel) -> None:
        super().__init__(channel, parsePOSTFormSubmission=False)

    def receive(self, method: bytes, target: bytes, minor: bytes, headers: Mapping[bytes, bytes], body: bytes) -> None:
        """Set everything that the client has sent."""
        self.method = method
        self.uri = target
        self.path = target.partition(b"?")[0]
        self.clientproto = b"HTTP/1." + minor
        self.args = {}
        for name, value in headers.items():
            self.requestHeaders.setRawHeaders(name, [value])
        self.content = BytesIO(body)

    def render_with(self, resource: IResource) -> None:
        """Serve the request."""
        try:
            self.render(resource)
        except Exception:
            self.processingFailed(Failure())

    def getRequestHostname(self) -> bytes:
        """Return a constant: routes do not depend on the host, and Klein fails on some values that clients send."""
        return b"localhost"

    def processingFailed(self, reason: Failure) -> Failure:
        """Respond to an internal error in JSON, without the traceback that Twisted would show."""
        self._failures.failure("{path} failed", reason, path=self.path)
        if channel := getattr(self, "channel", None):  # the base class removes it when the request is over
            channel.fail()
        return reason


class ChannelConnection(Protocol):
    """The members of :class:`~raftkv.web.http.http_connection.HttpConnection` that a channel uses."""

    transport: Any

    @property
    def is_choked(self) -> bool:
        """Whether the client does not read its responses."""

    def end_with_response(self) -> None:
        """Let the end of the connection mark the end of a response whose length is not known."""

    def write_head(self, lines: list[bytes]) -> None:
        """Append status line and headers, without sending them yet."""

    def write(self, data: bytes) -> None:
        """Write a part of a body."""

    def response_written(self, status: int, size_bytes: int) -> None:
        """The response is complete."""

    def fail(self, response: HttpResponse) -> None:
        """Write the response for an internal error, and close."""

    def close(self) -> None:
        """Close after everything has been sent."""

    def abort(self) -> None:
        """Close at once and discard unsent data."""


class RequestChannel:
    """The connection as one ``twisted.web`` request sees it, with the same methods as a stream of HTTP/2.

    :ivar transport: of the connection; the request looks for it here.
    """

    def __init__(self, connection: ChannelConnection) -> None:
        self._connection = connection
        self.transport: Any = connection.transport
        self._producer: IPushProducer | None = None
        self._is_over = False
        self.request = ApiRequest(self)

    # -- called by the connection -------------------------------------------------------------------------------------

    def pause(self) -> None:
        """Pause the response, since the client does not read."""
        if self._producer is not None:
            self._producer.pauseProducing()

    def resume(self) -> None:
        """Continue the response."""
        if self._producer is not None:
            self._producer.resumeProducing()

    def connection_lost(self, reason: Failure) -> None:
        """Notify the request that the client has disconnected."""
        self._is_over = True
        self.request.connectionLost(reason)

    # -- called by the request ----------------------------------------------------------------------------------------

    def getPeer(self) -> IAddress:
        peer: IAddress = self.transport.getPeer()
        return peer

    def getHost(self) -> IAddress:
        host: IAddress = self.transport.getHost()
        return host

    def isSecure(self) -> bool:
        return ISSLTransport.providedBy(self.transport)

    def writeHeaders(self, version: bytes, code: bytes, reason: bytes, headers: TwistedHeaders) -> None:
        """Write status line and headers, which are sent together with the first data."""
        if version == b"HTTP/1.0" and not headers.hasHeader(b"Content-Length") and self._has_body(code):
            self._connection.end_with_response()
        lines = [b"HTTP/1.1 %b %b\r\n" % (code, reason)]
        for name, values in headers.getAllRawHeaders():
            lines.extend([b"%b: %b\r\n" % (name, value) for value in values])
        self._connection.write_head(lines)

    def _has_body(self, code: bytes) -> bool:
        return self.request.method != b"HEAD" and int(code) not in BODILESS

    def write(self, data: bytes) -> None:
        self._connection.write(data)

    def writeSequence(self, data: Iterable[bytes]) -> None:
        self._connection.write(b"".join(data))

    def requestDone(self, request: ApiRequest) -> None:
        """End the response."""
        self._is_over = True
        self._connection.response_written(request.code, request.sentLength)

    def fail(self) -> None:
        """Respond with an internal error, or abort the connection if the response has begun."""
        if self._is_over:
            return
        self._is_over = True
        if self.request.startedWriting:
            self._connection.abort()
        else:
            self._connection.fail(internal_error(is_write=self.request.method not in READING_METHODS))
            self.request.connectionLost(connectionDone)  # the connection has forgotten this request

    def registerProducer(self, producer: IPushProducer, streaming: bool) -> None:
        """Pause and resume a producer with the transport.

        :raises ValueError: it is a pull producer, or there is one already.
        """
        if not streaming or self._producer is not None:
            raise ValueError("one push producer at a time")
        self._producer = producer
        self._connection.write(b"")  # sends the headers: the first data may take a while
        if self._connection.is_choked:
            producer.pauseProducing()

    def unregisterProducer(self) -> None:
        self._producer = None

    def loseConnection(self) -> None:
        self._connection.close()


class DeferredResource(Resource):
    """Finishes a request with the result of a ``Deferred``, which is cancelled if the client disconnects.

    Klein would do the same with the ``Deferred`` itself, but holds the request in a reference cycle while it waits.
    """

    isLeaf = True
    _log = Logger()

    def __init__(self, body: Deferred[bytes]) -> None:
        super().__init__()
        self._body = body

    def render(self, request: Request) -> int:
        def finish(data: bytes) -> None:
            request.write(data)
            request.finish()

        request.notifyFinish().addErrback(lambda _: self._body.cancel())
        self._body.addCallback(finish).addErrback(self._failed, request.path)
        return NOT_DONE_YET

    def _failed(self, failure: Failure, path: bytes) -> None:
        if not failure.check(CancelledError):
            self._log.failure("{path} failed", failure, path=path)


@implementer(IPushProducer)
class RequestBody:
    """Sends a streamed response through a ``twisted.web`` request, whose status and headers are already set."""

    def __init__(self, request: IRequest, finished: Deferred[bytes]) -> None:
        """
        :param finished: fires with ``b""`` after everything has been written.
        """
        self._request = cast(Request, request)  # IRequest has no transport
        self._finished = finished
        self._body: ResponseBody | None = None

    def begin(self, streamed: StreamedResponse, open_bodies: OpenBodies) -> None:
        """Send the headers, and then the body."""
        request = self._request
        if request.method == b"HEAD":
            streamed.source.gone()
            self._finished.callback(b"")
            return
        body = self._body = ResponseBody(streamed, self, open_bodies)
        request.write(b"")
        request.registerProducer(self, True)
        body.begin()

    def lost(self) -> None:
        """Stop, since the client has disconnected."""
        body, self._body = self._body, None
        if body is not None:
            self._request.producer = None  # unregisterProducer() needs the connection
            body.lost()

    # -- BodyTransport ------------------------------------------------------------------------------------------------

    def write_chunk(self, data: bytes) -> None:
        self._request.write(data)

    def body_finished(self) -> None:
        self._body = None
        self._request.unregisterProducer()
        self._finished.callback(b"")

    def break_off(self) -> None:
        self._body = None
        self._request.unregisterProducer()
        transport = cast(ITCPTransport, self._request.transport)  # TLS has this method too
        transport.abortConnection()

    # -- IPushProducer ------------------------------------------------------------------------------------------------

    def pauseProducing(self) -> None:
        if self._body is not None:
            self._body.pause()

    def resumeProducing(self) -> None:
        if self._body is not None:
            self._body.resume()

    def stopProducing(self) -> None:
        """Nothing to do: the request reports that the client has disconnected."""
