"""The base class for tests of an RPC port and its clients in a memory network."""

from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.authorizer import Authorizer
from raftkv.config import Limits, NodeConfig
from raftkv.kvstore.command_checks import CommandLimits
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port.command_rules import CommandRules
from raftkv.protocols.rpc_port.rpc_client import RpcClientProtocol
from raftkv.protocols.rpc_port.rpc_forwarder import RpcForwarder
from raftkv.protocols.rpc_port.rpc_limits import RpcSettings
from raftkv.protocols.rpc_port.rpc_service import RpcService
from tests.support.fake_node import ScriptedNode
from tests.unit.protocols.peer_test_case import RawDialer

from .support import Lines, Network, identity, warnings

SETTINGS = RpcSettings(
    rules=CommandRules(CommandLimits(max_key_bytes=16, max_value_bytes=5000), max_client_id_bytes=8),
    limits=Limits(max_connections=5),
    max_outstanding=100,
    max_group_bytes=10_000,
    max_answer_bytes=20_000,
)
TIMEOUT = 5.0


class RpcTestCase(SynchronousTestCase):
    """A server and its clients in a memory network."""

    settings = SETTINGS
    identity = staticmethod(identity)

    def setUp(self) -> None:
        self.clock = Clock()
        self.network = Network(self.clock)
        self.key_value = ScriptedNode()
        self.calls: dict[str, Any] = {}
        limits = Limits(max_transaction_scan_keys=self.settings.rules.limits.max_transaction_scan_keys)
        config = NodeConfig(node_id="a", data_dir="-", limits=limits, tls_mode="plaintext", auth_anonymous=True)
        self.service = RpcService(
            identity=self.identity("a"),
            endpoint=self.network.server("a:rpc"),
            clock=self.clock,
            authorizer=Authorizer(
                self.key_value, self.key_value, clock=self.clock, wall_seconds=self.clock.seconds, config=config
            ),
            calls=self.calls,
            settings=self.settings,
        )
        self.lines = Lines()
        self.service._warnings._log = self.lines.logger
        self.service.startService()
        self.forwarder = RpcForwarder(
            identity=self.identity("f"), connect=self.network.client, clock=self.clock, request_timeout_seconds=TIMEOUT
        )
        self.addCleanup(self.stop_all)

    def stop_all(self) -> None:
        """Stop everything, and check that no connection and no timer is left."""
        stopped = [self.forwarder.stop()]
        if self.service.running:
            stopped.append(self.service.stopService())
        self.network.flush()
        self.network.advance(10, step=1)
        for each in stopped:
            self.successResultOf(each)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def client(self, purpose: Purpose = Purpose.CLIENT) -> RpcClientProtocol:
        """Return a connection after the handshake."""
        connections: list[RpcClientProtocol] = []
        connection = RpcClientProtocol(
            identity=client_identity() if purpose is Purpose.CLIENT else self.identity("b"),
            purpose=purpose,
            ready=connections.append,
            clock=self.clock,
            warnings=warnings(self.clock)[1],
            request_timeout_seconds=TIMEOUT,
        )
        self.connect(connection)
        self.assertEqual(connections, [connection])
        return connection

    def connect(self, protocol: Any) -> None:
        """Dial the server."""
        self.network.client("a:rpc").connect(type("F", (), {"buildProtocol": lambda _, address: protocol})())
        self.network.flush()

    def raw(self, *messages: Any, purpose: Purpose = Purpose.CLIENT) -> RawDialer:
        """Send a hello and then any messages."""
        who = client_identity() if purpose is Purpose.CLIENT else self.identity("b")
        dialer = RawDialer(self.clock, encode_hello(Hello(identity=who, purpose=purpose)), *messages)
        self.connect(dialer)
        return dialer

    def server_connection(self) -> Any:
        """Return the server's side of the only connection."""
        (connection,) = self.service._port.connections
        return connection
