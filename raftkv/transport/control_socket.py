"""The control socket: a UNIX socket on which only the node's user and root reach the HTTP API."""

import errno
import os
import socket
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet import tcp, unix
from twisted.internet.defer import Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IProtocolFactory
from twisted.internet.protocol import Protocol
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.transport.tls_endpoints import CallingFactory

_CREDENTIALS: Final = struct.Struct("iII")  # struct ucred of Linux: process, user, group
_LOCAL_CREDENTIALS: Final = struct.Struct("IIh16I")  # struct xucred of macOS: version, user, groups with their number
_SOL_LOCAL: Final = 0
_FACTS: Final = ConnectionFacts(host="unix", is_control=True)


class ControlSocket(Service):
    """Listens while it runs. If it cannot, it logs a warning, and the node runs without it.

    :param site: serves the connections, and closes them when it stops.
    """

    _log = Logger()

    def __init__(self, path: str, *, site: IProtocolFactory, reactor: Any) -> None:
        self._path = Path(path)
        self._factory = CallingFactory(lambda _: _UserCheck(site), "control socket")
        self._reactor = reactor
        self._port: _ControlPort | None = None

    def startService(self) -> None:
        """Listen. This runs after twistd has changed the user, so the socket belongs to the node's."""
        super().startService()
        try:
            address = min(str(self._path), os.path.relpath(self._path), key=len)  # at most 107 bytes; 103 on macOS
            if self._path.is_socket() and _is_abandoned(address):
                self._path.unlink()
            port = _ControlPort(address, self._factory, mode=0o600, reactor=self._reactor)  # type: ignore[arg-type]  # text works
            port.startListening()
        except (OSError, CannotListenError) as error:
            cause = error.socketError if isinstance(error, CannotListenError) else error
            self._log.warn(
                "there is no control socket at {path}: {reason}; set {setting} to another path, or to none",
                path=str(self._path),
                reason=cause.strerror or str(cause),
                setting="controlSocket",
            )
        else:
            self._port = port

    def stopService(self) -> Deferred[None] | None:
        """Stop listening, and remove the socket."""
        super().stopService()
        port, self._port = self._port, None
        if port is None:
            return None
        try:
            self._path.unlink(missing_ok=True)
        except OSError as error:
            self._log.warn("{path} cannot be removed: {reason}", path=str(self._path), reason=error.strerror)
        stopped: Deferred[None] | None = port.stopListening()
        return stopped


class _ControlPort(unix.Port):
    def connectionLost(self, reason: Failure) -> None:
        """Close without removing the file: Twisted would never finish stopping if that fails."""
        tcp.Port.connectionLost(self, reason)


class _UserCheck(Protocol):
    """Hands a connection to the site if the kernel reports an allowed user, whatever the mode of the file is."""

    def __init__(self, site: IProtocolFactory) -> None:
        self._site = site

    def makeConnection(self, transport: Any) -> None:
        user = _peer_user(transport.getHandle())
        protocol = self._site.buildProtocol(transport.getPeer()) if user in (0, os.geteuid()) else None
        if protocol is None:
            transport.abortConnection()
            return
        transport.connection_facts = _FACTS
        transport.protocol = protocol
        protocol.makeConnection(transport)


def _peer_user(connection: socket.socket) -> int | None:
    """Return the user id of the other side; ``None`` if the system does not report it."""
    for level, name, layout in (
        (socket.SOL_SOCKET, "SO_PEERCRED", _CREDENTIALS),
        (_SOL_LOCAL, "LOCAL_PEERCRED", _LOCAL_CREDENTIALS),
    ):
        if hasattr(socket, name):
            with suppress(OSError):  # on macOS, if the client has gone
                return int(layout.unpack(connection.getsockopt(level, getattr(socket, name), layout.size))[1])
    return None


def _is_abandoned(address: str) -> bool:
    """Return whether a socket was left by a process that has ended."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        return probe.connect_ex(address) == errno.ECONNREFUSED
