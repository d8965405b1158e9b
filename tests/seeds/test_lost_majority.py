"""A majority of a simulated cluster returns with empty disks. The members use the real protocols of the Raft port."""

import random
from dataclasses import replace
from itertools import product
from typing import Any, Literal

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore.commands import put
from raftkv.server.node import assemble
from raftkv.server.node_identity import has_begun
from raftkv.server.replica import Replica
from tests.simulator.cluster import ClusterSettings, SimulatedCluster
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.network import NetworkSettings
from tests.simulator.streams import StreamNetwork

SEEDS = range(4)


class LostMajorityTests(SynchronousTestCase):
    def begin(self, seed: int, stranger: Literal["", "absent", "removed"] = "", **config: Any) -> None:
        """Run three or five nodes with a key, stop all of them, and replace the disks of a majority.

        :param stranger: why the others know no data directory of one node of that majority.
        """
        self.random = random.Random(seed)
        cluster = self.cluster = SimulatedCluster(
            settings=ClusterSettings(nodes=3 + seed % 2 * 2, asks_first=True),
            network_settings=NetworkSettings(notice_seconds=0.1),
            seed=seed,
            compose=lambda config, environment: assemble(config, with_real_transport(environment, streams)),
        )
        streams = StreamNetwork(cluster.network)
        cluster.adapt = lambda given: replace(given, **config)
        self.lost = self.random.sample(cluster.names, len(cluster.names) // 2 + 1)
        self.kept = [name for name in cluster.names if name not in self.lost]
        self.start(self.lost[1:] + self.kept if stranger == "absent" else cluster.names)
        if stranger == "removed":
            change = {"remove": self.lost[:1]}
            clock = cluster.nodes[self.kept[0]].life.clock
            clock.run(lambda: self.replica(self.kept[0]).change_members(change))
            self.run_for(5)
            self.assertNotIn(self.lost[0], cluster.committed_configuration().members)
        self.write(b"old")
        for name in cluster.names:
            cluster.lose_disk(name) if name in self.lost else cluster.crash(name, power_loss=True)

    def start(self, names: list[str]) -> None:
        for name in names:
            self.cluster.clock.callLater(self.random.uniform(0, 1), self.cluster.start, name)
        self.run_for(8)

    def run_for(self, seconds: float) -> None:
        self.cluster.clock.run_until(self.cluster.clock.seconds() + seconds)
        self.assertIsNone(self.cluster.failure)

    def replica(self, name: str) -> Replica:
        return self.cluster.nodes[name].life.replica

    def write(self, key: bytes) -> None:
        leader, outcomes = self.cluster.leader(), []
        self.cluster.nodes[leader].life.clock.run(lambda: self.replica(leader).write([put(key, b"")], outcomes.append))
        self.run_for(1)
        self.assertIsNotNone(self.replica(leader).state().get(key), outcomes)

    def test_founding_needs_all_peers(self) -> None:
        """By default, the empty nodes found no cluster, neither alone nor after the others have returned."""
        for seed in SEEDS:
            self.begin(seed)
            for names in (self.lost, self.kept):
                self.start(names)
                self.assertEqual([name for name in self.lost if has_begun(self.cluster.nodes[name].disk)], [])

    def test_two_histories(self) -> None:
        """If a majority is enough, both sides raise an alarm, and the old log stays, also beside a later leader."""
        for seed in SEEDS:
            self.begin(seed, founding_needs_all_peers=False)
            self.start(self.kept)
            before = {name: self.replica(name).status()["last_index"] for name in self.kept}
            for name in self.kept:
                self.cluster.crash(name, power_loss=False)
            self.start(self.lost)
            for number in range(3):
                self.cluster.crash(leader := self.cluster.leader(), power_loss=False)
                self.start([leader])
                self.write(b"new%d" % number)
            self.start(self.kept)
            self.write(b"later")
            statuses = {name: self.replica(name).status() for name in self.cluster.names}
            self.assertEqual([status["alarms"] for status in statuses.values()], [["other_history"]] * len(statuses))
            found = {name: (statuses[name]["last_index"], statuses[name]["leader"]) for name in self.kept}
            self.assertEqual(found, {name: (before[name], None) for name in self.kept})

            for name in self.kept:  # the operator keeps the new history
                self.cluster.lose_disk(name)
            self.start(self.kept)
            self.run_for(5)
            for name in self.cluster.names:
                self.assertEqual(self.replica(name).status()["alarms"], [])
                self.assertIsNotNone(self.replica(name).state().get(b"later"))

    def test_new_leader_is_a_stranger(self) -> None:
        """The old log also stays if the new leader had never started in the old history, or was removed from it."""
        for seed, stranger in product(SEEDS[:2], ("absent", "removed")):
            self.begin(seed, stranger, founding_needs_all_peers=False)
            self.start(self.lost)
            self.cluster.transfer_leadership(self.lost[0])
            self.run_for(3)
            self.assertEqual(self.cluster.leader(), self.lost[0])
            for number in range(5):
                self.write(b"new%d" % number)
            self.start(self.kept)
            for name in self.kept:
                status = self.replica(name).status()
                self.assertEqual((status["leader"], status["alarms"]), (None, ["other_history"]), (seed, stranger))
