"""Whole nodes with their real protocols and default timeouts, on simulated links that are slow or silent."""

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits, NodeConfig
from raftkv.errors import RaftKVError
from raftkv.kvstore.commands import OK, Command, in_session, put
from raftkv.protocols.rpc_port.rpc_forwarder import RpcForwarder
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from tests import marks
from tests.simulator.cluster import ClusterSettings, SimulatedCluster
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.network import NetworkSettings
from tests.simulator.streams import StreamNetwork

TIER = marks.long

TEN_MEGABITS = 1_250_000


class NetworkTestCase(SynchronousTestCase):
    def begin(self, *, nodes: int = 3, seed: int = 0, round_trip: float = 0.002) -> None:
        cluster = self.cluster = SimulatedCluster(
            settings=ClusterSettings(nodes=nodes, election_timeout_seconds=1.0, heartbeat_interval_seconds=0.1),
            network_settings=NetworkSettings(min_delay_seconds=round_trip / 2, max_delay_seconds=round_trip / 2),
            seed=seed,
            compose=self.compose,
        )
        cluster.adapt = lambda config: replace(
            config,
            limits=Limits(),
            log_cache_bytes=2**25,
            snapshot_threshold_bytes=2**30,
            snapshot_interval_seconds=1000,
        )
        self.network, self.now, self.streams = cluster.network, cluster.clock.seconds, StreamNetwork(cluster.network)
        cluster.start_all()
        self.wait(cluster.leader)
        self.run_for(3)
        self.leader = cluster.leader()
        self.followers = [name for name in cluster.names if name != self.leader]
        self.first_term, self.first_ends = cluster.nodes[self.leader].raft.current_term, set(self.streams.ends)

    def compose(self, config: NodeConfig, environment: Environment) -> Replica:
        clock = environment.clock
        environment = replace(
            with_real_transport(environment, self.streams),
            forwarder=lambda identity: RpcForwarder(
                identity=identity,
                connect=lambda address: self.streams.client(address, clock),
                clock=clock,
                request_timeout_seconds=config.limits.request_timeout_seconds,
            ),
        )
        replica = assemble(config, environment)
        endpoint = self.streams.server(replica.identity.rpc_addr, clock)
        around = PortEnvironment(clock=clock, wall_seconds=self.now, random=random.Random(0), rpc_endpoint=endpoint)
        client_ports(replica, config, around).rpc.startService()
        return replica

    def run_for(self, seconds: float) -> None:
        self.cluster.clock.run_until(self.now() + seconds)
        self.assertIsNone(self.cluster.failure)

    def wait(self, condition: Callable[[], Any]) -> float:
        """Return the simulated seconds until a condition holds."""
        start = self.now()
        while not condition():
            self.assertLess(self.now() - start, 20)
            self.run_for(0.02)
        return self.now() - start

    def write(self, name: str, command: Command, *, endlessly: bool = False) -> list[Any]:
        """Begin a write, and return the list that gets its result or error."""
        life, outcomes = self.cluster.nodes[name].life, []

        def done(outcome: Any) -> None:
            outcomes.append(outcome if isinstance(outcome, RaftKVError) else outcome[0][0])
            if endlessly:
                life.replica.write([command], done)

        life.clock.run(lambda: life.replica.write([command], done))
        return outcomes

    def assert_writes(self, name: str, size_bytes: int = 1) -> None:
        outcomes = self.write(name, put(b"k", bytes(size_bytes)))
        self.wait(lambda: outcomes)
        self.assertEqual(outcomes, [OK])

    def read_seconds(self, name: str) -> float:
        life, outcomes = self.cluster.nodes[name].life, []
        life.clock.run(lambda: life.replica.barrier("linearizable", outcomes.append))
        seconds = self.wait(lambda: outcomes)
        self.assertEqual(outcomes, [None])
        return seconds

    def assert_same_term(self) -> None:
        self.assertEqual({node.raft.current_term for node in self.cluster.nodes.values()}, {self.first_term})

    def assert_undisturbed(self) -> None:
        self.assert_same_term()
        self.assertEqual(set(self.streams.ends), self.first_ends)


