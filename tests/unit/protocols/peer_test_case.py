"""The base class for tests of Raft ports in a memory network."""

import random
from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from raftkv.interfaces import Identity, IPeerReceiver
from raftkv.protocols.framing import FrameLimits, MessageLineReceiver
from raftkv.protocols.handshake import Hello, Purpose, encode_hello
from raftkv.protocols.raft_port.peer_links import PeerSettings
from raftkv.protocols.raft_port.peer_service import PeerService
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import (
    Message,
    SnapshotMeta,
)

from .support import Lines, Network, identity

SETTINGS = PeerSettings(max_unsent_bytes=1000, max_connections=8)


def members(*names: str, **addresses: str) -> Configuration:
    """Return a configuration of voters."""
    return Configuration(
        members={name: Member(id=name, raft_addr=addresses.get(name, f"{name}:raft")) for name in names},
        voters=frozenset(names),
    )


@implementer(IPeerReceiver)
class Receiver:
    """Records the calls that the driver would get."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.unreachable: list[str] = []
        self.closed: list[str] = []
        self.snapshots: list[tuple[str, int, bool]] = []

    def received(self, messages: Sequence[Message]) -> None:
        self.messages.extend(messages)

    def peer_unreachable(self, peer: str) -> None:
        self.unreachable.append(peer)

    def peer_closed(self, peer: str) -> None:
        self.closed.append(peer)

    def snapshot_sent(self, peer: str, index: int, delivered: bool) -> None:
        self.snapshots.append((peer, index, delivered))


class NoSnapshots:
    """A source without snapshots and a sink that accepts none."""

    def newest(self) -> None:
        return None

    def begin(self, meta: SnapshotMeta, size: int, checksum: int) -> Deferred[int]:
        return succeed(0)

    def abort(self) -> None:
        pass


class RawDialer(MessageLineReceiver):
    """Sends the given messages, and records the responses."""

    def __init__(self, clock: Clock, *first: Any) -> None:
        super().__init__(clock=clock, limits=FrameLimits(), warnings=None)  # type: ignore[arg-type]
        self.first = first
        self.messages: list[Any] = []
        self.lost = False

    def connectionMade(self) -> None:
        super().connectionMade()
        for message in self.first:
            self.send_message(message)

    def message_received(self, message: Any) -> None:
        self.messages.append(message)

    def connectionLost(self, reason: Any = None) -> None:
        super().connectionLost(reason)
        self.lost = True


class PeerTestCase(SynchronousTestCase):
    """Nodes in one memory network."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.network = Network(self.clock)
        self.nodes: dict[str, PeerService] = {}
        self.receivers: dict[str, Receiver] = {}
        self.lines: dict[str, Lines] = {}
        self.learned: list[Identity] = []
        self.terms: dict[str, int] = {}
        self.addCleanup(self.stop_all)

    def node(self, name: str, *, who: Identity | None = None, settings: PeerSettings = SETTINGS) -> PeerService:
        """Start a node."""
        snapshots = NoSnapshots()
        who = who or identity(name)
        service = PeerService(
            identity=who,
            endpoint=self.network.server(who.raft_addr),
            connect=self.network.client,
            clock=self.clock,
            random=random.Random(name),
            settings=settings,
            source=snapshots,
            sink=snapshots,
            current_term=lambda: self.terms.get(name, 1),
            learned=self.learned.append,
        )
        lines = self.lines[name] = Lines()
        service._warnings._log = lines.logger
        self.nodes[name] = service
        self.receivers[name] = Receiver()
        service.start(self.receivers[name])
        service.startService()
        return service

    def cluster(self, *names: str) -> None:
        """Start connected nodes."""
        for name in names:
            self.node(name).set_members(members(*names))
        self.network.advance(1)

    def dial(self, name: str, *first: Any) -> RawDialer:
        """Connect to a node and send any messages."""
        dialer = RawDialer(self.clock, *first)
        factory = type("Factory", (), {"buildProtocol": lambda _, address: dialer})()
        self.network.client(f"{name}:raft").connect(factory)
        self.network.flush()
        return dialer

    def stop_all(self) -> None:
        """Stop every node, and check that no connection and no timer is left."""
        stopped = [node.stopService() for node in self.nodes.values() if node.running]
        self.network.flush()
        self.network.advance(SETTINGS.limits.linger_seconds)
        for each in stopped:
            self.successResultOf(each)
        self.network.flush()
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.assertEqual(self.network.listening, {})


def hello(name: str, *, cluster_id: str = "c1", purpose: Purpose = Purpose.RAFT, **versions: int) -> tuple[Any, ...]:
    """Return a hello."""
    return encode_hello(Hello(identity=identity(name, cluster_id), purpose=purpose, **versions))
