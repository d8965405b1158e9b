"""Connections on a reactor, for the pool that all flavours share (:mod:`raftkv.client.sending.http_connections`)."""

from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.endpoints import UNIXClientEndpoint
from twisted.internet.error import ConnectingCancelledError, ConnectionDone
from twisted.internet.error import TimeoutError as ConnectTimeout
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from raftkv.client.host.reactors import expect_running
from raftkv.client.routing.addresses import UNIX_SCHEME
from raftkv.client.sending.http_connections import Origin, Pipe, Progress
from raftkv.client.sending.runtime import set_tcp_options
from raftkv.client.sending.tls_pipe import TlsPipe
from raftkv.common.dialing.host_endpoint import HostEndpoint
from raftkv.common.discovery.certificate_names import certificate_name
from raftkv.common.tls import ClientTls

_HELD_BYTES: Final = 256 * 1024  # unread, before a connection is paused


class Dialer:
    """Opens connections.

    :param timeout_seconds: for each address, and again for its TLS handshake.
    :param tls: for ``https``.
    """

    def __init__(self, reactor: Any, timeout_seconds: float, tls: ClientTls) -> None:
        self._reactor = reactor
        self._timeout_seconds = timeout_seconds
        self._tls = tls
        self._closing: set[Deferred[None]] = set()
        self._factory = Factory.forProtocol(lambda: _ProtocolPipe(self._closing))
        self._factory.noisy = False  # Twisted would log each connection in the log of the user's program

    async def dial(self, origin: Origin, progress: Progress) -> Pipe:
        """Open a connection.

        :raises OSError: it failed, or was cancelled.
        """
        expect_running(self._reactor)
        try:
            return await self._connect(origin, progress)
        except CancelledError, ConnectingCancelledError, ConnectTimeout:
            raise OSError(progress.step) from None
        except OSError:
            raise
        except Exception as error:  # Twisted's errors have no common base
            raise OSError(str(error) or type(error).__name__) from error

    def when_closed(self) -> Deferred[Any]:
        """Fire once the reactor has finished closing connections."""
        return DeferredList(list(self._closing))

    async def _connect(self, origin: Origin, progress: Progress) -> Pipe:
        pipe: _ProtocolPipe
        if origin.scheme == UNIX_SCHEME:
            pipe = await UNIXClientEndpoint(self._reactor, origin.host, self._timeout_seconds).connect(self._factory)
            return pipe
        endpoint = HostEndpoint(self._reactor, origin.host, origin.port, self._timeout_seconds)
        dialing = progress.dialing = endpoint.dialing
        while True:
            pipe = await endpoint.connect_next(dialing, self._factory)
            if origin.scheme != "https":
                return pipe
            try:
                encrypted = TlsPipe(pipe, self._tls.context(), certificate_name(origin.host, origin.port))
                seconds = self._timeout_seconds * progress.handshake_factor
                await Deferred.fromCoroutine(encrypted.handshake()).addTimeout(seconds, self._reactor)
                return encrypted
            except Exception as error:
                pipe.close()
                if not isinstance(error, OSError | DeferredTimeout):
                    raise
                dialing.handshake_failed(error if isinstance(error, OSError) else TimeoutError())


class _ProtocolPipe(Protocol):
    """A :class:`~raftkv.client.sending.http_connections.Pipe` on a transport, which pauses while its data is unread.

    :param closing: has a Deferred for each connection, from its :meth:`close` until it has ended.
    """

    transport: Any

    def __init__(self, closing: set[Deferred[None]]) -> None:
        self._closing = closing
        self._closed: Deferred[None] | None = None
        self._received: list[bytes] = []
        self._held_bytes = 0
        self._reader: Deferred[None] | None = None
        self._reason: Failure | None = None  # why it has ended

    async def write(self, data: bytes) -> None:
        self.transport.write(data)

    async def read(self) -> bytes:
        if not self._received and self._reason is None:
            self._reader = Deferred()
            await self._reader
        if not self._received and self._reason is not None and not self._reason.check(ConnectionDone):
            raise OSError(self._reason.getErrorMessage())
        data = b"".join(self._received)
        was_paused = self._held_bytes >= _HELD_BYTES
        self._received, self._held_bytes = [], 0
        if was_paused and self._reason is None:
            self.transport.resumeProducing()
        return data

    def is_quiet(self) -> bool:
        return self._reason is None and self._closed is None and not self._received

    def close(self) -> None:
        if self._reason is None and self._closed is None:
            self._closed = Deferred()
            self._closing.add(self._closed)
            self.transport.abortConnection()

    def connectionMade(self) -> None:
        if hasattr(self.transport, "getHandle"):
            set_tcp_options(self.transport.getHandle())

    def dataReceived(self, data: bytes) -> None:
        if data:
            self._received.append(data)
            self._held_bytes += len(data)
            if self._held_bytes >= _HELD_BYTES:
                self.transport.pauseProducing()
            self._wake()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._reason = reason
        self._wake()
        if self._closed is not None:
            self._closing.remove(self._closed)
            self._closed.callback(None)

    def _wake(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None and not reader.called:  # otherwise the read was cancelled
            reader.callback(None)
