"""TLS for the connections of the native client."""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IStreamClientEndpoint
from twisted.internet.protocol import Factory, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.client.sending.runtime import ExchangeFailed, set_tcp_options
from raftkv.common.dialing.host_endpoint import HostEndpoint
from raftkv.common.dialing.host_names import NO_HANDSHAKE
from raftkv.common.tls import ClientTls, is_plain_server
from raftkv.protocols.rpc_port.rpc_client import RpcClientProtocol
from raftkv.transport.tls_connection import TlsConnection


@implementer(IStreamClientEndpoint)
class TLSEndpoint:
    """Opens a TLS connection with a context of Python's ``ssl``. It fires after the handshake, so that nothing is sent
    before the certificate was checked.

    :param host: the name or address that the certificate must have.
    :param timeout_seconds: for the handshake; with an endpoint of the user, also for the connection.
    """

    def __init__(
        self, endpoint: IStreamClientEndpoint, tls: ClientTls, host: str, *, timeout_seconds: float, clock: Any
    ) -> None:
        self._endpoint = endpoint
        self._tls = tls
        self._host = host
        self._timeout_seconds = timeout_seconds
        self._clock = clock

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        factory = Factory.forProtocol(lambda: _ClientConnection(protocolFactory, self._tls, self._host))
        factory.noisy = False
        connecting: Deferred[Any] = self._endpoint.connect(factory)
        if isinstance(self._endpoint, HostEndpoint):  # which has a limit for each of its steps
            return connecting.addCallback(lambda tls: self._limited(tls.opened))
        return self._limited(connecting.addCallback(lambda tls: tls.opened))

    def _limited(self, opening: Deferred[IProtocol]) -> Deferred[IProtocol]:
        return opening.addTimeout(self._timeout_seconds, self._clock)


class _ClientConnection(TlsConnection):
    """Encrypts the connection of another protocol, which is connected after the handshake.

    :ivar opened: fires with that protocol, or fails with the reason.
    """

    def __init__(self, factory: IProtocolFactory, tls: ClientTls, host: str) -> None:
        super().__init__()
        self.opened: Deferred[IProtocol] = Deferred(self._cancelled)
        self._factory = factory
        self._tls = tls
        self._host = host

    def connectionMade(self) -> None:
        super().connectionMade()
        set_tcp_options(self.transport.getHandle() if hasattr(self.transport, "getHandle") else None)
        self.begin_handshake(self._tls.context(), host=self._host)

    def handshake_done(self) -> None:
        self.protocol = self._factory.buildProtocol(self.transport.getPeer())
        self.protocol.makeConnection(self)
        self.opened.callback(self.protocol)

    def tls_failed(self, reason: str) -> None:
        refusal = self._tls.refusal(self.error)
        if is_plain_server(self.error):
            reason += "; for a cluster without TLS, pass tls=False"
        if not self.opened.called:
            self.opened.errback(ExchangeFailed(refusal or f"no TLS connection: {reason}", maybe_received=False))
        elif refusal and isinstance(self.protocol, RpcClientProtocol):  # TLS 1.3 refuses a client after the handshake
            self.protocol.refusal = refusal

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        self.tls_failed(str(reason.value))

    def _cancelled(self, opened: Deferred[IProtocol]) -> None:
        opened.errback(ExchangeFailed(NO_HANDSHAKE, maybe_received=False))
        self.abortConnection()
