"""A simulated cluster whose nodes serve HTTP and RPC through their authorizers, in memory and in virtual time."""

import json
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import replace
from random import Random
from typing import Any

import msgpack
from argon2 import PasswordHasher
from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import NodeConfig
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port.rpc_calls import StoreCalls, node_calls
from raftkv.protocols.rpc_port.rpc_limits import RpcPortTotals, RpcSettings
from raftkv.protocols.rpc_port.rpc_messages import CALL
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from raftkv.transport.connection_facts import ConnectionFacts
from tests.simulator.cluster.settings import ClusterSettings
from tests.simulator.cluster.simulated_cluster import SimulatedCluster
from tests.simulator.network import NetworkSettings
from tests.unit.web.api_test_case import Response, Transport, request

CONTROL = ConnectionFacts(host="unix", is_control=True)
REMOTE = ConnectionFacts(host="192.0.2.1", is_tls=True)
PASSWORD = "correct horse"
HASH_SECONDS = 0.04


def cheap_hash(password: str = PASSWORD) -> str:
    """Return a hash that takes no time to check."""
    return PasswordHasher(time_cost=1, memory_cost=8, parallelism=1).hash(password, salt=b"8 bytes!")


def basic(user: str, password: str = PASSWORD) -> str:
    """Return the header of HTTP Basic."""
    return "Authorization: Basic " + b64encode(f"{user}:{password}".encode()).decode()


def bearer(token: str) -> str:
    """Return the header for a token."""
    return f"Authorization: Bearer {token}"


class ServedNode:
    """One process of a node.

    :ivar audit: the content of its audit file.
    """

    def __init__(self, config: NodeConfig, environment: Environment) -> None:
        self.config, self.clock, self.audit = config, environment.clock, bytearray()
        self.replica = node = assemble(config, environment)
        self.ports = client_ports(
            node,
            replace(config, http_access_log=True),
            PortEnvironment(
                clock=self.clock,
                wall_seconds=environment.wall_seconds,
                random=Random(environment.random.random()),
                run_blocking=lambda work: deferLater(self.clock, HASH_SECONDS, work),
                append=lambda path, data: self.audit.extend(data),
            ),
        )
        self.authorizer, self.api, self.site = self.ports.authorizer, self.ports.api, self.ports.site
        self.authorizer.startService()
        self.calls = {**node_calls(node), **node.calls()}
        pages = RpcPortTotals(RpcSettings().limits).pages
        self.reads = StoreCalls(cluster_id="c", rules=RpcSettings().rules, clock=self.clock, pages=pages).table()

    def configure(self, **settings: Any) -> None:
        """Change settings, like a reload."""
        self.config = replace(self.config, **settings)
        self.authorizer.configure(self.config)
        self.api.hosts.configure(self.config)


class RpcPeer:
    """The other side of a connection to an RPC port."""

    def __init__(self, case: ServedClusterTestCase, peer: ConnectionFacts = REMOTE, *, member: str = "") -> None:
        node, self._wait = case.node, case.wait
        self._transport = Transport()
        self._transport.connection_facts = peer
        self._server = node.ports.rpc.build_connection()
        self._server.makeConnection(self._transport)
        identity = replace(node.replica.identity, node_id=member) if member else client_identity()
        self.send(encode_hello(Hello(identity=identity, purpose=Purpose.NODE if member else Purpose.CLIENT)))

    def send(self, *messages: tuple[Any, ...]) -> list[Any]:
        """Send messages at once, and return their responses in the order of their numbers."""
        self._server.dataReceived(b"".join(msgpack.packb(message) + b"\n" for message in messages))
        self._wait(lambda: len(self._received()) == len(messages))
        responses = sorted(self._received(), key=lambda each: each[1])
        self._transport.clear()
        return responses

    def _received(self) -> list[Any]:
        unpacker = msgpack.Unpacker(use_list=False)
        unpacker.feed(self._transport.value())
        return [each for each in unpacker if each != ord("\n")]

    def ask(self, kind: int, *elements: Any) -> Any:
        """Return the result of a request, or the code of its error."""
        return self.send((kind, 1, *elements))[0][2]

    def call(self, name: str, **arguments: Any) -> Any:
        """Do the same for a call."""
        return self.ask(CALL, name, arguments)


