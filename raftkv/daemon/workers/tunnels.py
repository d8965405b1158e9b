"""The node's transport for a connection whose socket is in an HTTP worker.

The HTTP server uses it like a socket, so all routes, gRPC, time-outs and limits work as they do without workers.
"""

from collections import deque
from typing import Any, Final

from twisted.internet.abstract import FileDescriptor
from twisted.internet.interfaces import IAddress, IPushProducer, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from raftkv.daemon.workers.worker_link import INPUT_WINDOW_BYTES, OUTPUT_WINDOW_BYTES, LinkEnd
from raftkv.protocols.framing import TRANSPORT_BUFFER_BYTES
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.transport.scheduler import Lane, Place
from raftkv.web.http.http_connection import HttpConnection
from raftkv.web.http.http_server import ApiSite

_DRAINS_PER_BUFFER: Final = 4  # asks early, so that a client that keeps up is not paused
_SHARED_WINDOWS: Final = 4  # of the largest size, that the tunnels of a link may fill together
_RELAYED_DIVISOR: Final = 8  # of the account's share for responses, for those of all links
_ADVANCE_BYTES: Final = 4 * 1024 * 1024  # of bodies, that the tunnels of a link may confirm before they arrive


class Tunnel:
    """The transport of one connection. Its counterpart is :class:`~raftkv.daemon.workers.client_relay.ClientRelay`.

    :ivar bufferSize: of output beyond the buffer of the worker's transport, at which the producer is paused.
    :ivar backlog: messages that wait for room in the link. They are kept here, so that an abort frees them.
    :ivar connection_facts: known before the first input.
    :ivar place: its input and its end wait in the scheduler, like the events of a socket.
    """

    connection_facts: ConnectionFacts

    def __init__(
        self, link: TunnelLink, number: int, site: ApiSite, connection: HttpConnection, peer: IAddress, host: IAddress
    ) -> None:
        self.number = number
        self.site = site
        self.connection = connection
        self.bufferSize = FileDescriptor.bufferSize
        self.backlog: deque[tuple[object, ...]] | None = None
        self.disconnecting = False
        self.place = Place()
        self._socket_lane = self.place.lane  # in the worker's scheduler
        self._input: list[bytes] = []  # that waits in the scheduler
        self._input_bytes = 0
        self._link = link
        self._peer = peer
        self._host = host
        self._is_reading = True
        self._unconfirmed_bytes = 0  # negative after a confirmation in advance
        self._producer: IPushProducer | None = None
        self._is_choked = False
        self._unsent_bytes = 0
        self._draining_bytes = 0  # of these, those that the worker has been asked about
        self._drained_bytes = 0  # since the start
        self._borrowed_bytes = 0  # of the link's spare bytes

    def getPeer(self) -> IAddress:
        return self._peer

    def getHost(self) -> IAddress:
        return self._host

    def send(self, name: str, *arguments: object) -> None:
        """Send a message to the relay, after all earlier ones."""
        if self.backlog is None:
            if not self._link.is_full:
                self._link.send(name, self.number, *arguments)
                return
            self.backlog = deque()
            self._link.backlogged.append(self)
        self.backlog.append((name, self.number, *arguments))

    # -- input --------------------------------------------------------------------------------------------------------

    def on_facts(self, facts: dict[str, Any]) -> None:
        self.connection_facts = ConnectionFacts(**facts)

    def on_input(self, data: bytes) -> None:
        """Pass input on, even during a pause: the connection counts it against the limit, and the window ends it."""
        scheduler = self._link.scheduler
        if not self.place.is_waiting:
            if not scheduler.must_wait():
                self._pass_on(data)
                return
            scheduler.add_event(self._take_turn, self.place)
        self._input.append(data)
        self._input_bytes += len(data)
        if self.site.count_buffered(self._input_bytes - len(data), self._input_bytes):
            self._pass_on_waiting()  # the connection refuses what it cannot serve at once

    def _take_turn(self) -> None:
        self.place.is_waiting = False
        try:
            self._pass_on_waiting()
        except Exception:
            self.abortConnection()  # as the link does
            raise

    def _pass_on_waiting(self) -> None:
        if self._input:
            data, self._input, self._input_bytes = b"".join(self._input), [], 0
            self.site.count_buffered(len(data), 0)
            self._pass_on(data)

    def _pass_on(self, data: bytes) -> None:
        if not self.disconnecting:
            if self._unconfirmed_bytes < 0:
                self._link.spare_input_bytes += min(len(data), -self._unconfirmed_bytes)
            self._unconfirmed_bytes += len(data)
            self.place.expects_probe = False
            self.connection.dataReceived(data)
            if self.place.expects_probe:
                self.send("probe")
            self._confirm()

    def pauseProducing(self) -> None:
        self._is_reading = False

    def resumeProducing(self) -> None:
        self._is_reading = True
        self._confirm()

    def _confirm(self) -> None:
        if self._is_reading and self._unconfirmed_bytes >= INPUT_WINDOW_BYTES // 2:
            # Otherwise each window of a large body would wait in the link, after the requests of all other clients.
            advance_bytes = (
                0 if self.disconnecting else min(self.connection.missing_bytes, self._link.spare_input_bytes)
            )
            self._link.spare_input_bytes -= advance_bytes
            self.send("confirm", self._unconfirmed_bytes + advance_bytes)
            self._unconfirmed_bytes = -advance_bytes

    # -- output -------------------------------------------------------------------------------------------------------

    def registerProducer(self, producer: IPushProducer, streaming: bool) -> None:
        self._producer = producer

    def unregisterProducer(self) -> None:
        self._producer = None

    def write(self, data: bytes) -> None:
        if data and not self.disconnecting:
            if self.place.lane is not self._socket_lane:  # before the response, on which the client may send again
                self._socket_lane = self.place.lane
                self.send("lane", int(self._socket_lane or Lane.REQUESTS))
            for start in range(0, len(data), TRANSPORT_BUFFER_BYTES):  # other clients get a turn between the pieces
                self.send("output", data[start : start + TRANSPORT_BUFFER_BYTES])
            self._count_unsent(len(data))

    def on_unread(self, size_bytes: int) -> None:
        """Count a response that the worker writes, like one of the node."""
        self._count_unsent(size_bytes)
        if self._is_choked:
            self.site.unread.add(self.connection, size_bytes)

    def _count_unsent(self, size_bytes: int) -> None:
        self._unsent_bytes += size_bytes
        if not self._draining_bytes and self._unsent_bytes * _DRAINS_PER_BUFFER > self.bufferSize:
            self._draining_bytes = self._unsent_bytes
            self.send("drain")
        # The worker's reply takes some turns, so bufferSize alone would ration the output of a client that reads.
        if self._drained_bytes > FileDescriptor.bufferSize:  # more than the worker's transport holds
            self._borrow(min(self._unsent_bytes, OUTPUT_WINDOW_BYTES))
        if size_bytes and self._unsent_bytes > self.bufferSize + self._borrowed_bytes and self._producer is not None:
            self._is_choked = True
            self._producer.pauseProducing()

    def _borrow(self, size_bytes: int) -> None:
        link, site = self._link, self.site
        allowed_bytes = site.api.account.responses.size_bytes // _RELAYED_DIVISOR - site.relayed_bytes
        added_bytes = max(
            -self._borrowed_bytes, min(size_bytes - self._borrowed_bytes, link.spare_bytes, allowed_bytes)
        )
        self._borrowed_bytes += added_bytes
        site.relayed_bytes += added_bytes
        link.spare_bytes -= added_bytes

    def on_drained(self) -> None:
        self._drained_bytes += self._draining_bytes
        self._unsent_bytes -= self._draining_bytes
        self._draining_bytes = 0
        self._count_unsent(0)
        has_room = (self._unsent_bytes - self._borrowed_bytes) * _DRAINS_PER_BUFFER <= self.bufferSize
        if self._is_choked and has_room and self._producer is not None and not self.disconnecting:
            self._is_choked = False
            self._producer.resumeProducing()

    # -- closing ------------------------------------------------------------------------------------------------------

    def loseConnection(self) -> None:
        if not self.disconnecting:
            self.disconnecting = True
            self.send("close")

    def abortConnection(self) -> None:
        self.disconnecting, self.backlog = True, None
        self._link.send("abort", self.number)

    def on_end(self) -> None:
        """The client has closed its side, which ends a connection as it does in Twisted."""
        if self.place.is_waiting:
            self._link.scheduler.add(self.on_end, self.place.lane or Lane.REQUESTS)
        else:
            self._link.call_soon(self._end)  # after the driver's turn, which may answer the last request

    def _end(self) -> None:
        if not self.disconnecting:
            self.disconnecting = True
            self.send("end")

    def on_lost(self) -> None:
        self.disconnecting, self.backlog, self._producer = True, None, None
        self._drained_bytes = 0
        self._borrow(0)
        self._link.spare_input_bytes += max(-self._unconfirmed_bytes, 0)
        del self._link.connections[self.number]
        self._link.scheduler.run(self._report_lost)

    def _report_lost(self) -> None:
        self.connection.connectionLost(connectionDone)
        del self.connection  # ends a reference cycle


