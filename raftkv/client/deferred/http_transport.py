"""HTTP for the client on Twisted: Twisted's agent with persistent connections, bounded responses, and TLS.

Every failure becomes an :class:`ExchangeFailed`, which says whether a server may have received the request.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any, Final, Protocol, cast

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.endpoints import HostnameEndpoint, UNIXClientEndpoint
from twisted.internet.error import (
    ConnectError,
    ConnectingCancelledError,
    DNSLookupError,
)
from twisted.internet.interfaces import (
    IConsumer,
    IProtocol,
    IProtocolFactory,
    IPushProducer,
    IStreamClientEndpoint,
)
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.python.failure import Failure
from twisted.web import client as web_client
from twisted.web.client import URI, Agent, HTTPConnectionPool, ResponseDone
from twisted.web.http import PotentialDataLoss
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgentEndpointFactory, IBodyProducer, IResponse
from zope.interface import implementer

from raftkv.client.addresses import UNIX_SCHEME, path_of_socket
from raftkv.client.answers import MAX_ANSWER_BYTES, Answer
from raftkv.client.runtime import ExchangeFailed, set_tcp_options
from raftkv.transport.tls_connection import TlsConnection

_HELD_BYTES: Final = 256 * 1024  # buffered by a stream before it pauses its connection
_IDLE_SECONDS: Final = 60  # how long an idle connection is kept

# Only these errors mean that the request was not sent. A CancelledError does not say how far the request got.
# RequestNotSent is not a public name. Without it, the outcome of such a request counts as unknown.
_NEVER_SENT: Final = (
    ConnectError,
    ConnectingCancelledError,
    DNSLookupError,
    *(getattr(web_client, name) for name in ("RequestNotSent",) if hasattr(web_client, name)),
)


class Requester(Protocol):
    """The part of a treq client that is used; ``treq.client.HTTPClient`` and ``treq.testing.StubTreq`` have it."""

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        """Send a request; fires with the response when its headers have arrived."""


class HTTPTransport:
    """Sends requests.

    :param requester: a treq client to use; ``None``: Twisted's agent with persistent connections.
    :param max_connections: the maximum number of idle connections to each host.
    :param connect_timeout_seconds: the time-out for opening a connection.
    :param tls: for ``https`` URLs; ``None``: trust the system's certificates.
    """

    def __init__(
        self,
        reactor: Any,
        *,
        requester: Requester | None,
        max_connections: int,
        connect_timeout_seconds: float,
        tls: ssl.SSLContext | None = None,
        max_answer_bytes: int = MAX_ANSWER_BYTES,
    ) -> None:
        self._reactor = reactor
        self._max_answer_bytes = max_answer_bytes
        self.pool: HTTPConnectionPool | None = None
        if requester is None:
            self.pool = make_pool(reactor, max_connections=max_connections)
            endpoints = _Endpoints(reactor, connect_timeout_seconds, tls)
            agent = Agent.usingEndpointFactory(reactor, endpoints, self.pool)
            requester = _AgentRequester(agent)
        self._requester = requester

    def exchange(self, method: str, url: str, headers: Mapping[str, str], body: bytes | None) -> Deferred[Answer]:
        """Send a request and read the whole response. Cancelling it closes its connection.

        :return: fires with the response, or fails with :class:`ExchangeFailed`.
        """
        return self._request(method, url, headers, body).addCallback(self._collect).addErrback(_explain)

    def open(self, method: str, url: str, headers: Mapping[str, str]) -> Deferred[BodyStream]:
        """Send a request and read only the headers of the response.

        :return: fires with the stream of the body, or fails with :class:`ExchangeFailed`.
        """
        return self._request(method, url, headers, None).addCallback(BodyStream).addErrback(_explain)

    def close(self) -> Deferred[None]:
        """Close the idle connections; fires once they are closed."""
        return succeed(None) if self.pool is None else self.pool.closeCachedConnections()

    def _request(self, method: str, url: str, headers: Mapping[str, str], body: bytes | None) -> Deferred[Any]:
        try:
            return self._requester.request(
                method,
                url,
                headers={name: [value] for name, value in headers.items()},
                data=body,
                allow_redirects=False,  # a redirected write would be sent twice unnoticed
                unbuffered=True,
                reactor=self._reactor,
            )
        except Exception:
            return fail(Failure())

    def _collect(self, response: IResponse) -> Deferred[Answer]:
        collector = _Collector(response, self._max_answer_bytes)
        response.deliverBody(collector)
        return collector.done


def make_pool(reactor: Any, *, max_connections: int) -> HTTPConnectionPool:
    """Make a connection pool that does not retry requests."""
    pool = HTTPConnectionPool(reactor, persistent=True)
    pool.maxPersistentPerHost = max_connections
    pool.cachedConnectionTimeout = _IDLE_SECONDS
    # Its retries would be invisible, so the client could not report whether a write may have been applied.
    pool.retryAutomatically = False
    return pool


class _AgentRequester:
    """Sends with an agent. A treq client would add cookies and compression, and refuses IPv6 addresses."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    def request(self, method: str, url: str, **options: Any) -> Deferred[Any]:
        data: bytes | None = options["data"]
        body = None if data is None else _OnePieceProducer(data)
        return self._agent.request(method.encode("ascii"), url.encode("ascii"), Headers(options["headers"]), body)


