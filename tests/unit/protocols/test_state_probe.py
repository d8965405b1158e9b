"""State probes of nodes without a data directory."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.interfaces import Standing
from raftkv.protocols.connecting import ProtocolFactory, Unreachable
from raftkv.protocols.framing import FrameLimits, MessageLineReceiver
from raftkv.protocols.handshake import HandshakeProtocol, Hello, Purpose, encode_hello
from raftkv.protocols.raft_port.state_probe import EmptyNodePort, probe_state
from tests.unit.protocols.support import Network, identity, warnings


class FixedResponse(MessageLineReceiver):
    """A listener that sends the given messages."""

    def __init__(self, clock: Clock, *messages: Any) -> None:
        super().__init__(clock=clock, limits=FrameLimits(), warnings=warnings(clock)[1])
        self._messages = messages

    def message_received(self, message: Any) -> None:
        for each in self._messages:
            self.send_message(each)


class StateProbeTests(SynchronousTestCase):
    """Probes and responses."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.network = Network(self.clock)
        self.port = EmptyNodePort(
            identity=identity("b"), endpoint=self.network.server("b:raft"), clock=self.clock, limits=FrameLimits()
        )
        self.port.startService()

    def ask(self, name: str = "a", cluster_id: str = "c1", address: str = "b:raft", peer: str = "b") -> list[Any]:
        """Send a probe; the list gets the response or the error."""
        answers: list[Any] = []
        asked = probe_state(
            self.network.client(address),
            peer=peer,
            identity=identity(name, cluster_id),
            clock=self.clock,
            limits=FrameLimits(),
            warnings=warnings(self.clock)[1],
        )
        asked.addErrback(lambda failure: failure.value).addCallback(answers.append)
        self.network.flush()
        return answers

    def test_empty(self) -> None:
        """A node with an empty data directory responds with its identity, and that it has no state."""
        self.assertEqual(self.ask(), [Standing(identity=identity("b"), holds=False)])

    def test_refusals(self) -> None:
        """The error distinguishes the wrong node, another cluster, a node with the same name, and a closed port."""
        for arguments, words in (
            ({"peer": "c"}, "it is 'b', not 'c'"),
            ({"cluster_id": "c2"}, "belongs to cluster 'c2'"),
            ({"name": "b"}, "its name is 'b'"),
            ({"address": "nowhere:1"}, ""),
        ):
            (answer,) = self.ask(**arguments)
            self.assertIsInstance(answer, Unreachable)
            self.assertIn(words, str(answer))

    def test_member_with_another_cluster_id(self) -> None:
        """A recovered cluster has another id than the one from ``raft.peers``. Its members raise an alarm if they are
        refused for that, so a node whose disk was replaced only says that it is empty.
        """
        reasons: list[str] = []
        member = HandshakeProtocol(
            identity=identity("a", "recovered"),
            dials_for=Purpose.RAFT,
            accepts=(Purpose.RAFT,),
            clock=self.clock,
            limits=FrameLimits(),
            warnings=warnings(self.clock)[1],
        )
        member.refused = reasons.append
        self.network.client("b:raft").connect(ProtocolFactory(lambda: member))
        self.network.flush()
        (reason,) = reasons
        self.assertIn("its data directory is empty", reason)

    def test_nonsense(self) -> None:
        """A malformed response is refused."""
        hello = encode_hello(Hello(identity=identity("b"), purpose=Purpose.PROBE))
        self.successResultOf(self.port.stopService())
        for message in ((0,), (0, 1), (1, True), 5, [True], (False, True)):
            connection = FixedResponse(self.clock, hello, message)
            factory = type("Factory", (), {"buildProtocol": lambda self, addr, made=connection: made})()
            self.network.listening["b:raft"] = factory
            (answer,) = self.ask()
            self.assertIsInstance(answer, Unreachable, message)

    def test_cancelled(self) -> None:
        """A cancelled probe closes its connection."""
        answers: list[Any] = []
        asked = probe_state(
            self.network.client("b:raft"),
            peer="b",
            identity=identity("a"),
            clock=self.clock,
            limits=FrameLimits(),
            warnings=warnings(self.clock)[1],
        )
        asked.addBoth(answers.append)
        asked.cancel()
        self.network.flush()
        self.assertEqual(len(answers), 1)

    def tearDown(self) -> None:
        stopped = self.port.stopService() if self.port.running else None
        self.network.advance(1)
        if stopped is not None:
            self.successResultOf(stopped)
        self.network.advance(30)
        self.assertEqual(self.clock.getDelayedCalls(), [])