class TunnelLink(LinkEnd[Tunnel]):
    """The end of a link that carries tunnels.

    :ivar backlogged: the tunnels that wait for room in the link.
    :ivar spare_bytes: how much more output its tunnels may have on the way, beyond their ``bufferSize``.
    :ivar spare_input_bytes: how much more input they may confirm in advance.
    """

    def __init__(self, clock: IReactorTime) -> None:
        super().__init__(clock)
        self.backlogged: deque[Tunnel] = deque()
        self.spare_bytes = _SHARED_WINDOWS * OUTPUT_WINDOW_BYTES
        self.spare_input_bytes = _ADVANCE_BYTES
        self._last_number = 0

    def open_tunnel(self, site: ApiSite, peer: IAddress, host: IAddress) -> None:
        """Serve a connection whose socket the worker has been sent."""
        number = self._last_number = self._last_number + 1
        self.send("adopt", 0, number)
        tunnel = self.connections[number] = Tunnel(self, number, site, HttpConnection(site), peer, host)
        tunnel.connection.makeConnection(tunnel)

    def abort(self, connection: Tunnel) -> None:
        connection.abortConnection()

    def resumeProducing(self) -> None:
        """Send the backlogs, one message of each tunnel in turn."""
        super().resumeProducing()
        while self.backlogged and not self.is_full:
            tunnel = self.backlogged.popleft()
            if tunnel.backlog:
                self.send(*tunnel.backlog.popleft())
            if tunnel.backlog:
                self.backlogged.append(tunnel)
            else:
                tunnel.backlog = None

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """End all connections without a response, since their writes may still be applied."""
        for tunnel in [*self.connections.values()]:
            with self._log.failuresHandled("error in connectionLost"):
                tunnel.on_lost()
