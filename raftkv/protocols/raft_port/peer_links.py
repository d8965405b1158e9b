"""The outgoing connections of a node to the other members.

Each connection is dialed again after it is lost. A message that cannot be sent now is dropped, since Raft repeats it.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.interfaces import Identity
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.connecting import Reconnector, ReconnectPolicy, connection_problem
from raftkv.protocols.framing import MIB, FrameLimits, MessageLineReceiver
from raftkv.protocols.handshake import Hello, Purpose, Refused
from raftkv.protocols.raft_port.known_peers import KnownPeers, PeerLiveness
from raftkv.protocols.raft_port.raft_connection import RaftConnection
from raftkv.protocols.raft_port.snapshot_transfer import TransferSettings
from raftkv.raft.messages import Message

_AVOID_SECONDS: Final = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerSettings:
    """The limits of the Raft port.

    :ivar limits: of each connection.
    :ivar retry: when to dial again.
    :ivar transfer: of snapshots.
    :ivar max_unsent_bytes: for one member, beyond the buffer of the transport. More than Raft's own limit of bytes in
        flight, so that only heartbeats to a dead connection are dropped here.
    :ivar max_connections: incoming ones.
    """

    limits: FrameLimits = field(default_factory=FrameLimits)
    retry: ReconnectPolicy = field(default_factory=ReconnectPolicy)
    transfer: TransferSettings = field(default_factory=TransferSettings)
    max_unsent_bytes: int = 16 * MIB
    max_connections: int = 256


@implementer(IStreamClientEndpoint)
class PeerEndpoint:
    """An endpoint for one member that tries its possible addresses in turn, the next one after each failure.

    :param addresses: returns the possible addresses, the most likely one first.
    :param connect: creates an endpoint for a ``host:port``, or raises :exc:`ValueError`.
    :ivar address: of the latest attempt; empty before the first one.
    :ivar problems: why the latest attempt at each address failed.
    """

    def __init__(
        self,
        *,
        addresses: Callable[[], Sequence[str]],
        connect: Callable[[str], IStreamClientEndpoint],
        clock: IReactorTime,
    ) -> None:
        self.address = ""
        self.problems: dict[str, str] = {}
        self._addresses = addresses
        self._connect = connect
        self._clock = clock
        self._avoided_until: dict[str, float] = {}

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:
        """Dial one address; called by the reconnector."""
        now = self._clock.seconds()
        addresses = self._addresses()
        self.problems = {address: why for address, why in self.problems.items() if address in addresses}
        candidates = [address for address in addresses if self._avoided_until.get(address, now) <= now]
        if not candidates:
            return fail(ConnectError(string="no address is left to try"))
        if self.address not in candidates:
            self.address = candidates[0]
        elif self.address in self.problems:
            self.address = candidates[(candidates.index(self.address) + 1) % len(candidates)]
        try:
            attempt = self._connect(self.address).connect(protocolFactory)
        except ValueError as reason:
            attempt = fail(ConnectError(string=str(reason)))
        return attempt.addErrback(self._failed, self.address)

    def _failed(self, failure: Failure, address: str) -> Failure:
        self.problems[address] = connection_problem(failure)
        return failure

    def succeeded(self) -> None:
        """Start with this address next time, since the member has answered there."""
        self.problems.clear()
        self._avoided_until.clear()

    def refused(self, reason: str, *, by_another_member: bool) -> None:
        """Note that the handshake has failed.

        :param by_another_member: another member has this address now. It would drop its good connection with this node
            for each new one, so the address is avoided for a while.
        """
        self.problems[self.address] = reason
        if by_another_member:
            self._avoided_until[self.address] = self._clock.seconds() + _AVOID_SECONDS

    def retry_all(self) -> None:
        """Try every address again."""
        self._avoided_until.clear()


class OutgoingPeerProtocol(RaftConnection):
    """A connection that this node has dialed to one member."""

    def __init__(self, link: PeerLink, links: PeerLinks) -> None:
        super().__init__(
            received=links.received,
            history_changed=links.history_changed,
            identity=links.identity,
            dials_for=Purpose.RAFT,
            accepts=(Purpose.RAFT,),
            clock=links.clock,
            limits=links.settings.limits,
            warnings=links.warnings,
        )
        self._link = link
        self._forget = links.forget
        self._met_another = False

    def check_peer(self, hello: Hello) -> None:
        """Refuse any node but the member: its address may have a new owner, and its name another data directory.

        Messages for a member must not reach a node that only has its name (B24). And a replaced node has to lose its
        leader, or it would never ask whether it is still a member (B7).
        """
        if hello.identity.node_id != self._link.peer:
            self._met_another = True
            raise Refused(f"it is {hello.identity.node_id!r}, not {self._link.peer!r}")
        if not self._link.may_receive(hello.identity):
            raise Refused(f"{self._link.peer} has another data directory than the member of this name")

    def refused(self, reason: str) -> None:
        """Try the next address."""
        was_outdated = self._forget(self._link.endpoint.address)
        self._link.endpoint.refused(reason, by_another_member=self._met_another and not was_outdated)

    def handshake_done(self, hello: Hello) -> None:
        """Begin to send."""
        self.receives_raft = True
        self._link.connected(self, hello)

    def output_drained(self) -> None:
        """Reset the count of unsent bytes."""
        self._link.drained()


class PeerLink:
    """Sends to one member, over a connection that is dialed again after it is lost.

    :ivar connection: the present one, after its handshake.
    """

    def __init__(self, links: PeerLinks, *, peer: str, address: str, endpoint: PeerEndpoint) -> None:
        """Create a link; :meth:`start` connects it.

        :param address: of the member in the configuration.
        :param endpoint: dials this address and others.
        """
        self.peer = peer
        self.address = address
        self.endpoint = endpoint
        self.may_receive = links.known_peers.may_receive
        self._links = links
        self.connection: OutgoingPeerProtocol | None = None
        self._unsent_bytes = 0  # written since the transport became full
        self._reported = False  # Raft knows that messages to this member are lost
        self._reconnector = Reconnector(
            endpoint=endpoint, clock=links.clock, random=links.random, policy=links.settings.retry
        )

    def start(self) -> None:
        """Connect."""
        self._reconnector.start(self._build)

    def retry_now(self) -> None:
        """Dial without waiting, since the member has just connected to this node."""
        self.endpoint.retry_all()
        self._reconnector.retry_now()

    def stop(self) -> Deferred[None]:
        """Disconnect; fires after the connection is closed."""
        self._reported = True  # the loss of this connection is intended
        return self._reconnector.stop()

    @property
    def is_connected(self) -> bool:
        """Whether messages can be sent."""
        return self.connection is not None and not self.connection.closing

    def check_again(self) -> None:
        """Disconnect if a new configuration shows that the other side is not the member."""
        connection = self.connection
        if (
            connection is not None
            and connection.peer_hello is not None
            and not self.may_receive(connection.peer_hello.identity)
        ):
            connection.close()

    def reconnect(self) -> None:
        """Close the connection, so that a new handshake decides about the member."""
        if self.connection is not None:
            self.connection.abort()

    def send_lines(self, lines: bytes) -> None:
        """Send packed messages in one write, or drop them."""
        connection = self.connection
        if connection is None or connection.closing:
            self._report()
            return
        if not connection.output_paused:
            self._unsent_bytes = 0
        elif self._unsent_bytes > self._links.settings.max_unsent_bytes:
            self._report()
            return
        else:
            self._unsent_bytes += len(lines)
        connection.send_lines(lines)

    def connected(self, connection: OutgoingPeerProtocol, hello: Hello) -> None:
        """Use a connection after its handshake."""
        self.connection = connection
        self._reconnector.succeeded()
        self.endpoint.succeeded()
        self._links.liveness.opened(self.peer, connection)
        self.drained()
        self._links.known_peers.learn(hello.identity)
        connection.repeat_hello()

    def drained(self) -> None:
        """Note that the connection has sent everything."""
        self._unsent_bytes = 0
        self._reported = False

    def _build(self) -> MessageLineReceiver:
        connection = OutgoingPeerProtocol(self, self._links)
        connection.when_closed(lambda: self._closed(connection))
        return connection

    def _closed(self, connection: OutgoingPeerProtocol) -> None:
        if connection is self.connection:
            self.connection = None
            self._report()
        elif self.endpoint.address not in self.endpoint.problems:
            self.endpoint.refused("the connection was closed before the handshake", by_another_member=False)

    def _report(self) -> None:
        """Report the first of several lost messages."""
        if not self._reported:
            self._reported = True
            self._links.unreachable(self.peer)


class PeerLinks:
    """The links to all members, which follow the configuration.

    :param connect: creates an endpoint for a ``host:port``, or raises :exc:`ValueError`.
    :param forget: called with a ``host:port`` whose server has refused the handshake. If that was only the last known
        address of the name, it returns true, and that server is not disturbed again.
    :param unreachable: called with a peer when a connection breaks, or messages to it begin to be dropped.
    :param received: as for :class:`RaftConnection`; likewise ``history_changed``.
    :ivar by_peer: the link to each peer.
    """

    def __init__(
        self,
        *,
        identity: Identity,
        known_peers: KnownPeers,
        connect: Callable[[str], IStreamClientEndpoint],
        forget: Callable[[str], bool],
        settings: PeerSettings,
        clock: IReactorTime,
        random: Random,
        warnings: RateLimitedLog,
        unreachable: Callable[[str], None],
        liveness: PeerLiveness,
        received: Callable[[Identity, Sequence[Message]], None],
        history_changed: Callable[[], None],
    ) -> None:
        self.by_peer: dict[str, PeerLink] = {}
        self.identity = identity
        self.known_peers = known_peers
        self.forget = forget
        self.settings = settings
        self.clock = clock
        self.random = random
        self.warnings = warnings
        self.unreachable = unreachable
        self.liveness = liveness
        self.received = received
        self.history_changed = history_changed
        self._connect = connect
        self._closing: set[Deferred[None]] = set()

    def connect_members(self) -> None:
        """Open and close links, so that there is one to each member at its present address."""
        for peer, link in list(self.by_peer.items()):
            address = self.known_peers.addresses.get(peer)
            if address is not None and link.is_connected and link.endpoint.address == address:
                link.address = address  # the member was found there before the configuration named this address
            if link.address != address:
                self.disconnect(peer)
            else:
                link.check_again()
        for peer, address in self.known_peers.addresses.items():
            if peer not in self.by_peer:
                self.open(peer, address)

    def open(self, peer: str, address: str) -> PeerLink | None:
        """Connect to a peer at this address or another possible one; return ``None`` if there is no valid address."""
        if self.endpoint(peer, address) is None and len(self.known_peers.addresses_to_try(peer)) < 2:
            return None
        endpoint = PeerEndpoint(addresses=lambda: self._addresses_to_try(peer), connect=self._connect, clock=self.clock)
        link = self.by_peer[peer] = PeerLink(self, peer=peer, address=address, endpoint=endpoint)
        link.start()
        return link

    def _addresses_to_try(self, peer: str) -> list[str]:
        """Return possible addresses, without those of this node and of other connected members."""
        taken = {self.identity.raft_addr}
        for name, link in self.by_peer.items():
            if name != peer and link.connection is not None and link.is_connected:
                taken.add(link.endpoint.address)
                if hello := link.connection.peer_hello:
                    taken.add(hello.identity.raft_addr)  # the same port may have two names
        return [address for address in self.known_peers.addresses_to_try(peer) if address not in taken]

    def endpoint(self, peer: str, address: str) -> IStreamClientEndpoint | None:
        """Return an endpoint for an address, or ``None`` if the address is invalid: any node may send one."""
        try:
            return self._connect(address)
        except ValueError as reason:
            self.warnings.warn("invalid address of {peer}: {reason}", peer=peer, reason=reason)
            return None

    def disconnect(self, peer: str) -> None:
        """Close the link to a peer."""
        closing = self.by_peer.pop(peer).stop()
        self._closing.add(closing)
        # stopService may wait for the same Deferred, which is fine: the callback passes on None.
        closing.addBoth(self._link_closed, closing)

    def close_all(self) -> list[Deferred[None]]:
        """Close every link; returns a Deferred for each that is still closing."""
        for peer in list(self.by_peer):
            self.disconnect(peer)
        return list(self._closing)

    def _link_closed(self, result: None, closing: Deferred[None]) -> None:
        self._closing.discard(closing)