@implementer(IAgentEndpointFactory)
class _Endpoints:
    """Makes the endpoint for a URL.

    Twisted's own factory fails for IPv6 addresses in brackets, and does not accept a context of Python's ``ssl``.
    """

    def __init__(self, reactor: Any, timeout_seconds: float, tls: ssl.SSLContext | None) -> None:
        self._reactor = reactor
        self._timeout_seconds = timeout_seconds
        self._tls = tls

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:
        if uri.scheme.decode("ascii") == UNIX_SCHEME:
            return _WatchedEndpoint(UNIXClientEndpoint(self._reactor, path_of_socket(uri.host), self._timeout_seconds))
        host = uri.host.decode("ascii").removeprefix("[").removesuffix("]")
        endpoint = HostnameEndpoint(self._reactor, host, uri.port, timeout=self._timeout_seconds)
        if uri.scheme != b"https":
            return _WatchedEndpoint(endpoint)
        self._tls = self._tls or ssl.create_default_context()
        return _WatchedEndpoint(
            TLSEndpoint(endpoint, self._tls, host, timeout_seconds=self._timeout_seconds, clock=self._reactor)
        )


@implementer(IStreamClientEndpoint)
class _WatchedEndpoint:
    """Connects through another endpoint, without log messages, and sets the TCP options."""

    def __init__(self, endpoint: IStreamClientEndpoint) -> None:
        self._endpoint = endpoint

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        # Twisted would log each connection in the log of the user's program.
        protocolFactory.noisy = False
        connecting: Deferred[Any] = self._endpoint.connect(protocolFactory)
        return connecting.addCallback(_set_tcp_options)


def _set_tcp_options(protocol: Any) -> Any:
    transport = protocol.transport
    if not isinstance(transport, TlsConnection) and hasattr(transport, "getHandle"):  # TLS sets them itself
        set_tcp_options(transport.getHandle())
    return protocol


@implementer(IBodyProducer)
class _OnePieceProducer:
    """A body that is written at once. treq's producer would need several turns of the reactor."""

    def __init__(self, body: bytes) -> None:
        self._body = body
        self.length = len(body)

    def startProducing(self, consumer: IConsumer) -> Deferred[None]:
        consumer.write(self._body)
        return succeed(None)

    def pauseProducing(self) -> None:
        """The body was written at once."""

    def resumeProducing(self) -> None:
        """The body was written at once."""

    def stopProducing(self) -> None:
        """The body was written at once."""


class _Collector(TwistedProtocol):
    """Reads a body up to a maximum size. Unlike treq's ``content``, it can be cancelled."""

    def __init__(self, response: IResponse, max_bytes: int) -> None:
        self.done: Deferred[Answer] = Deferred(self._cancelled)
        self._response = response
        self._left_bytes = max_bytes
        self._parts: list[bytes] = []
        self._finished = False

    def dataReceived(self, data: bytes) -> None:
        self._left_bytes -= len(data)
        if self._left_bytes >= 0:
            self._parts.append(data)
        elif not self._finished:
            self._hang_up()
            self.done.errback(ExchangeFailed("the response is too large", maybe_received=True))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self._finished:
            return
        self._finished = True
        if reason.check(ResponseDone, PotentialDataLoss):
            self.done.callback(_answer_of(self._response, b"".join(self._parts)))
        else:
            self.done.errback(reason)

    def _cancelled(self, _: Deferred[Answer]) -> None:
        self._hang_up()

    def _hang_up(self) -> None:
        self._finished = True
        self._parts.clear()
        if self.transport is not None:
            self.transport.loseConnection()


