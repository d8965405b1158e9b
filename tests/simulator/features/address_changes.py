"""Simulates nodes that restart at other addresses, some of them with outdated configuration files.

The members find each other over their real protocols, on the simulated connections of :mod:`tests.simulator.streams`.
Hosts are names: a node gets a new one, or the former host of another node.
"""

import random
from collections.abc import Callable, Container, Sequence
from dataclasses import replace

from raftkv.config import NodeConfig
from raftkv.interfaces import Identity
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.raft_port.peer_links import PeerSettings
from raftkv.protocols.raft_port.peer_service import PeerService
from raftkv.protocols.raft_port.snapshot_transfer import ISnapshotSink, ISnapshotSource
from raftkv.raft.messages import Message
from raftkv.server.environment import Environment
from raftkv.server.node_identity import has_begun
from raftkv.testing.clock import NodeClock
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.features.feature import Feature, Run
from tests.simulator.network import SimulatedNetwork
from tests.simulator.streams import StreamNetwork


class WatchedPeerService(PeerService):
    """The real transport, which also notifies the observers of the simulated network."""

    network: SimulatedNetwork

    def send(self, messages: Sequence[Message]) -> None:
        """See :class:`~raftkv.interfaces.IPeerTransport`."""
        if self.network.on_send is not None:
            for message in messages:
                self.network.on_send(message)
        super().send(messages)

    def received(self, messages: Sequence[Message]) -> None:
        """See :class:`PeerService`."""
        for message in messages:
            self.network.trace.note(f"{message.sender} {message.to} {message.term} {type(message).__name__}")
        super().received(messages)


def with_real_transport(environment: Environment, streams: StreamNetwork) -> Environment:
    """Return an environment whose node runs the real protocols of the Raft port."""

    def transport(
        identity: Identity, source: ISnapshotSource, sink: ISnapshotSink, current_term: Callable[[], int]
    ) -> PeerService:
        environment.transport(identity, source, sink, current_term)  # for clients and the RPC port
        clock = environment.clock
        if not isinstance(clock, NodeClock):
            raise TypeError("expected the clock of a simulated node")
        service = WatchedPeerService(
            identity=identity,
            endpoint=streams.server(identity.raft_addr, clock),
            connect=lambda address: streams.client(address, clock),
            clock=clock,
            random=random.Random(environment.random.getrandbits(64)),
            settings=PeerSettings(limits=FrameLimits()),
            source=source,
            sink=sink,
            current_term=current_term,
        )
        service.network = streams.network
        clock.callLater(0, service.startService)
        return service

    return replace(environment, transport=transport)


def use_real_transport(simulation: Run) -> None:
    """Let the nodes of a run use the real protocols of the Raft port."""
    compose, cluster = simulation.compose, simulation.cluster
    simulation.compose = lambda config, environment: compose(config, with_real_transport(environment, cluster.streams))
    # Only then the initial members store the cluster id, which has to survive a change of addresses.
    cluster.settings = replace(cluster.settings, asks_first=True)


