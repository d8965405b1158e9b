"""Elections with a server that replays its log after a restart, and could not serve requests yet."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, configuration, make_node


class ReplayTests(SynchronousTestCase):
    """Campaigns during a replay of the log."""

    def test_others_first(self) -> None:
        """When the leader is gone, a server that replays its log lets the others campaign first."""
        for closed in (False, True):
            cluster = Cluster("a", "b", "c")
            cluster.stabilize()
            cluster.elect("a")
            cluster["b"].may_apply(False)
            cluster.propose("a", b"x")
            cluster.stabilize()
            self.assertLess(cluster["b"].last_applied, cluster["b"].commit_index)
            cluster.crash("a")
            if closed:
                for name in ("b", "c"):
                    cluster.do(name, lambda node: node.report_closed("a"))
                cluster.do("b", lambda node: node.campaign_early())
                self.assertIs(cluster["b"].role, Role.FOLLOWER)
            cluster.tick("b", count=15)
            self.assertIs(cluster["b"].role, Role.FOLLOWER)
            cluster.tick("c", count=20)
            cluster.stabilize()
            self.assertIs(cluster["c"].role, Role.LEADER)

    def test_no_other(self) -> None:
        """If no other server campaigns, the one that replays does."""
        cluster = Cluster("a", "b", "c")
        cluster.stabilize()
        cluster.elect("a")
        cluster["b"].may_apply(False)
        cluster.propose("a", b"x")
        cluster.stabilize()
        cluster.crash("a")
        cluster.tick("c", count=10)  # it does not hear the leader any more, and has not campaigned yet
        cluster.tick("b", count=50)
        cluster.stabilize()
        self.assertIs(cluster["b"].role, Role.LEADER)

    def test_alone(self) -> None:
        """The only voter waits for no election timeout, as there is no other leader to wait for."""
        node = make_node("a", members=configuration("a", learners=["b"]))
        node.tick()
        self.assertIs(node.role, Role.CANDIDATE)
        term = node.current_term
        node.tick()
        self.assertEqual(node.current_term, term)  # its vote for itself is on the way to the disk
