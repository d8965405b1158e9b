"""Leaders that end, or only seem to: their connections are closed, and the followers elect another leader at once."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.ready import Role
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings

TIER = marks.long


class DeadLeaderTests(SynchronousTestCase):
    """How long a cluster is without a leader."""

    def leader_after(self, *, power_loss: bool, seconds: float) -> list[bool]:
        """For several clusters, return whether there is another leader so long after the end of the first one."""
        found: list[bool] = []
        for seed in range(10):
            cluster = CheckedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=seed)
            cluster.start_all()
            cluster.clock.advance(5)
            leader = cluster.leader()
            assert leader is not None
            cluster.crash(leader, power_loss=power_loss)
            cluster.clock.advance(seconds)
            found.append(
                any(node.raft is not None and node.raft.role is Role.LEADER for node in cluster.nodes.values())
            )
        return found

    def test_killed(self) -> None:
        """After the leader is killed, there is another one long before an election timeout."""
        self.assertGreaterEqual(sum(self.leader_after(power_loss=False, seconds=0.3)), 9)

    def test_power_loss(self) -> None:
        """If the machine of the leader fails, its connections stay open: followers wait for their election timeout."""
        self.assertEqual(sum(self.leader_after(power_loss=True, seconds=0.3)), 0)

    def test_reset_by_somebody_else(self) -> None:
        """If only the connections between the leader and one follower are reset, the leader and the term stay."""
        cluster = CheckedCluster(settings=ClusterSettings(), network_settings=NetworkSettings(), seed=1)
        cluster.start_all()
        cluster.clock.advance(5)
        leader = cluster.leader()
        assert leader is not None
        term = cluster.nodes[leader].raft.current_term  # type: ignore[union-attr]
        follower = next(name for name in cluster.names if name != leader)
        for _ in range(200):
            cluster.network.break_connections(leader, follower)
            cluster.clock.advance(0.05)
        self.assertEqual({node.raft.current_term for node in cluster.nodes.values() if node.raft}, {term})
        self.assertEqual(cluster.leader(), leader)
