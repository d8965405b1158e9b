"""Connects unchanged Twisted clients to a simulated cluster, over simulated TCP and in virtual time."""

from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory, Protocol

from raftkv.config import NodeConfig
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from raftkv.testing.clock import NodeClock
from tests.simulator.cluster.settings import ClusterSettings
from tests.simulator.cluster.simulated_cluster import SimulatedCluster
from tests.simulator.network import NetworkSettings
from tests.simulator.streams import StreamNetwork

ADDRESSES = {f"n{number}": f"192.0.2.{number}:8080" for number in (1, 2, 3)}
CLIENT_HOST = "clients"
FAULTS = ("killed", "without power", "suspended", "unplugged", "cut off from its peers")


class ListeningCluster(SimulatedCluster):
    """Three nodes with the default election timeout, which serve HTTP.

    :ivar addresses: by node; at first, :data:`ADDRESSES`.
    :ivar faults: by node, one of :data:`FAULTS`.
    """

    def __init__(self, seed: int) -> None:
        settings = ClusterSettings(
            election_timeout_seconds=1.0,
            heartbeat_interval_seconds=0.2,  # the longest allowed, since idle ticks take much of the CPU time
            history_max_revisions=10_000,
            snapshot_interval_seconds=3600,
            snapshot_threshold_bytes=2**30,
        )
        super().__init__(settings=settings, network_settings=NetworkSettings(), seed=seed, compose=self._serve)
        self.addresses = dict(ADDRESSES)
        self.adapt = lambda config: replace(config, http_advertised_addr=self.addresses[config.node_id])
        self.clock.after_event = None  # it knows only the clocks of nodes
        self.streams = StreamNetwork(self.network)
        self.faults: dict[str, str] = {}

    def fail(self, name: str, fault: str) -> None:
        """Let a node fail until :meth:`recover`."""
        self.faults[name] = fault
        if fault == "suspended":
            self.pause(name)
        elif fault in ("killed", "without power"):
            self.crash(name, power_loss=fault == "without power")
        self._block_links()

    def recover(self, name: str) -> None:
        """End the fault of a node."""
        del self.faults[name]
        self._block_links()
        self.mend(name)

    def move(self, name: str) -> None:
        """Restart a node without a fault at a new address."""
        host, _, port = self.addresses[name].partition(":")
        self.fail(name, "killed")
        self.addresses[name] = f"{host}:{int(port) + 1}"
        self.recover(name)

    def listen(self, address: str, site: Factory, clock: Any) -> None:
        """Serve a site at an address, in the process of a clock."""
        self.streams.server(address, clock).listen(Factory.forProtocol(lambda: _Accepted(site)))

    def working_leader(self) -> str | None:
        """Return the leader if it belongs to a majority without faults."""
        leader = self.leader()
        return leader if len(self.faults) < 2 and leader not in self.faults else None

    def _block_links(self) -> None:
        self.network.heal()
        for name, fault in self.faults.items():
            if fault in ("without power", "unplugged"):
                self.network.partition([name], [CLIENT_HOST])
            if fault not in ("killed", "suspended"):
                self.network.partition([name], ADDRESSES.keys() - {name})

    def _serve(self, config: NodeConfig, environment: Environment) -> Replica:
        replica, clock = assemble(config, environment), environment.clock
        replica._parts.history.adopt(32 * "1")  # the simulated transport agrees on none
        random = Random(environment.random.random())
        ports = client_ports(
            replica, config, PortEnvironment(clock=clock, wall_seconds=self.wall_seconds, random=random)
        )
        ports.authorizer.startService()
        self.listen(self.addresses[config.node_id], ports.site, clock)
        return replica


class _Accepted(Protocol):
    """Hands a connection over to an HTTP port, which needs more of a transport than the nodes' own protocols."""

    def __init__(self, site: Factory) -> None:
        self._site = site

    def makeConnection(self, transport: Any) -> None:
        transport.getHost = transport.getPeer = lambda: IPv4Address("TCP", "192.0.2.9", 8080)
        transport.protocol = self._site.buildProtocol(transport.getPeer())
        transport.protocol.makeConnection(transport)


class ClientReactor(NodeClock):
    """The reactor of one client."""

    def __init__(self, cluster: ListeningCluster) -> None:
        super().__init__(cluster.clock, name=CLIENT_HOST)
        self._streams = cluster.streams
        self._dials: list[Deferred[Any]] = []

    def connectTCP(self, host: str, port: int, factory: Any, timeout: float, bindAddress: None) -> None:
        """Connect. Over a blocked link, that fails after a second, which is the default ``connect_timeout``."""
        dial = self._streams.client(f"{host}:{port}", self).connect(factory)
        self._dials.append(dial)
        connector = SimpleNamespace(stopConnecting=dial.cancel, getDestination=lambda: host)
        factory.startedConnecting(connector)
        dial.addErrback(lambda failure: factory.clientConnectionFailed(connector, failure))

    def connection_count(self) -> int:
        """Return how many connections are open, or being opened."""
        return sum(end.clock is self for end in self._streams.ends) + sum(not dial.called for dial in self._dials)
