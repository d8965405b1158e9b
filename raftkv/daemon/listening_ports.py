"""Listening sockets that are bound before the process forks.

If a port is in use, the start has to fail with a message on the terminal. Services start after the fork, so the socket
is bound earlier and passed to the reactor later.
"""

import errno
import socket
from typing import Any, Final

from twisted.internet.defer import Deferred, execute
from twisted.internet.interfaces import (
    IDelayedCall,
    IListeningPort,
    IProtocolFactory,
    IReactorSocket,
    IStreamServerEndpoint,
)
from twisted.internet.tcp import Port
from twisted.logger import Logger
from zope.interface import implementer

from raftkv.config import Address
from raftkv.errors import ConfigurationError

_log = Logger()
_NO_RESOURCES: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})
_PAUSE_SECONDS: Final = 0.5
_BACKLOG: Final = 65_535  # all clients of a cluster may reconnect at once; the kernel has its own maximum
ACCEPTS_AT_ONCE: Final = 32  #: fewer than a turn can serve; Twisted raises its number while the backlog is full


def bind(setting: str, address: Address) -> socket.socket:
    """Return a listening socket.

    :param setting: the key of the setting, for messages.
    :raises raftkv.errors.ConfigurationError: the port is in use, or the address does not belong to this machine.
    """
    try:
        if address.host:
            return _listen(address.host, address.port)
        try:
            return _listen("::", address.port)
        except OSError as error:
            # Errors of a kernel without IPv6. Others, such as a port in use, also concern IPv4.
            if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                raise
            return _listen("0.0.0.0", address.port)
    except OSError as error:
        reason = "the port is in use" if error.errno == errno.EADDRINUSE else error.strerror or str(error)
        raise ConfigurationError(f"{setting}: cannot listen on {address}: {reason}") from None


def _listen(host: str, port: int) -> socket.socket:
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = found[0]
    # Listen at once: Linux reports no conflict between two sockets that are only bound.
    listening = socket.create_server(
        address[:2], family=family, backlog=_BACKLOG, dualstack_ipv6=host == "::" and socket.has_dualstack_ipv6()
    )
    # Twisted does not change adopted sockets, and a blocking accept would stop the reactor.
    listening.setblocking(False)
    return listening


@implementer(IStreamServerEndpoint)
class BoundEndpoint:
    """An endpoint whose socket is bound in the constructor, and bound again when the service is started again.

    :param reactor: serves the socket.
    :param setting: the key of the setting, for messages.
    :param address: where to listen.
    :raises raftkv.errors.ConfigurationError: see :func:`bind`.
    """

    def __init__(self, *, reactor: IReactorSocket, setting: str, address: Address) -> None:
        self._reactor = reactor
        self._setting = setting
        self._address = address
        self._socket: socket.socket | None = bind(setting, address)

    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Serve the socket with a factory."""
        return execute(self._adopt, protocolFactory)

    def close(self) -> None:
        """Close the socket, if it was never served."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _adopt(self, factory: IProtocolFactory) -> IListeningPort:
        bound, self._socket = self._socket or bind(self._setting, self._address), None
        if self._address.host not in ("", host := bound.getsockname()[0]):
            _log.info(
                "{setting}: {what} is bound only to {address}",
                setting=self._setting,
                what=str(self._address),
                address=host,
            )
        try:
            # The reactor duplicates the descriptor. Its annotation requires Twisted's class instead of the interface.
            port = self._reactor.adoptStreamPort(bound.fileno(), bound.family, factory)  # type: ignore[arg-type]
        finally:
            bound.close()
        if isinstance(port, Port):
            port.socket = BackoffSocket(port)
        return port


class BackoffSocket:
    """The socket of a listening port that pauses after the system had no resources for a connection.

    Twisted would try again at once, use all of the processor, and log thousands of lines a second. The socket also
    limits the connections that one event accepts.

    :param port: a listening port.
    """

    def __init__(self, port: Any) -> None:
        self._port = port
        self._socket = port.socket
        self._pause: IDelayedCall | None = None
        self._accepted = 0  # since the last error, with which an event usually ends

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection; the port calls this and handles errors."""
        try:
            if self._accepted == ACCEPTS_AT_ONCE:
                raise BlockingIOError(errno.EAGAIN, "the next event accepts further connections")
            self._accepted += 1
            return self._socket.accept()  # type: ignore[no-any-return]
        except OSError as error:
            self._accepted = 0
            if error.errno in _NO_RESOURCES and self._pause is None:
                self._port.stopReading()
                self._pause = self._port.reactor.callLater(_PAUSE_SECONDS, self._resume)
            raise

    def close(self) -> None:
        """Close the socket; called by the port."""
        pause, self._pause = self._pause, None
        if pause is not None:
            pause.cancel()
        self._socket.close()

    def _resume(self) -> None:
        self._pause = None
        if not self._port.disconnecting:
            self._port.startReading()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)
