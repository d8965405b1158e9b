"""A leader whose process has ended is missed at once: who may campaign early and who may vote, and what is kept."""

from raftkv.raft.disk_condition import Room
from raftkv.raft.messages import RequestVote, RequestVoteResponse
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, configuration
from tests.unit.raft.lease_test_case import LeaseTestCase, of_kind


class ClosedLeaderTestCase(LeaseTestCase):
    """A cluster led by ``a``, whose followers see what a test lets them see."""

    def closed(self, cluster: Cluster, *names: str, peer: str = "a") -> None:
        """Let followers see a peer close its connections."""
        for name in names:
            cluster.do(name, lambda node: node.report_closed(peer))

    def early(self, cluster: Cluster, name: str) -> None:
        """Let the moment come in which a follower may campaign."""
        cluster.do(name, RaftNode.campaign_early)

    def terms(self, cluster: Cluster) -> list[int]:
        """Return the term of each server that runs."""
        return [cluster[name].current_term for name in cluster.running]


class EarlyCampaignTests(ClosedLeaderTestCase):
    """Without leases."""

    def cluster_of(self, *names: str, **changes: object) -> Cluster:
        """Start a cluster that knows no leases."""
        return super().cluster_of(*names, **{"promise_seconds": 0.0, "lease_reads": False, **changes})

    def test_successor_at_once(self) -> None:
        """Followers elect a new leader without any tick after the leader has closed its connections."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.crash("a")
        self.closed(cluster, "b", "c")
        self.early(cluster, "b")
        cluster.stabilize()
        self.assertIs(cluster["b"].role, Role.LEADER)
        self.assertEqual(cluster["c"].leader, "b")

    def test_leader_is_forgotten(self) -> None:
        """After the leader has closed its connections, a follower knows no leader, so no requests are sent to it."""
        cluster = self.cluster_of("a", "b", "c")
        read = cluster.read("b")
        self.closed(cluster, "b")
        self.assertIsNone(cluster["b"].leader)
        self.assertEqual(cluster.servers["b"].reads, {read: None})

    def test_others_hear_the_leader(self) -> None:
        """If only one follower has lost its connections to a live leader, the others ignore its requests, and the term
        does not increase (B6).
        """
        cluster = self.cluster_of("a", "b", "c")
        before = self.terms(cluster)
        for _ in range(10):
            self.closed(cluster, "b")
            self.early(cluster, "b")
            cluster.stabilize()
            cluster.tick("a")
            cluster.stabilize()
        self.assertEqual(self.terms(cluster), before)
        self.assertEqual([cluster[name].leader for name in "abc"], ["a"] * 3)

    def test_never_reached_again(self) -> None:
        """A follower that cannot reconnect to a live leader does not increase its term (B6)."""
        cluster = self.cluster_of("a", "b", "c")
        before = self.terms(cluster)
        cluster.cut |= {("a", "b"), ("b", "a")}
        self.closed(cluster, "b")
        self.early(cluster, "b")
        for _ in range(60):
            cluster.tick()
            cluster.stabilize()
        self.assertEqual(self.terms(cluster), before)
        self.assertIs(cluster["a"].role, Role.LEADER)

    def test_leader_heard_again(self) -> None:
        """A follower that hears its leader again neither campaigns nor votes."""
        cluster = self.cluster_of("a", "b", "c")
        self.closed(cluster, "b")
        cluster.tick("a")
        cluster.stabilize()
        self.early(cluster, "b")
        self.assertEqual((cluster["b"].role, cluster["b"].leader), (Role.FOLLOWER, "a"))
        self.assertFalse(self.granted(cluster, "b", 9, pre_vote=True))

    def test_only_the_leader_matters(self) -> None:
        """Closed connections of other servers than the leader have no effect."""
        cluster = self.cluster_of("a", "b", "c")
        self.closed(cluster, "b", peer="c")
        self.closed(cluster, "a", peer="b")
        self.early(cluster, "b")
        self.early(cluster, "a")
        self.assertEqual((cluster["a"].role, cluster["b"].leader), (Role.LEADER, "a"))
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        cluster.stabilize()
        self.closed(cluster, "b", "c", peer="a")
        self.early(cluster, "c")
        self.assertEqual((cluster["b"].role, cluster["c"].leader), (Role.LEADER, "b"))

    def test_gives_way(self) -> None:
        """A server that has granted a pre-vote does not compete, and campaigns soon if that candidate fails."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.crash("a")
        self.closed(cluster, "b", "c")
        self.early(cluster, "b")
        for message in of_kind(cluster.network, RequestVote):
            if message.to == "c":
                cluster.deliver(message)
        cluster.network.clear()
        self.early(cluster, "c")
        self.assertIs(cluster["c"].role, Role.FOLLOWER)
        cluster.crash("b")
        cluster.tick("c", count=7)
        self.assertIs(cluster["c"].role, Role.PRE_CANDIDATE)

    def test_split_vote(self) -> None:
        """After a split vote, the next campaigns follow sooner than usual."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.crash("a")
        self.closed(cluster, "b", "c")
        self.early(cluster, "b")
        self.early(cluster, "c")
        cluster.stabilize()
        self.assertEqual([cluster[name].role for name in "bc"], [Role.CANDIDATE] * 2)
        for _ in range(14):
            cluster.tick()
            cluster.stabilize()
        self.assertEqual(sorted(cluster[name].role.value for name in "bc"), ["follower", "leader"])

    def test_no_endless_hurry(self) -> None:
        """A server that cannot win soon returns to normal election timeouts."""
        cluster = self.cluster_of("a", "b", "c", "d", "e")
        cluster.isolate("b")
        self.closed(cluster, "b")
        self.early(cluster, "b")
        cluster.tick("b", count=40)
        cluster.network.clear()
        cluster.tick("b", count=200)
        asked = len(of_kind(cluster.network, RequestVote)) // 4
        self.assertTrue(10 <= asked <= 20, asked)

    def test_shorter_log(self) -> None:
        """A server with a shorter log does not win an early election; one with the longer log campaigns soon."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.isolate("b")
        cluster.propose("a", b"x")
        cluster.stabilize()
        cluster.heal()
        cluster.crash("a")
        self.closed(cluster, "b", "c")
        self.early(cluster, "b")
        cluster.stabilize()
        self.assertIsNot(cluster["b"].role, Role.LEADER)
        self.early(cluster, "c")
        cluster.stabilize()
        self.assertIs(cluster["c"].role, Role.LEADER)

    def test_full_disk_comes_last(self) -> None:
        """A server whose disk is nearly full does not campaign early."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.crash("a")
        cluster.do("b", lambda node: node.note_room(Room.SCARCE))
        self.closed(cluster, "b", "c")
        self.early(cluster, "b")
        self.assertIs(cluster["b"].role, Role.FOLLOWER)

    def test_learner(self) -> None:
        """A learner does not campaign (B8)."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.add("d", None)
        cluster.do("a", lambda node: node.propose_configuration(configuration("a", "b", "c", learners=["d"])))
        cluster.stabilize()
        cluster.crash("a")
        self.closed(cluster, "d")
        self.early(cluster, "d")
        cluster.tick("d", count=50)
        self.assertIs(cluster["d"].role, Role.FOLLOWER)
        self.assertEqual(of_kind(cluster.network, RequestVote), [])


