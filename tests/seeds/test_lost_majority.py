"""A majority of a simulated cluster returns with empty disks. The members use the real protocols of the Raft port."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore.commands import put
from raftkv.server.node import assemble
from raftkv.server.node_identity import has_begun
from raftkv.server.replica import Replica
from raftkv.simulation.features.address_changes import with_real_transport
from raftkv.testing.cluster import ClusterSettings, SimulatedCluster
from raftkv.testing.network import NetworkSettings
from raftkv.testing.streams import StreamNetwork

SEEDS = range(4)


class LostMajorityTests(SynchronousTestCase):
    def begin(self, seed: int, **config: Any) -> None:
        """Run three or five nodes with a key, stop all of them, and replace the disks of a majority."""
        self.random = random.Random(seed)
        cluster = self.cluster = SimulatedCluster(
            settings=ClusterSettings(nodes=3 + seed % 2 * 2, asks_first=True),
            network_settings=NetworkSettings(notice_seconds=0.1),
            seed=seed,
            compose=lambda config, environment: assemble(config, with_real_transport(environment, streams)),
        )
        streams = StreamNetwork(cluster.network)
        cluster.adapt = lambda given: replace(given, **config)
        self.start(cluster.names)
        self.write(b"old")
        self.lost = self.random.sample(cluster.names, len(cluster.names) // 2 + 1)
        self.kept = [name for name in cluster.names if name not in self.lost]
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
        """With the setting, the empty nodes found no cluster, neither alone nor after the others have returned."""
        for seed in SEEDS:
            self.begin(seed, founding_needs_all_peers=True)
            for names in (self.lost, self.kept):
                self.start(names)
                self.assertEqual([name for name in self.lost if has_begun(self.cluster.nodes[name].disk)], [])

    def test_two_histories(self) -> None:
        """Without it, both sides raise an alarm, and the old log stays, also beside a leader of a later term."""
        for seed in SEEDS:
            self.begin(seed)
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
