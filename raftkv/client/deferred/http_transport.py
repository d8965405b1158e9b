"""HTTP for the client on Twisted: sends each request with treq, and reads its response, bounded or as a stream.

Every failure becomes an :class:`ExchangeFailed`, which says whether a server may have received the request.
"""

from collections.abc import Mapping
from typing import Any, Final, Protocol, cast

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectError, ConnectingCancelledError, DNSLookupError
from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure
from twisted.web import client as web_client
from twisted.web.client import ResponseDone
from twisted.web.http import PotentialDataLoss
from twisted.web.iweb import IResponse

from raftkv.client.deferred.reactor_pipes import Dialer
from raftkv.client.deferred.treq_agent import ParsedResponseDone, PooledTreq
from raftkv.client.operations.answers import MAX_ANSWER_BYTES, Answer
from raftkv.client.sending.http_connections import Connections
from raftkv.client.sending.runtime import ExchangeFailed, ResponseTooLarge
from raftkv.common.tls import ClientTls

_HELD_BYTES: Final = 256 * 1024  # buffered by a stream before it pauses its connection

# With the user's treq client, only these errors mean that the request was not sent.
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

    :param requester: a treq client to use; ``None``: the client's own.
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
        tls: ClientTls | None = None,
        max_answer_bytes: int = MAX_ANSWER_BYTES,
    ) -> None:
        self._reactor = reactor
        self._max_answer_bytes = max_answer_bytes
        tls = tls or ClientTls()
        self._dialer = Dialer(reactor, connect_timeout_seconds, tls)
        self._connections = Connections(
            self._dialer.dial, max_idle=max_connections, max_answer_bytes=max_answer_bytes, tls=tls
        )
        self._for_calls = requester or PooledTreq(self._connections, streams=False)
        self._for_streams = requester or PooledTreq(self._connections, streams=True)

    def exchange(self, method: str, url: str, headers: Mapping[str, str], body: bytes | None) -> Deferred[Answer]:
        """Send a request and read the whole response. Cancelling it closes its connection.

        :return: fires with the response, or fails with :class:`ExchangeFailed`.
        """
        return (
            self._request(self._for_calls, method, url, headers, body).addCallback(self._collect).addErrback(_explain)
        )

    def open(self, method: str, url: str, headers: Mapping[str, str]) -> Deferred[BodyStream]:
        """Send a request and read only the headers of the response.

        :return: fires with the stream of the body, or fails with :class:`ExchangeFailed`.
        """
        return self._request(self._for_streams, method, url, headers, None).addCallback(BodyStream).addErrback(_explain)

    def close(self) -> Deferred[None]:
        """Close the idle connections; fires once they are closed."""
        self._connections.close()
        return self._dialer.when_closed()

    def _request(
        self, treq: Requester, method: str, url: str, headers: Mapping[str, str], body: bytes | None
    ) -> Deferred[Any]:
        try:
            return treq.request(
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
            self.done.errback(ResponseTooLarge())

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self._finished:
            return
        self._finished = True
        if isinstance(end := reason.value, ResponseDone | PotentialDataLoss):
            if isinstance(end, ParsedResponseDone):
                headers, may_be_cut = end.headers, end.may_be_cut
            else:
                headers, may_be_cut = _headers_of(self._response), isinstance(end, PotentialDataLoss)
            body = b"".join(self._parts)
            self.done.callback(Answer(status=self._response.code, headers=headers, body=body, may_be_cut=may_be_cut))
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