class PromiseTests(ClosedLeaderTestCase):
    """With leases: a leader that looks dead may be alive, and count on what it was promised (thesis 6.4.1)."""

    def bound(self) -> Cluster:
        """Return a cluster whose followers have just answered a heartbeat that counts on a lease, for a second."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 200.0)
        self.assertIsNotNone(cluster["a"].lease_index(200.9))
        self.closed(cluster, "b", "c")
        return cluster

    def test_no_early_campaign(self) -> None:
        """A server with a promise neither campaigns nor votes until the promise has ended (B31)."""
        cluster = self.bound()
        self.time(cluster, 200.99)
        self.early(cluster, "b")
        cluster.tick("b", count=30)
        self.assertEqual(of_kind(cluster.network, RequestVote), [])
        self.assertFalse(self.granted(cluster, "b", 9, pre_vote=True))
        self.assertFalse(self.granted(cluster, "b", 9))
        self.assertEqual(cluster["b"].current_term, 1)

    def test_right_after_the_promise(self) -> None:
        """The first tick after the end of the promise starts a campaign."""
        cluster = self.bound()
        self.early(cluster, "b")
        cluster.tick("b", count=9)
        cluster.crash("a")
        self.time(cluster, 201.01)
        cluster.tick("b")
        cluster.stabilize()
        self.assertIs(cluster["b"].role, Role.LEADER)

    def test_voter_bound_for_longer(self) -> None:
        """A candidate gets no response while another server has a promise, and asks again soon."""
        cluster = self.bound()
        cluster.tick("b", count=9)
        cluster.crash("a")
        self.time(cluster, 201.01, "b")
        cluster.tick("b")
        cluster.stabilize()
        self.assertEqual(of_kind(cluster.network, RequestVoteResponse), [])
        self.assertIs(cluster["b"].role, Role.PRE_CANDIDATE)
        self.time(cluster, 201.01)
        cluster.tick("b", count=7)
        cluster.stabilize()
        self.assertIs(cluster["b"].role, Role.LEADER)

    def test_one_without_promise(self) -> None:
        """A server without a promise may campaign at once, but gets no vote from servers with one."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.isolate("c")
        self.time(cluster, 101.5)
        self.beat(cluster, "a", 200.0)
        cluster.heal()
        self.closed(cluster, "b", "c")
        self.early(cluster, "c")
        cluster.stabilize()
        self.assertEqual((cluster["b"].current_term, cluster["c"].current_term), (1, 1))
        self.assertIsNotNone(cluster["a"].lease_index(200.9))
