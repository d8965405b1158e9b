"""Simulated TCP connections between processes, over which the real protocols run.

They have the delays and partitions of a :class:`~raftkv.testing.network.SimulatedNetwork`, time out, and end with their
processes.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from functools import partial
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
from raftkv.testing.network import SimulatedNetwork

_DIAL_SECONDS: Final = 1.0
_RETRANSMIT_SECONDS: Final = 0.1
_TIMEOUT_SECONDS: Final = 5.0  #: after which a connection breaks if data does not arrive


class StreamEnd:
    """One end of a connection, as the transport of its protocol.

    :ivar peer: the other end.
    """

    peer: StreamEnd
    bufferSize = 65536  # protocols assign to it

    def __init__(self, streams: StreamNetwork, clock: NodeClock, remote_address: str) -> None:
        self.clock = clock
        self.protocol: IProtocol | None = None
        self._streams = streams
        self._remote_address = remote_address
        self._outbox: deque[bytes | Exception] = deque()  # an error closes the other end
        self._stalled_since: float | None = None
        self._is_sending = False
        self._is_closed = False  # by us
        self._is_over = False
        self._is_reading = True
        self._unread: list[bytes] = []

    # -- what the protocol calls -----------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        """Send data."""
        if not self._is_closed:
            self._send(data)

    def loseConnection(self) -> None:
        """Close the connection after all data has been sent."""
        self._close(error.ConnectionDone(), error.ConnectionDone())

    def abortConnection(self) -> None:
        """Reset the connection."""
        self._outbox.clear()
        self._close(error.ConnectionLost(), error.ConnectionAborted())

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Do nothing: the send buffer is never full."""

    def unregisterProducer(self) -> None:
        """Do nothing."""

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
        self._outbox.append(item)
        if not self._is_sending:
            self._is_sending = True
            self._streams.network.clock.callLater(self._streams.network.delay(), self._deliver)

    def _deliver(self) -> None:
        """Deliver everything to the other end, or retry while the link is blocked."""
        network, peer = self._streams.network, self.peer
        if not network.is_blocked(self.clock.name, peer.clock.name) and not peer.clock.is_dead:
            self._is_sending, self._stalled_since = False, None
            while self._outbox:
                item = self._outbox.popleft()
                peer.clock.run(partial(peer._receive, item) if isinstance(item, bytes) else partial(peer._end, item))
            return
        now = network.clock.seconds()
        self._stalled_since = now if self._stalled_since is None else self._stalled_since
        if now - self._stalled_since < _TIMEOUT_SECONDS:
            network.clock.callLater(_RETRANSMIT_SECONDS, self._deliver)
        else:
            self.break_off(error.TCPTimedOutError())

    def break_off(self, reason: Exception) -> None:
        """Close only this end."""
        self._outbox.clear()
        self.clock.run(partial(self._end, reason))

    def _receive(self, data: bytes) -> None:
        self._unread.append(data)
        self._read_on()

    def _read_on(self) -> None:
        while self._unread and self._is_reading and not self._is_over and self.protocol is not None:
            self.protocol.dataReceived(self._unread.pop(0))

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
            network.clock.callLater(_DIAL_SECONDS, self._fail, connected, error.TimeoutError())
        elif listener is None or listener.clock.is_dead:
            network.clock.callLater(network.delay(), self._fail, connected, error.ConnectionRefusedError())
        elif not connected.called:
            ours = StreamEnd(self.streams, self.clock, self.address)
            theirs = StreamEnd(self.streams, listener.clock, self.clock.name)
            ours.peer, theirs.peer = theirs, ours
            listener.clock.run(partial(_open, theirs, listener.factory))
            network.clock.callLater(network.delay(), self._opened, ours, factory, connected)

    def _is_blocked(self, peer: str) -> bool:
        network, name = self.streams.network, self.clock.name
        return network.is_blocked(name, peer) or network.is_blocked(peer, name)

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
    """

    def __init__(self, network: SimulatedNetwork) -> None:
        self.network = network
        self.listening: dict[str, _Listener] = {}
        self.ends: dict[StreamEnd, None] = {}
        network.on_leave = self._left
        network.on_break = self._broken

    def server(self, address: str, clock: NodeClock) -> StreamServer:
        """Return an endpoint that listens at an address."""
        return StreamServer(self, address, clock)

    def client(self, address: str, clock: NodeClock) -> StreamClient:
        """Return an endpoint that connects to an address."""
        return StreamClient(self, address, clock)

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
        self.network.clock.callLater(self.network.delay(), end.break_off, error.ConnectionLost())
