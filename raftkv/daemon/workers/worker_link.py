"""The connection between a node and one of its HTTP workers.

A message is a msgpack array: a name, the number of a client's connection or 0, and arguments. It calls the method
``on_NAME`` of that connection, or of the link, on the other side. Commands, results and records are those of the native
protocol. The node has created the socket for its child, so there is no handshake and no limit on messages.
"""

import socket
from typing import Any, Final, NamedTuple

import msgpack
from twisted.internet import tcp
from twisted.internet.interfaces import IPushProducer, IReactorTime
from twisted.internet.protocol import Protocol
from twisted.logger import Logger
from zope.interface import implementer

from raftkv.interfaces import Consistency
from raftkv.protocols.framing import TRANSPORT_BUFFER_BYTES, pack
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.transport.sending import SEND_BYTES, send_at_once

INPUT_WINDOW_BYTES: Final = 64 * 1024  #: of one client, that a worker relays before the node has to confirm them
OUTPUT_WINDOW_BYTES: Final = 4 * 1024 * 1024  #: likewise in the other direction, for a client that reads at once


class BatchKind(NamedTuple):
    """What the requests of one batch have in common, besides the facts of their connections.

    :ivar token: empty without one.
    :ivar host: the header ``Host``.
    :ivar route: its template.
    :ivar consistency: ``None`` for writes.
    """

    token: bytes
    host: bytes
    namespace: str
    route: str
    method: bytes
    consistency: Consistency | None
    max_stale_seconds: float | None


@implementer(IPushProducer)
class LinkEnd[ConnectionT](Protocol):
    """One end of the link. It sends the messages of a reactor turn in one write.

    :ivar connections: the open connections of clients, by number.
    :ivar is_full: whether the other side is behind with reading.
    """

    _log = Logger()
    transport: Any

    def __init__(self, clock: IReactorTime) -> None:
        self.clock = clock
        self.connections: dict[int, ConnectionT] = {}
        self.is_full = False
        calls = reactor_calls(clock)
        self.call_soon = calls.soon
        self.scheduler = calls.scheduler
        self._unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=0)
        self._output: list[bytes] = []
        self._output_bytes = 0
        self._will_flush = False

    def attach(self, end: socket.socket) -> None:
        """Use one of a pair of sockets."""
        # Twisted's transport for UNIX sockets looks for descriptors in each read, and cannot send at once.
        transport = tcp.Server(end, self, ("link", 0), None, 0, self.clock)  # type: ignore[arg-type]  # needs no port
        transport.bufferSize = TRANSPORT_BUFFER_BYTES
        transport.SEND_LIMIT = SEND_BYTES
        self.makeConnection(transport)

    def connectionMade(self) -> None:
        self.transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for name, number, *arguments in self._unpacker:
            if not number:
                getattr(self, f"on_{name}")(*arguments)
            elif (connection := self.connections.get(number)) is not None:
                try:
                    getattr(connection, f"on_{name}")(*arguments)
                except Exception:  # as in the reactor, it must not affect other connections
                    self._log.failure("error in a connection of an HTTP worker")
                    self.abort(connection)

    def abort(self, connection: ConnectionT) -> None:
        """Close a client's connection at once; each end of the link implements this."""
        raise NotImplementedError

    def send(self, *message: object) -> None:
        """Send a message in this turn."""
        data = pack(message)
        self._output.append(data)
        self._output_bytes += len(data)
        if self._output_bytes > TRANSPORT_BUFFER_BYTES:
            self._write()
        elif not self._will_flush:
            self.flush_soon()

    def flush_soon(self) -> None:
        """Have :meth:`flush` called before the reactor waits for events."""
        if not self._will_flush:
            self._will_flush = True
            self.call_soon(self.flush)

    def flush(self) -> None:
        """Send all messages."""
        self._will_flush = False
        if self._output:
            self._write()

    def _write(self) -> None:
        output, self._output, self._output_bytes = self._output, [], 0
        send_at_once(self.transport, b"".join(output))

    def pauseProducing(self) -> None:
        self.is_full = True

    def resumeProducing(self) -> None:
        self.is_full = False

    def stopProducing(self) -> None:
        """Nothing to do: ``connectionLost`` follows."""