class ServedClusterTestCase(SynchronousTestCase):
    """Starts a cluster, and by default closes it with the administrator ``root``.

    :ivar node: receives the requests; at first a follower, if there is one.
    """

    size = 3
    is_closed = True
    seed = 1
    settings: Mapping[str, Any] = {"tls_mode": ""}  # of each node, beyond those of a simulation

    def setUp(self) -> None:
        self.nodes: dict[str, ServedNode] = {}
        self.cluster = SimulatedCluster(
            settings=ClusterSettings(nodes=self.size, history_max_revisions=10_000, snapshot_threshold_bytes=2**30),
            network_settings=NetworkSettings(),
            seed=self.seed,
            compose=self._compose,
        )
        self.advance = self.cluster.clock.advance
        self.cluster.start_all()
        self.wait_ready()
        self.leader = self.nodes[self.cluster.leader()]
        self.node = next((node for node in self.nodes.values() if node is not self.leader), self.leader)
        if self.is_closed:
            self.close()

    def tearDown(self) -> None:
        self.assertIsNone(self.cluster.failure)

    def _compose(self, config: NodeConfig, environment: Environment) -> Replica:
        node = self.nodes[config.node_id] = ServedNode(replace(config, **self.settings), environment)
        return node.replica

    def wait(self, condition: Callable[[], object]) -> None:
        """Run the cluster until a condition holds."""
        self.cluster.clock.run_while(lambda: not condition(), limit_seconds=30)
        self.assertTrue(condition(), "waited in vain")

    def wait_ready(self) -> None:
        """Wait until all nodes are ready."""
        self.wait(lambda: all(node.replica.is_ready()[0] for node in self.nodes.values()))

    def isolate(self) -> None:
        """Cut :attr:`node` off from the others."""
        name = self.node.config.node_id
        self.cluster.network.partition([name], sorted(self.nodes.keys() - {name}))

    # -- requests ----------------------------------------------------------------------------------------------------

    def begin(
        self,
        line: str,
        *headers: str,
        body: Any = None,
        peer: ConnectionFacts = REMOTE,
        node: ServedNode | None = None,
        room_bytes: int = 2**62,
        host: str = "localhost:8080",
    ) -> Transport:
        """Send a request, such as ``GET /v1/status``. It uses HTTP/1.0, so each response ends with its connection."""
        transport = Transport(room_bytes)
        transport._lenient = True  # like a socket, it can be resumed after it was closed
        transport.connection_facts = peer
        connection = (node or self.node).site.buildProtocol(None)
        connection.makeConnection(transport)
        body = json.dumps(body).encode() if isinstance(body, dict) else body
        data = request(*line.split(" "), *headers, body=body, host=f"Host: {host}\r\n".encode())
        connection.dataReceived(data.replace(b"HTTP/1.1", b"HTTP/1.0", 1))
        return transport

    def finish(self, transport: Transport) -> Response:
        """Wait for the whole response."""
        self.wait(lambda: transport.disconnecting)
        head, _, body = transport.value().partition(b"\r\n\r\n")
        first, *lines = head.split(b"\r\n")
        headers = dict(line.split(b": ", 1) for line in lines)
        return Response(status=int(first.split()[1]), reason=b"", headers=headers, body=body)

    def ask(self, line: str, *headers: str, **options: Any) -> Response:
        """Return the response to a request."""
        return self.finish(self.begin(line, *headers, **options))

    def expect(self, status: int, line: str, *headers: str, **options: Any) -> Any:
        """Check the status of a response, and return its JSON."""
        response = self.ask(line, *headers, **options)
        self.assertEqual(response.status, status, (line, headers, response.body[:300]))
        return response.json() if response.body.startswith(b"{") else None

    def control(self, line: str, body: Any = None, status: int = 200) -> Any:
        """Do the same on the control socket of the leader."""
        return self.expect(status, line, body=body, peer=CONTROL, node=self.leader)

    def watch(self, line: str, *headers: str) -> Transport:
        """Return a stream of events that has begun."""
        stream = self.begin(line, *headers)
        self.wait(lambda: b"event: progress" in stream.value())
        return stream

    # -- accounts ----------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the cluster."""
        self.control("PUT /v1/auth/users/root", {"roles": ["admin"], "password_hash": cheap_hash()})
        self.control("POST /v1/auth/close", {"plaintext": True})

    def user(self, name: str, rights: str = "read write lock", cluster: str = "", **span: str) -> str:
        """Create a user and a role of that name, by default for the prefix ``app/``; return the header of a token."""
        where = span if span.keys() - {"namespace"} else {"prefix": "app/", **span}
        grants = [{**where, "rights": rights.split()}] if rights else []
        self.control(f"PUT /v1/auth/roles/{name}", {"grants": grants, "cluster": cluster.split()})
        self.control(f"PUT /v1/auth/users/{name}", {"roles": [name], "password_hash": cheap_hash()})
        return bearer(self.control("POST /v1/auth/tokens", {"user": name})["token"])

    def revoke(self, name: str) -> None:
        """Take all roles from a user."""
        self.control(f"PUT /v1/auth/users/{name}", {"roles": []})
