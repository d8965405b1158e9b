"""The treq client that ``KVClient`` sends with, and its agent.

The agent uses the pool of the other flavours, so all three share one rule for whether a request may have been received.
Twisted's own agent and pool would also cost half as much CPU time again.
"""

import math
from functools import lru_cache, partial
from http.cookiejar import CookieJar
from typing import Any, Final

from treq.client import HTTPClient
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import IConsumer, IProtocol
from twisted.python.failure import Failure
from twisted.web.client import ResponseDone
from twisted.web.http_headers import Headers
from twisted.web.iweb import UNKNOWN_LENGTH, IAgent, IBodyProducer, IResponse
from zope.interface import implementer

from raftkv.client.operations.answers import Answer
from raftkv.client.sending.http_call import HTTPRequest
from raftkv.client.sending.http_connections import Connections, Progress, WireStream, split_url
from raftkv.client.sending.runtime import ExchangeFailed

# treq accepts only host names that are valid in DNS: no IPv6 address, no path of a socket, no underscore. So each
# server has its own agent, and treq gets this name for all of them.
_SERVER: Final = "http://node"


class PooledTreq:
    """Sends each request with a :class:`treq.client.HTTPClient` for its server.

    :param streams: whether responses are returned with their headers, on a connection of their own.
    """

    def __init__(self, connections: Connections, *, streams: bool) -> None:
        self._client_of = lru_cache(partial(_make_client, connections, streams))

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        """Send a request; see :func:`treq.request`."""
        server, target = split_url(url)
        return self._client_of(server).request(method, _SERVER + target, cookies=_NO_COOKIES, **options)


class _NoCookies(CookieJar):
    """Keeps nothing, like the other flavours."""

    def add_cookie_header(self, request: Any) -> None:
        """Add none."""

    def extract_cookies(self, response: Any, request: Any) -> None:
        """Ignore them."""


_NO_COOKIES: Final[Any] = _NoCookies()


def _make_client(connections: Connections, streams: bool, server: str) -> HTTPClient:
    return HTTPClient(_PoolAgent(connections, server, streams=streams), _NO_COOKIES, _Body)


@implementer(IBodyProducer)
class _Body:
    """A body in one piece. treq's producer would need several turns of the reactor."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.length = len(data)

    def startProducing(self, consumer: IConsumer) -> Deferred[None]:
        consumer.write(self.data)
        return succeed(None)

    def pauseProducing(self) -> None:
        """The body is written at once."""

    resumeProducing = stopProducing = pauseProducing


@implementer(IAgent)
class _PoolAgent:
    """Sends requests to one server. They fail with :class:`ExchangeFailed`, also if they are cancelled."""

    def __init__(self, connections: Connections, server: str, *, streams: bool) -> None:
        self._connections = connections
        self._server = server
        self._streams = streams

    def request(
        self, method: bytes, uri: bytes, headers: Headers | None = None, bodyProducer: IBodyProducer | None = None
    ) -> Deferred[IResponse]:
        given = () if headers is None else headers.getAllRawHeaders()
        send = HTTPRequest(
            method=method.decode(),
            url=self._server + uri.decode().removeprefix(_SERVER),
            # treq asks for gzip, with which a proxy would hold back the events of a watch.
            headers={name.decode(): values[-1].decode() for name, values in given if name != b"Accept-Encoding"},
            body=bodyProducer.data if isinstance(bodyProducer, _Body) else None,
            timeout_seconds=math.inf,  # the runtime cancels it
        )
        return Deferred.fromCoroutine(self._send(send))

    async def _send(self, send: HTTPRequest) -> Any:
        progress = Progress()
        try:
            if self._streams:
                return _StreamedResponse(await self._connections.open(send, progress))
            answer = await self._connections.exchange(send, progress)
        except CancelledError:
            raise ExchangeFailed("no response in time", maybe_received=progress.is_sent) from None
        return _Response(answer)


class ParsedResponseDone(ResponseDone):
    """Ends the body of a response that the pool has parsed, and carries its headers past treq without a conversion."""

    def __init__(self, answer: Answer) -> None:
        self.headers = answer.headers
        self.may_be_cut = answer.may_be_cut


class _Response:
    """The part of :class:`twisted.web.iweb.IResponse` that treq and the client use, for a body that has arrived."""

    length = UNKNOWN_LENGTH

    def __init__(self, answer: Answer) -> None:
        self.code = answer.status
        self.headers = Headers()
        if encoding := answer.headers.get("content-encoding"):  # the only header that treq acts on
            self.headers.addRawHeader("content-encoding", encoding)
        self._answer = answer

    def deliverBody(self, protocol: IProtocol) -> None:
        protocol.dataReceived(self._answer.body)
        protocol.connectionLost(Failure(ParsedResponseDone(self._answer)))


class _StreamedResponse:
    """A response that passes on its body as it arrives. It is also the transport of the protocol that receives it."""

    length = UNKNOWN_LENGTH

    def __init__(self, stream: WireStream) -> None:
        self.code = stream.status
        self.headers = Headers({name: [value] for name, value in stream.headers.items()})
        self._stream = stream
        self._resumed: Deferred[None] | None = None

    def deliverBody(self, protocol: Any) -> None:
        protocol.makeConnection(self)
        Deferred.fromCoroutine(self._deliver(protocol)).addBoth(protocol.connectionLost)

    async def _deliver(self, protocol: IProtocol) -> None:
        try:
            while piece := await self._stream.piece():
                protocol.dataReceived(piece)
                if self._resumed is not None:
                    await self._resumed
        except Exception:
            self._stream.close()
            raise
        self._stream.close()
        raise ResponseDone

    def pauseProducing(self) -> None:
        self._resumed = self._resumed or Deferred()

    def resumeProducing(self) -> None:
        resumed, self._resumed = self._resumed, None
        if resumed is not None:
            resumed.callback(None)

    def loseConnection(self) -> None:
        self._stream.close()
        self.resumeProducing()