class BodyStream(TwistedProtocol):
    """A body that is read in pieces. It pauses its connection while its buffer is full."""

    def __init__(self, response: IResponse) -> None:
        self.status: int = response.code
        self.headers = _headers_of(response)
        self._pieces: list[bytes] = []
        self._held_bytes = 0
        self._is_paused = False
        self._reason: Failure | None = None  # the reason why the body has ended
        self._reading: Deferred[bytes] | None = None
        response.deliverBody(self)

    def read(self) -> Deferred[bytes]:
        """Read the next piece. Only one read at a time is allowed.

        :return: fires with the piece, empty at the end, or fails with :class:`ExchangeFailed`.
        """
        if self._pieces:
            pieces = b"".join(self._pieces)
            self._pieces.clear()
            self._held_bytes = 0
            if self._is_paused and self.transport is not None:
                self._is_paused = False
                cast(IPushProducer, self.transport).resumeProducing()
            return succeed(pieces)
        reading: Deferred[bytes] = Deferred(self._cancelled)
        self._reading = reading
        self._tell_end()
        return reading

    def close(self) -> None:
        """Close the connection."""
        if self._reason is None and self.transport is not None:
            self.transport.loseConnection()

    def dataReceived(self, data: bytes) -> None:
        reading, self._reading = self._reading, None
        if reading is not None:
            reading.callback(data)
            return
        self._pieces.append(data)
        self._held_bytes += len(data)
        if self._held_bytes >= _HELD_BYTES and not self._is_paused and self.transport is not None:
            self._is_paused = True
            cast(IPushProducer, self.transport).pauseProducing()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._reason = reason
        self._tell_end()

    def _tell_end(self) -> None:
        if self._reason is None or self._reading is None:
            return
        reading, self._reading = self._reading, None
        if self._reason.check(ResponseDone, PotentialDataLoss):
            reading.callback(b"")
        else:
            reading.errback(_explain(self._reason))

    def _cancelled(self, _: Deferred[bytes]) -> None:
        self._reading = None


def _answer_of(response: IResponse, body: bytes) -> Answer:
    return Answer(status=response.code, headers=_headers_of(response), body=body)


def _headers_of(response: IResponse) -> dict[str, str]:
    return {
        name.decode("ascii", "replace").lower(): values[-1].decode("utf-8", "replace")
        for name, values in response.headers.getAllRawHeaders()
    }


def _explain(failure: Failure) -> Failure:
    if failure.check(ExchangeFailed):
        return failure
    return Failure(ExchangeFailed(_reason_of(failure.value), maybe_received=not failure.check(*_NEVER_SENT)))


def _reason_of(error: BaseException | None) -> str:
    """Describe an error; Twisted wraps the reasons of a failed request in a list."""
    inner = getattr(error, "reasons", None)
    if inner:
        return "; ".join(_reason_of(reason.value) for reason in inner)
    if isinstance(error, ConnectingCancelledError):  # its message is only the address
        return "no connection in time"
    return str(error) or type(error).__name__


@implementer(IStreamClientEndpoint)
class TLSEndpoint:
    """Opens a TLS connection with a context of Python's ``ssl``. It fires after the handshake, so that nothing is sent
    before the certificate was checked.

    :param host: the name or address that the certificate must have.
    :param timeout_seconds: for the connection and the handshake.
    """

    def __init__(
        self, endpoint: IStreamClientEndpoint, context: ssl.SSLContext, host: str, *, timeout_seconds: float, clock: Any
    ) -> None:
        self._endpoint = endpoint
        self._context = context
        self._host = host
        self._timeout_seconds = timeout_seconds
        self._clock = clock

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        factory = Factory.forProtocol(lambda: _ClientConnection(protocolFactory, self._context, self._host))
        factory.noisy = False
        connecting: Deferred[Any] = self._endpoint.connect(factory)
        connecting.addCallback(lambda tls: tls.opened)
        return connecting.addTimeout(self._timeout_seconds, self._clock)


class _ClientConnection(TlsConnection):
    """Encrypts the connection of another protocol, which is connected after the handshake.

    :ivar opened: fires with that protocol, or fails with the reason.
    """

    def __init__(self, factory: IProtocolFactory, context: ssl.SSLContext, host: str) -> None:
        super().__init__()
        self.opened: Deferred[IProtocol] = Deferred(self._cancelled)
        self._factory = factory
        self._context = context
        self._host = host

    def connectionMade(self) -> None:
        super().connectionMade()
        _set_tcp_options(self)
        self.begin_handshake(self._context, host=self._host)

    def handshake_done(self) -> None:
        self.protocol = self._factory.buildProtocol(self.transport.getPeer())
        self.protocol.makeConnection(self)
        self.opened.callback(self.protocol)

    def tls_failed(self, reason: str) -> None:
        if not self.opened.called:
            self.opened.errback(ExchangeFailed(f"no TLS connection: {reason}", maybe_received=False))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        self.tls_failed(str(reason.value))

    def _cancelled(self, opened: Deferred[IProtocol]) -> None:
        opened.errback(ConnectingCancelledError(self.transport.getPeer()))
        self.abortConnection()