class SlowLinkTests(NetworkTestCase):
    def test_large_value(self) -> None:
        """A value that takes two election timeouts on each link is stored, also through a follower."""
        self.begin()
        self.network.rates[self.leader] = TEN_MEGABITS / 2
        for name in (self.leader, self.followers[0]):
            self.assert_writes(name, 1_400_000)
        self.assert_undisturbed()

    def test_large_value_after_a_reset(self) -> None:
        """A large entry is sent once on a new connection, and not with each heartbeat that overtakes it."""
        self.begin()
        self.network.rates[self.leader] = TEN_MEGABITS
        self.write(self.leader, put(b"k", bytes(1_400_000)))
        self.run_for(0.1)
        self.network.break_connections(self.leader, self.followers[0])
        self.run_for(2)
        self.assert_writes(self.leader)
        self.assertLess(self.read_seconds(self.followers[0]), 0.1)

    def fill_links(self, share: float) -> list[list[Any]]:
        """Start 16 writers of 100 kB; the first follower gets a share of the other one's rate."""
        self.begin()
        self.network.rates = {self.leader: TEN_MEGABITS, self.followers[0]: TEN_MEGABITS * share}
        writers = []
        for _ in range(16):
            writers.append(self.write(self.leader, put(b"k", bytes(100_000)), endlessly=True))
            self.run_for(0.01)
        return writers

    def test_reads_beside_writers(self) -> None:
        """Reads do not wait for the queue of entries, and the follower with the smaller share keeps up."""
        writers = self.fill_links(0.88)
        for _ in range(20):
            self.run_for(0.5)
            self.assertLess(self.read_seconds(self.leader), 0.2)
            self.assertLess(self.read_seconds(self.followers[1]), 0.2)
            self.assertLess(self.read_seconds(self.followers[0]), 1.5)
        self.assertEqual({outcome for outcomes in writers for outcome in outcomes}, {OK})
        self.assert_undisturbed()

    def test_hopeless_follower(self) -> None:
        """A follower that cannot keep up costs less than a third of the rate of writes."""
        writers = self.fill_links(0.2)
        self.run_for(10)
        self.assertGreater(sum(each.count(OK) for each in writers) * 100_000, 10 * TEN_MEGABITS * 2 / 3)

    def test_slow_follower_beside_a_fast_majority(self) -> None:
        """No write waits for a lagging follower while the link to the majority has room."""
        self.begin()
        self.network.rates[self.followers[0]] = TEN_MEGABITS
        for _ in range(20):
            outcomes = self.write(self.leader, put(b"k", bytes(300_000)))
            self.run_for(0.1)
            self.assertEqual(outcomes, [OK])


class PatienceTests(NetworkTestCase):
    def test_distant_and_slow(self) -> None:
        """A round trip of 300 ms, a hanging disk and short pauses of a follower cost no connection and no term."""
        self.begin(round_trip=0.3)
        slow, other = self.followers
        self.cluster.nodes[slow].stall_disk()
        for _ in range(4):
            self.assert_writes(other)
            self.cluster.pause(slow)
            self.run_for(1.8)
            self.cluster.resume(slow)
        self.assert_undisturbed()

    def test_long_pause(self) -> None:
        """Without the kernel's help, a long pause of a follower costs its connections, but no term."""
        self.begin()
        self.cluster.pause(self.followers[0])
        self.run_for(20)
        self.cluster.resume(self.followers[0])
        self.run_for(1)
        self.assert_writes(self.followers[0])
        self.assert_same_term()


class ForwardingTests(NetworkTestCase):
    def test_stalled_leader(self) -> None:
        """Writes that a stalled leader has got succeed right after its replacement, also on the new leader."""
        for seed in range(2):
            self.assert_answered(seed, OK, within_seconds=0.1)

    def assert_answered(self, seed: int, without_session: Any, *, within_seconds: float) -> None:
        self.begin(seed=seed, nodes=3 + seed % 2 * 2)
        self.run_for(seed / 6)
        self.cluster.pause(self.leader)
        plain = [self.write(name, put(b"k", b"")) for name in self.followers]
        once = [self.write(name, in_session(name.encode(), 1, put(b"k", b""))) for name in self.followers]
        self.wait(lambda: self.cluster.leader() != self.leader)
        self.assertLess(self.wait(lambda: all(plain + once)), within_seconds)
        self.assertEqual({OK if each[0] == OK else type(each[0]) for each in plain}, {without_session})
        self.assertEqual({each[0] for each in once}, {OK})

    def test_orderly_transfer(self) -> None:
        """A transfer of leadership fails no forwarded write."""
        self.begin(round_trip=0.3)
        writers = [self.write(name, put(b"k", b""), endlessly=True) for name in self.followers]
        self.run_for(1)
        self.cluster.transfer_leadership(self.followers[0])
        self.run_for(6)
        self.assertEqual(self.cluster.leader(), self.followers[0])
        self.assertEqual({outcome for outcomes in writers for outcome in outcomes}, {OK})

    def test_idle_connections(self) -> None:
        """After a firewall has forgotten all connections, an idle cluster replaces them before a write needs one."""
        self.begin(nodes=5)
        self.network.silence(*self.cluster.names)
        self.run_for(6)
        for name in self.cluster.names:
            self.assert_writes(name)
            self.assertEqual(self.cluster.nodes[name].life.replica.status()["unreachable"], [])
