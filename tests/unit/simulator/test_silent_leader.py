"""How long three nodes with the default timeouts need to replace a leader that has gone silent."""

import random

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.simulator.cluster import ClusterSettings, SimulatedCluster
from tests.simulator.network import NetworkSettings

TIER = marks.long


def started_cluster(seed: int, *, round_trip_seconds: float = 0.001, lease_reads: bool = False) -> SimulatedCluster:
    """Return a cluster with a leader. The ticks of its nodes do not coincide."""
    delay, rng = round_trip_seconds / 2, random.Random(seed)
    cluster = SimulatedCluster(
        settings=ClusterSettings(election_timeout_seconds=1.0, lease_reads=lease_reads),
        network_settings=NetworkSettings(min_delay_seconds=delay, max_delay_seconds=delay),
        seed=seed,
    )
    for name in cluster.names:
        cluster.start(name)
        cluster.clock.advance(rng.uniform(0.0, 0.1))
    cluster.clock.run_while(lambda: not committed_term(cluster), limit_seconds=60)
    cluster.clock.advance(rng.uniform(1.0, 1.1))
    return cluster


def committed_term(cluster: SimulatedCluster) -> int:
    """Return the latest term in which an entry is committed."""
    return max(raft.term_at(raft.commit_index) or 0 for node in cluster.nodes.values() if (raft := node.raft))


def failover_seconds(cluster: SimulatedCluster) -> float:
    """Suspend the leader, and return the time until another one has committed an entry."""
    began, term = cluster.clock.seconds(), committed_term(cluster)
    cluster.pause(cluster.leader())
    cluster.clock.run_while(lambda: committed_term(cluster) == term, limit_seconds=60)
    return cluster.clock.seconds() - began


class SilentLeaderTests(SynchronousTestCase):
    """Ten clusters for each case."""

    def assert_nine_within(self, seconds: float, **options) -> None:
        self.assertLessEqual(sorted(failover_seconds(started_cluster(n, **options)) for n in range(10))[8], seconds)

    def test_near(self) -> None:
        """Nine of ten failovers take at most 1.25 seconds."""
        self.assert_nine_within(1.25)

    def test_lease_reads(self) -> None:
        """The promises for lease reads do not delay them."""
        self.assert_nine_within(1.25, lease_reads=True)

    def test_distant(self) -> None:
        """At a round trip of 300 ms, nine of ten take at most 2.4 seconds."""
        self.assert_nine_within(2.4, round_trip_seconds=0.3)

    def test_short_pause(self) -> None:
        """A leader that pauses for 0.8 seconds stays."""
        for seed in range(10):
            cluster = started_cluster(seed)
            leader, term = cluster.leader(), committed_term(cluster)
            cluster.pause(leader)
            cluster.clock.advance(0.8)
            cluster.resume(leader)
            cluster.clock.advance(1.0)
            self.assertEqual({node.raft.current_term for node in cluster.nodes.values()}, {term})
