"""Simulated TCP connections between processes, over which the real protocols run.

They have the delays, losses, rates and partitions of a :class:`~tests.simulator.network.SimulatedNetwork`. Lost data is
retransmitted at growing intervals, so a connection stays stalled for a while after its link has healed. The connections
of a link take turns with small pieces, and a sender that is faster than the link or the reader is paused.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from math import ceil
from typing import Any, Final

from twisted.internet import error
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.interfaces import (
    IAddress,
    IListeningPort,
    IProtocol,
    IProtocolFactory,
    IStreamClientEndpoint,
    IStreamServerEndpoint,
)
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.testing.clock import NodeClock
from raftkv.transport.sending import SILENCE_SECONDS
from tests.simulator.network import SimulatedNetwork

_DIAL_SECONDS: Final = 1.0
_RETRANSMIT_SECONDS: Final = 0.2  #: until the first retransmission, as on Linux; it doubles with each further one
_PIECE_SECONDS: Final = 0.02  #: for which one connection occupies a link with a rate
_WINDOW_BYTES: Final = 64 * 1024  #: of unread data, from which the other end sends no more


class StreamEnd:
    """One end of a connection, as the transport of its protocol.

    :param epoch: of the network when the connection was opened.
    :ivar peer: the other end.
    :ivar has_dialed: whether this end has opened the connection.
    """

    peer: StreamEnd
    has_dialed = False
    bufferSize = 65536  # protocols assign to it

    def __init__(self, streams: StreamNetwork, clock: NodeClock, remote_address: str, epoch: int) -> None:
        self.clock = clock
        self.protocol: IProtocol | None = None
        self._streams = streams
        self._remote_address = remote_address
        self._epoch = epoch
        self._unsent: deque[bytes | Exception] = deque()  # an error closes the other end
        self._unsent_bytes = 0
        self._in_transit: deque[tuple[float, bytes | Exception]] = deque()  # with the earliest time of arrival
        self._stalled_seconds = 0.0  # from the first loss to the next retransmission
        self._occupies_link = False
        self._will_deliver = False
        self._producer: Any = None
        self._is_full = False
        self._is_closed = False  # by us
        self._is_over = False
        self._is_reading = True
        self._unread: list[bytes] = []
        self._unread_bytes = 0  # also those that a paused process has not seen

    # -- what the protocol calls -----------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send data, and pause the producer if too much of it has to wait."""
        if self._is_closed:
            return
        self._unsent_bytes += len(data)
        self._send(data)
        if self._producer is not None and self._unsent_bytes > (self._streams.buffer_bytes or self.bufferSize):
            self._streams.network.counts["full buffers"] += not self._is_full
            self._is_full = True
            self._producer.pauseProducing()

    def loseConnection(self) -> None:
        """Close the connection after all data has been sent."""
        self._close(error.ConnectionDone(), error.ConnectionDone())

    def abortConnection(self) -> None:
        """Reset the connection; data that has left may still arrive, but is not retransmitted."""
        if self._is_closed:
            return
        self._unsent.clear()
        if self._stalled_seconds:
            self._in_transit.clear()
        self._close(error.ConnectionLost(), error.ConnectionAborted())

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Pause a streaming producer while the send buffer is full."""
        self._producer = producer

    def unregisterProducer(self) -> None:
        """Forget the producer."""
        self._producer = None

    def pauseProducing(self) -> None:
        """Buffer the data that arrives."""
        self._is_reading = False

    def resumeProducing(self) -> None:
        """Pass on the buffered data, and what arrives later."""
        self._is_reading = True
        self.clock.callLater(0, self._read_on)

    def getPeer(self) -> str:
        """Return the address of the other side."""
        return self._remote_address

    # -- transfer ------------------------------------------------------------------------------------------------

    def _close(self, theirs: Exception, ours: Exception) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._send(theirs)
        self.clock.callLater(0, self._end, ours)

    def _send(self, item: bytes | Exception) -> None:
        self._unsent.append(item)
        self._transmit()

    def _transmit(self) -> None:
        """Pass data to the link: all of it, or one piece if the link has a rate."""
        network, unsent, peer = self._streams.network, self._unsent, self.peer
        while unsent and not (self._occupies_link or self._stalled_seconds):
            item, seconds = unsent[0], 0.0
            if isinstance(item, Exception):
                unsent.popleft()
            elif peer._unread_bytes >= _WINDOW_BYTES:
                break
            else:
                item = self._take(network.rate(self.clock.name, peer.clock.name) * _PIECE_SECONDS)
                if seconds := network.transmit(self.clock.name, peer.clock.name, len(item)):
                    self._occupies_link = True
                    network.clock.callLater(seconds, self._transmitted)
            seconds += network.delay()
            self._in_transit.append((network.clock.seconds() + seconds, item))
            if not self._will_deliver:
                self._will_deliver = True
                network.clock.callLater(seconds, self._deliver)
        if self._is_full and not unsent:
            self.clock.callLater(0, self._drained)

    def _take(self, limit_bytes: float) -> bytes:
        """Remove data from the send buffer, without regard to the boundaries of writes."""
        unsent, data = self._unsent, b""
        while unsent and len(data) < limit_bytes and not isinstance(first := unsent[0], Exception):
            data += first
            unsent.popleft()
        if len(data) >= limit_bytes + 1:
            self._streams.network.counts["split"] += 1
            unsent.appendleft(data[ceil(limit_bytes) :])
            data = data[: ceil(limit_bytes)]
        self._unsent_bytes -= len(data)
        return data

    def _transmitted(self) -> None:
        self._occupies_link = False
        self._transmit()

    def _drained(self) -> None:
        if self._is_full and not self._unsent:
            self._is_full = False
            if self._producer is not None and not self._is_closed:
                self._producer.resumeProducing()

    def silence(self) -> None:
        """Drop all further packets of this connection."""
        self._epoch = self.peer._epoch = -1

    @property
    def works(self) -> bool:
        """Whether the other end is open, and data would reach it without waiting for a retransmission."""
        return not (self._stalled_seconds or self.is_silent or self.peer._is_closed or self.peer.clock.is_dead)

    @property
    def is_silent(self) -> bool:
        """Whether no packet of this connection will arrive any more."""
        return self._epoch != self._streams.network.epoch(self.clock.name, self.peer.clock.name)

    def _deliver(self) -> None:
        """Deliver the data that is due at the other end, unless it is lost."""
        network, peer, in_transit = self._streams.network, self.peer, self._in_transit
        is_cut = network.is_blocked(self.clock.name, peer.clock.name) or peer.clock.is_dead or self.is_silent
        if is_cut or network.is_lost():
            self._back_off()
            return
        self._stalled_seconds, now = 0.0, network.clock.seconds()
        while in_transit and in_transit[0][0] <= now:
            item = in_transit.popleft()[1]
            if isinstance(item, Exception):
                peer.clock.run(partial(peer._end, item))
            else:
                peer._unread_bytes += len(item)
                peer.clock.run(partial(peer._receive, item))
        self._will_deliver = bool(in_transit)
        if in_transit:
            network.clock.callLater(in_transit[0][0] - now, self._deliver)
        if self._unsent:
            self._transmit()

    def _back_off(self) -> None:
        """Retransmit after twice the previous interval, or give up at the limit that nodes set for their sockets."""
        if self._stalled_seconds >= SILENCE_SECONDS or self.clock.is_dead:
            self.break_off(error.ConnectionLost())  # which is how Twisted reports a timeout of the kernel
            return
        network, waited = self._streams.network, self._stalled_seconds
        network.counts["retransmitted"] += 1
        network.counts["silenced"] += self.is_silent and not waited
        self._stalled_seconds = min(2 * waited + _RETRANSMIT_SECONDS, SILENCE_SECONDS)
        network.clock.callLater(self._stalled_seconds - waited, self._deliver)

    def break_off(self, reason: Exception) -> None:
        """Close only this end."""
        self._unsent.clear()
        self._in_transit.clear()
        self.clock.run(partial(self._end, reason))

    def _receive(self, data: bytes) -> None:
        self._unread.append(data)
        self._read_on()

    def _read_on(self) -> None:
        while self._unread and self._is_reading and not self._is_over and self.protocol is not None:
            data = self._unread.pop(0)
            self._unread_bytes -= len(data)
            self.protocol.dataReceived(data)
        if self.peer._unsent:
            self.peer._transmit()

    def _end(self, reason: Exception) -> None:
        self._is_closed = True
        if not self._is_over and self.protocol is not None:
            self._is_over = True
            self._streams.ends.pop(self, None)
            self.protocol.connectionLost(Failure(reason))


@implementer(IListeningPort)
@dataclass(frozen=True, slots=True)
class _Listener:
    """A listening port of one process."""

    streams: StreamNetwork
    address: str
    clock: NodeClock
    factory: IProtocolFactory

    def startListening(self) -> None:
        """Do nothing: it listens already."""

    def stopListening(self) -> Deferred[None]:
        """Accept no more connections."""
        if self.streams.listening.get(self.address) is self:
            del self.streams.listening[self.address]
        return succeed(None)

    def getHost(self) -> IAddress:
        """Not supported."""
        raise NotImplementedError


@implementer(IStreamServerEndpoint)
@dataclass(frozen=True, slots=True)
class StreamServer:
    """Listens at an address for one process."""

    streams: StreamNetwork
    address: str
    clock: NodeClock

    def listen(self, protocolFactory: IProtocolFactory) -> Deferred[IListeningPort]:
        """Listen, in place of a previous process at this address."""
        listener = self.streams.listening[self.address] = _Listener(
            self.streams, self.address, self.clock, protocolFactory
        )
        return succeed(listener)


@implementer(IStreamClientEndpoint)
@dataclass(frozen=True, slots=True)
class StreamClient:
    """Connects one process to an address."""

    streams: StreamNetwork
    address: str
    clock: NodeClock

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        """Connect; fails like TCP if nothing listens at the address, or the link is blocked."""
        network = self.streams.network
        connected: Deferred[IProtocol] = Deferred(lambda deferred: deferred.errback(CancelledError()))
        network.clock.callLater(network.delay(), self._arrive, protocolFactory, connected)
        return connected

    def _arrive(self, factory: IProtocolFactory, connected: Deferred[IProtocol]) -> None:
        network, listener = self.streams.network, self.streams.listening.get(self.address)
        if listener is not None and self._is_blocked(listener.clock.name):
            self.streams.lost_dials_end = network.clock.seconds() + _DIAL_SECONDS
            network.clock.callLater(_DIAL_SECONDS, self._fail, connected, error.TimeoutError())
        elif listener is None or listener.clock.is_dead:
            network.clock.callLater(network.delay(), self._fail, connected, error.ConnectionRefusedError())
        elif not connected.called:
            epoch = network.epoch(self.clock.name, listener.clock.name)
            ours = StreamEnd(self.streams, self.clock, self.address, epoch)
            theirs = StreamEnd(self.streams, listener.clock, self.clock.name, epoch)
            ours.peer, theirs.peer, ours.has_dialed = theirs, ours, True
            listener.clock.run(partial(_open, theirs, listener.factory))
            network.clock.callLater(network.delay(), self._opened, ours, factory, connected)

    def _is_blocked(self, peer: str) -> bool:
        network, name = self.streams.network, self.clock.name
        is_stale = (name, peer) in self.streams.stale_names
        return is_stale or network.is_blocked(name, peer) or network.is_blocked(peer, name)

    def _opened(self, end: StreamEnd, factory: IProtocolFactory, connected: Deferred[IProtocol]) -> None:
        def finish() -> None:
            if connected.called:
                end.abortConnection()
                return
            if end._is_closed:
                connected.errback(error.ConnectError(string="reset during the handshake"))
                return
            _open(end, factory)
            if end.protocol is None:
                raise TypeError("the factory of a client built no protocol")
            connected.callback(end.protocol)

        self.clock.run(finish)

    def _fail(self, connected: Deferred[IProtocol], reason: Exception) -> None:
        self.clock.run(lambda: None if connected.called else connected.errback(reason))


def _open(end: StreamEnd, factory: IProtocolFactory) -> None:
    """Create the protocol of one end."""
    protocol = factory.buildProtocol(None)  # type: ignore[arg-type]  # our factories ignore the address
    if protocol is None:
        end.abortConnection()
        return
    end.protocol = protocol
    end._streams.ends[end] = None
    protocol.makeConnection(end)  # type: ignore[arg-type]  # it has everything that our protocols use


class StreamNetwork:
    """All connections and listening ports.

    :ivar listening: the ports, by address.
    :ivar ends: both ends of all open connections, in order of creation.
    :ivar buffer_bytes: size of all send buffers, so that small messages fill them; 0 for what the protocols set.
    :ivar stale_names: pairs of processes. The first has an outdated address of the second, so its dials time out.
    :ivar lost_dials_end: the time at which all attempts to connect over blocked links have failed.
    """

    def __init__(self, network: SimulatedNetwork) -> None:
        self.network = network
        self.listening: dict[str, _Listener] = {}
        self.ends: dict[StreamEnd, None] = {}
        self.buffer_bytes = 0
        self.stale_names: set[tuple[str, str]] = set()
        self.lost_dials_end = 0.0
        network.on_leave = self._left
        network.on_break = self._broken

    def server(self, address: str, clock: NodeClock) -> StreamServer:
        """Return an endpoint that listens at an address."""
        return StreamServer(self, address, clock)

    def client(self, address: str, clock: NodeClock) -> StreamClient:
        """Return an endpoint that connects to an address."""
        return StreamClient(self, address, clock)

    def stalled(self) -> Iterator[StreamEnd]:
        """Yield the connections that do not work in both directions, and that their dialing process still uses."""
        return (end for end in self.ends if end.has_dialed and not (end.works and end.peer.works))

    def _left(self, name: str, silently: bool) -> None:
        """Close the connections of a process that has ended, unless its machine has failed as well."""
        for end in [each for each in self.ends if each.clock.name == name]:
            del self.ends[end]
            if not silently:
                self._later(end.peer)

    def _broken(self, one: str, other: str) -> None:
        """Reset the connections between two processes."""
        for end in list(self.ends):
            if {end.clock.name, end.peer.clock.name} == {one, other}:
                self._later(end)

    def _later(self, end: StreamEnd) -> None:
        if not end.is_silent:
            self.network.clock.callLater(self.network.delay(), end.break_off, error.ConnectionLost())