class AddressChanges(WeightedFaultSchedule):
    """Changes the addresses of the nodes of one cluster, and keeps their configuration files."""

    NUMBERED_FROM = 6000
    CALLED = "move"
    KINDS = ("move_all", "move_all", "move_one", "move_some", "exchange")

    def __init__(self, cluster: CheckedCluster, *, random: random.Random, without: Container[int] = ()) -> None:
        super().__init__(
            cluster, random=random, pause_seconds=8.0, weights=dict.fromkeys(self.KINDS, 1.0), without=without
        )
        self._hosts = {name: name for name in cluster.names}
        self._files = {name: dict(self._hosts) for name in cluster.names}
        self._join_names: list[str] = []  # members that the operator has added to raft.join
        self._moved = 0
        self._have_founded = False
        cluster.adapt = self._adapt

    def start(self) -> None:
        """Begin to change addresses."""
        self._next()

    def end(self) -> None:
        """Change no more addresses, and update the file of one node; if members change, update all files."""
        super().end()
        cluster = self._cluster
        voters = sorted(cluster.committed_configuration().voters)
        # A node without data does not pass addresses on, so a node with data needs a current file, too.
        with_data = next((place for place, name in enumerate(voters) if has_begun(cluster.nodes[name].disk)), 0)
        names = cluster.names if cluster.settings.spares else voters[: with_data + 1]
        if set(voters).isdisjoint(cluster.founders):  # whose addresses are the only ones in the files
            self._join_names = voters
        for name in names:
            if self._files[name] != self._hosts or self._join_names:
                cluster.crash(name, power_loss=False)
                self._files[name] = dict(self._hosts)
                cluster.start(name)

    def _adapt(self, config: NodeConfig) -> NodeConfig:
        """Return a configuration with the addresses in the file of a node; its own are always correct."""
        hosts = {**self._files.get(config.node_id, {}), config.node_id: self._hosts[config.node_id]}

        def moved(address: str) -> str:
            name, _, port = address.rpartition(":")
            return f"{hosts[name]}:{port}"

        added = [f"{name}:8081" for name in self._join_names if config.join and name != config.node_id]
        return replace(
            config,
            raft_advertised_addr=moved(config.raft_advertised_addr),
            rpc_advertised_addr=moved(config.rpc_advertised_addr),
            http_advertised_addr=moved(config.http_advertised_addr),
            peers={name: moved(address) for name, address in config.peers.items()},
            join=tuple(map(moved, (*config.join, *added))),
        )

    # -- kinds ---------------------------------------------------------------------------------------------------------

    def move_all(self) -> None:
        """All nodes restart at new addresses."""
        self._move(self._cluster.names)

    def move_some(self) -> None:
        """Several nodes restart at new addresses."""
        names = self._cluster.names
        self._move(sorted(self._random.sample(names, self._random.randint(2, len(names)))))

    def move_one(self) -> None:
        """One node restarts at a new address."""
        self._move([self._random.choice(self._cluster.names)])

    def exchange(self) -> None:
        """All nodes restart and exchange their addresses."""
        names = self._cluster.names
        hosts = [self._hosts[name] for name in names]
        self._random.shuffle(hosts)
        self._restart(dict(zip(names, hosts, strict=True)))

    def _move(self, names: Sequence[str]) -> None:
        self._moved += 1
        self._restart({name: f"{name}-{self._moved}" for name in names})

    def _restart(self, hosts: dict[str, str]) -> None:
        """Stop nodes and start them on other hosts; at least one of them has a current file.

        The initial cluster id depends on the addresses of the initial members. So these do not change before all of
        them have started once.
        """
        cluster, rng = self._cluster, self._random
        self._have_founded = self._have_founded or all(has_begun(cluster.nodes[name].disk) for name in cluster.founders)
        if not self._have_founded:
            return
        for name in hosts:
            cluster.crash(name, power_loss=rng.random() < 0.5)
        self._hosts.update(hosts)
        informed = rng.choice(list(hosts))
        for name in hosts:
            if name == informed or rng.random() < 0.5:
                self._files[name] = dict(self._hosts)
            else:
                self._count("outdated files")
            cluster.clock.callLater(rng.uniform(0.05, 2.0), cluster.start, name)


class Moves(Feature):
    """Restart nodes at other addresses; members connect with the real protocols of the Raft port."""

    SHARE = 0.15

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        rng = random.Random(f"raftkv moves {simulation.seed}")
        self._changes = AddressChanges(self.cluster, random=rng, without=simulation.without)
        self.schedules.append(self._changes)

    def prepare(self) -> None:
        simulation = self.simulation
        use_real_transport(simulation)
        simulation.corruption.end()
        self._changes.start()
        self.cluster.clock.callLater(simulation.fault_seconds, self._changes.end)

    def check(self) -> None:
        lives = (self.cluster.nodes[name].life for name in self.cluster.committed_configuration().voters)
        ids = {life.replica.leadership().history_id for life in lives if life and life.replica}
        if len(ids) > 1 or "" in ids:
            raise Violation("two clusters", f"the voters have the history ids {sorted(ids)}")
