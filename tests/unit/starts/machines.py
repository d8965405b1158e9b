"""Simulated machines whose nodes start as a process does, and use the real protocols of the Raft and RPC ports.

Unlike ``SimulatedCluster``, they need not form one cluster.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from twisted.internet.defer import execute

from raftkv.access.authorizer import Authorizer
from raftkv.common.discovery.source_model import usable_addresses
from raftkv.config import NodeConfig
from raftkv.config.live_config import LiveConfig
from raftkv.interfaces import Identity
from raftkv.kvstore.commands import put
from raftkv.membership.discovery_services import MemberSearch, NodeFinder
from raftkv.offline.cluster_recovery import create_cluster_of_one, read_survivor
from raftkv.persistence.segmented_log import LogSettings
from raftkv.protocols.raft_port.peer_links import PeerSettings
from raftkv.protocols.raft_port.peer_service import PeerService
from raftkv.protocols.raft_port.state_probe import EmptyNodePort
from raftkv.protocols.rpc_port.rpc_calls import node_calls
from raftkv.protocols.rpc_port.rpc_service import RpcService
from raftkv.server.bootstrap import Bootstrap, OrderedServices, SearchEnvironment
from raftkv.server.client_ports import rpc_settings
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.node_identity import has_begun, identity_of_new_node
from raftkv.server.peer_network import PeerNetwork
from raftkv.testing.clock import NodeClock, VirtualClock
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests.simulator.cluster.settings import ClusterSettings, make_config
from tests.simulator.network import NetworkSettings, SimulatedNetwork, Trace
from tests.simulator.streams import StreamNetwork

NAMES = ("n1", "n2", "n3")
LOG = LogSettings(segment_bytes=8192, max_batch_bytes=4096, zero_ahead_bytes=0)
_TIMING = ClusterSettings(heartbeat_interval_seconds=0.2, snapshot_threshold_bytes=2**30, request_timeout_seconds=3.0)


def config_of(name: str, settings: str, site: str = "", **changes: Any) -> NodeConfig:
    """Return the file of a node.

    :param settings: how it names the three nodes: ``peers``, ``join``, ``discovery`` or ``none``.
    :param site: ends the names of all hosts.
    """
    named = {
        "peers": {"peers": {each: f"{each}{site}:8082" for each in NAMES}},
        "join": {"join": tuple(f"{each}{site}:8081" for each in NAMES if each != name)},
        "discovery": {"discovery_source": "simulated", "discovery_expect": len(NAMES)},
        "none": {},
    }[settings]
    return replace(make_config(_TIMING, name + site, (), founds=True), **{"node_id": name} | named | changes)


class _Network(PeerNetwork):
    streams: StreamNetwork

    def _connect_socket(self, address: str) -> Any:
        return self.streams.client(address, self._reactor)


class Process:
    """One run of a node.

    :ivar node: what its client ports serve: the replica, or the node that waits for its cluster.
    :ivar file: the configuration at the last reload.
    """

    def __init__(self, machines: Machines, config: NodeConfig, disk: MemoryDisk) -> None:
        self.config, self._machines, self._disk = config, machines, disk
        self.file = config
        clock = self.clock = NodeClock(machines.clock, name=config.data_dir)
        self._raft_port = machines.streams.server(config.raft_advertised_addr, clock)
        self.network = _Network(LiveConfig(config), clock, self._raft_port, max_connections=64, secure=lambda to: to)
        self.network.streams = machines.streams
        services = OrderedServices()
        bootstrap = Bootstrap(
            config, services=services, clock=clock, make_node=self._running, fatal=machines.errors.append
        )
        if config.is_alone or has_begun(disk):
            bootstrap.run_node()
        else:
            identity = identity_of_new_node(config, disk, make_id=machines.make_id)
            bootstrap.find_cluster(identity, self._searching(identity))
        clock.run(services.startService)

    def _searching(self, identity: Identity) -> SearchEnvironment:
        network, clock = self.network, self.clock
        port = partial(EmptyNodePort, identity=identity, endpoint=self._raft_port, clock=clock)
        ask = partial(network.ask, identity)
        return SearchEnvironment(
            disk=self._disk,
            encrypts=lambda: False,
            client_ports=self._client_ports,
            raft_port=lambda report: [port(limits=network.frame_limits, report=report)],
            ask=ask,
            make_client=network.make_client,
            make_finder=partial(self._finder, identity),
        )

    def _finder(self, identity: Identity) -> NodeFinder:
        return NodeFinder(
            "",
            look_up=lambda: execute(usable_addresses, [f"{host}:8082" for host in self._machines.listed()]),
            ask=partial(self.network.ask, replace(identity, cluster_id=""), None),
            clock=self.clock,
        )

    def _running(self) -> list[Any]:
        machines, clock = self._machines, self.clock
        environment = Environment(
            clock=clock,
            random=machines.random,
            steady_seconds=clock.seconds,
            wall_seconds=lambda: 1.7e9,
            disk=self._disk,
            **{name: ClockWorker(clock, lambda _: 0.001) for name in ("log_worker", "log_reader", "snapshot_worker")},
            transport=self._transport,
            forwarder=self.network.make_forwarder,
            make_id=machines.make_id,
            fatal=machines.errors.append,
            progress=lambda done, total: None,
            log_settings=LOG,
            unreadable=machines.errors.append,
            trailing_entries=0,
            last_read_config=lambda: self.file,
        )
        node = assemble(self.config, environment)
        search = MemberSearch(
            cluster_id=node.identity.cluster_id,
            transport=node.transport,
            finder=self._finder(node.identity),
            clock=clock,
            surveyed=node.replacement.surveyed,
        )
        return [node.transport, *([search] if self.config.discovery_source else []), node, *self._client_ports(node)]

    def _transport(self, identity: Identity, source: Any, sink: Any, current_term: Callable[[], int]) -> PeerService:
        return PeerService(
            identity=identity,
            endpoint=self._raft_port,
            connect=lambda address: self._machines.streams.client(address, self.clock),
            clock=self.clock,
            random=self._machines.random,
            settings=PeerSettings(),
            source=source,
            sink=sink,
            current_term=current_term,
        )

    def _client_ports(self, node: Any) -> list[Any]:
        """Only the RPC port: building the HTTP routes would take longer than the whole run."""
        self.node, config, clock = node, self.config, self.clock
        rpc = RpcService(
            identity=node.identity,
            endpoint=self._machines.streams.server(config.rpc_advertised_addr, clock),
            clock=clock,
            authorizer=Authorizer(node, node, clock=clock, wall_seconds=float, config=config, run_blocking=execute),
            calls={**node_calls(node), **node.calls()},
            settings=rpc_settings(LiveConfig(config)),
        )
        return [] if config.data_dir in self._machines.closed_rpc_ports else [rpc]


class Machines:
    """Disks and running processes, by the name of their host."""

    def __init__(self, seed: object) -> None:
        self.random, self.clock = Random(str(seed)), VirtualClock()
        trace = Trace(self.clock.seconds, keep=False)
        network = SimulatedNetwork(clock=self.clock, random=self.random, settings=NetworkSettings(), trace=trace)
        self.streams = StreamNetwork(network)
        self.disks: dict[str, MemoryDisk] = {}
        self.running: dict[str, Process] = {}
        self.errors: list[BaseException] = []
        self.listed: Callable[[], Iterable[str]] = lambda: NAMES  # the hosts in discovery.source
        self.closed_rpc_ports: tuple[str, ...] = ()

    def make_id(self) -> str:
        return self.random.randbytes(16).hex()

    def start(self, *configs: NodeConfig) -> None:
        """Start or restart nodes."""
        for config in configs:
            self.stop(host := config.data_dir)
            self.running[host] = Process(self, config, self.disks.setdefault(host, MemoryDisk(host)))

    def stop(self, *hosts: str, silently: bool = False) -> None:
        """End processes; if ``silently``, their connections are not closed, as after a power loss."""
        for host in hosts:
            if host in self.running:
                self.running.pop(host).clock.die()
                self.streams.network.on_leave(host, silently)

    def shut_down(self, *hosts: str, linger_seconds: float = 0.0, gap_seconds: float = 0.0) -> float:
        """Stop nodes together as SIGTERM does, and return how long that took.

        :param linger_seconds: for how long each still answers its peers after the hand-over.
        :param gap_seconds: between two signals.
        """

        def stop(host: str, node: Any) -> None:
            node.hand_over().addCallback(lambda _: self.clock.callLater(linger_seconds, self.stop, host))

        began = self.clock.seconds()
        for host in hosts:
            self.running[host].clock.run(partial(stop, host, self.node(host)))
            if gap_seconds:
                self.clock.advance(gap_seconds)
        assert self.run(40, lambda: self.running.keys().isdisjoint(hosts)), self
        return self.clock.seconds() - began

    def wipe(self, *hosts: str) -> None:
        self.stop(*hosts)
        for host in hosts:
            del self.disks[host]

    def recover(self, host: str) -> None:
        """Stop a node, and do what ``raftkv recover`` does."""
        self.stop(host)
        survivor = read_survivor(self.disks[host], node_id=host, settings=LOG)
        create_cluster_of_one(self.disks[host], survivor, raft_addr="", make_id=self.make_id, settings=LOG)

    def run(self, seconds: float, until: Callable[[], object] = bool) -> bool:
        """Let time pass; return whether the condition has ended it."""
        end = self.clock.seconds() + seconds
        while not (is_met := until()) and self.clock.seconds() < end:
            self.clock.advance(0.5)
            if self.errors:
                raise self.errors[0]
        return bool(is_met)

    def node(self, host: str) -> Any:
        return self.running[host].node

    def leader(self) -> str | None:
        known = {host: each.node.leadership() for host, each in self.running.items()}
        return max((host for host in known if known[host].is_leader), key=lambda host: known[host].term, default=None)

    def make_leader(self, host: str) -> None:
        self.call(self.leader(), lambda node: node.transfer_leadership({"to": host}))
        assert self.leader() == host, self

    def call(self, host: str, function: Callable[[Any], object]) -> None:
        """Call a function with a node, in its process, and let a second pass."""
        self.running[host].clock.run(lambda: function(self.node(host)))
        self.run(1)

    def write(self, host: str, key: str) -> None:
        outcomes: list[Any] = []
        self.call(host, lambda node: node.write([put(key.encode(), b"")], outcomes.append))
        assert self.run(5, lambda: key in self.keys(host)), outcomes

    def keys(self, host: str) -> set[str]:
        return {key.decode() for key, _ in self.node(host).state().scan(b"", None, 100)}

    def are_ready(self, *hosts: str) -> bool:
        return all(self.node(host).is_ready()[0] for host in hosts)

    def is_one_cluster(self, *hosts: str) -> bool:
        """Return whether these nodes, by default all, are the ready voters of one cluster without alarms."""
        hosts = hosts or tuple(self.running)
        if not self.are_ready(*hosts):
            return False
        statuses = [self.node(host).status() for host in hosts]
        roles = [[(each["role"], each["promoting"]) for each in self.node(h).local_cluster()["members"]] for h in hosts]
        return (
            len({(each["leader"], each.get("history_id"), each["applied_index"]) for each in statuses}) == 1
            and not any(each["alarms"] or each["unreachable"] for each in statuses)
            and all(each == [("voter", False)] * len(hosts) for each in roles)
        )

    def settle(self, *hosts: str) -> None:
        assert self.run(40, lambda: self.is_one_cluster(*hosts)), f"not one cluster: {self}"

    def __str__(self) -> str:
        return "; ".join(
            f"{host}: {each.node.status()['role']} {each.node.status()['alarms']} {each.node.is_ready()[1]}"
            for host, each in self.running.items()
        )
