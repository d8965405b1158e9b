"""Decisions that depend on the voters, during and just after a configuration change (section 6).

They must use the majorities that count at that moment: both of a joint configuration, and only the server itself if it
is the only voter.
"""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.configuration import Configuration
from raftkv.raft.disk_condition import Room
from raftkv.raft.messages import Heartbeat, RequestVote, RequestVoteResponse
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, configuration, log_of, make_node

ELECTION_TICKS = 10
LEASES = {"lease_reads": True, "promise_seconds": 1.0, "vote_grace_ticks": ELECTION_TICKS, "clock_drift_bound": 0.0}


class GraceTests(SynchronousTestCase):
    """The time in which a restarted server grants no vote, since it may have promised not to (thesis 6.4.1)."""

    def grants_at_once(self, members: Configuration) -> bool:
        """Return whether server ``b`` grants a pre-vote right after a restart."""
        node = make_node("b", members=members, term=1, entries=log_of(1), vote_grace_ticks=ELECTION_TICKS)
        node.step(RequestVote(term=2, sender="c", to="b", last_log_index=9, last_log_term=1, pre_vote=True))
        answers = [one for one in node.take_ready().messages if isinstance(one, RequestVoteResponse)]
        return any(answer.vote_granted for answer in answers)

    def test_whose_vote_counts_for_others(self) -> None:
        """A restarted server votes at once only if it is the only voter. In a joint configuration it must be
        the only one on both sides.
        """
        self.assertTrue(self.grants_at_once(configuration("b")))
        self.assertTrue(self.grants_at_once(configuration("b", learners=["c"])))
        self.assertFalse(self.grants_at_once(configuration("b", "c")))
        self.assertFalse(self.grants_at_once(configuration("b", outgoing=["a", "b", "c"])))
        self.assertFalse(self.grants_at_once(configuration("a", "b", "c", outgoing=["b"])))

    def test_no_stale_lease_read(self) -> None:
        """A leader relies on the promise of the only new voter. After a restart, this voter must not help to
        elect another leader, whose writes the first one would miss.
        """
        cluster = Cluster("a", "b", "c", **LEASES)
        cluster.now = 100.0
        cluster.stabilize()
        cluster.elect("a")
        cluster.do("a", lambda node: node.propose_configuration(configuration("b")))
        cluster.deliver_all()  # b and c have the joint configuration; the disk of b stalls
        cluster.isolate("c")
        cluster.finish_writes("c")
        cluster.network.clear()
        for _ in range(2 * ELECTION_TICKS):
            cluster.now += 0.1
            cluster.tick("a")
            cluster.deliver_all()
        cluster.finish_write("b")  # the joint configuration is on its disk, but b ends before it says so
        cluster.network.clear()
        cluster.restart("b")
        cluster.isolate("a")
        cluster.cut -= {("b", "c"), ("c", "b")}
        cluster.now += 0.1
        self.assertIsNotNone(cluster["a"].lease_index(cluster.now))
        cluster.do("c", RaftNode.campaign)  # its election timeout ends
        cluster.stabilize()
        for _ in range(4 * ELECTION_TICKS):
            cluster.now += 0.1
            cluster.tick("b", "c")
            cluster.stabilize()
            if cluster["c"].role is Role.LEADER:
                cluster.propose("c", b"new")
                cluster.stabilize()
            if (index := cluster["a"].lease_index(cluster.now)) is not None:
                self.assertGreaterEqual(index, cluster.max_committed)
        self.assertIn(Role.LEADER, (cluster["b"].role, cluster["c"].role))

    def test_passes_while_leading(self) -> None:
        """The time without votes passes in every role, also while a restarted server leads."""
        cluster = Cluster("a", "b", "c", **LEASES)
        cluster.stabilize()
        cluster.elect("a")
        cluster.restart("b")
        cluster.tick("a")
        cluster.stabilize()
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        cluster.stabilize()
        self.assertIs(cluster["b"].role, Role.LEADER)
        for _ in range(ELECTION_TICKS):
            cluster.tick()
            cluster.stabilize()
        self.assertIs(cluster["b"].role, Role.LEADER)
        cluster.do("b", RaftNode.resign)
        cluster.network.clear()
        request = RequestVote(
            term=3, sender="c", to="b", last_log_index=99, last_log_term=2, pre_vote=True, to_incarnation="B"
        )
        cluster.do("b", lambda node: node.step(request))
        (answer,) = (one for one in cluster.network if isinstance(one, RequestVoteResponse))
        self.assertTrue(answer.vote_granted)


class ReadTests(SynchronousTestCase):
    """Rounds of read confirmation that the configuration overtakes (thesis 6.4)."""

    def test_last_voter_answers(self) -> None:
        """A read round ends when the leader becomes the only voter; otherwise all later reads would wait for
        it.
        """
        cluster = Cluster("a", "b")
        cluster.stabilize()
        cluster.elect("a")
        cluster.do("a", lambda node: node.propose_configuration(configuration("a")))
        first = cluster.read("a")
        cluster.network = [message for message in cluster.network if not isinstance(message, Heartbeat)]
        cluster.deliver(cluster.network.pop(0))
        cluster.finish_write("b")  # b has stored the joint configuration, but has not heard of the round
        cluster.deliver(cluster.network.pop(0))
        cluster.crash("b")
        cluster.stabilize()
        self.assertEqual((cluster["a"].role, cluster["a"].configuration.voters), (Role.LEADER, {"a"}))
        second = cluster.read("a")
        cluster.stabilize()
        reads = cluster.servers["a"].reads
        self.assertIsNotNone(reads.get(first))
        self.assertEqual(reads.get(second), cluster["a"].commit_index)


class QuorumCheckTests(SynchronousTestCase):
    """A leader that has not heard a majority steps down (thesis 6.2); new voters get the time to be heard."""

    def test_new_voters_count_as_heard(self) -> None:
        """A leader that adds two voters keeps leading at the next check of the quorum, however soon it is. If
        they remain silent, it steps down at the second check.
        """
        for ticks_before in range(ELECTION_TICKS):
            cluster = Cluster("a", members=configuration("a"))
            cluster.stabilize()
            cluster.elect("a")
            cluster.tick("a", count=ticks_before)
            cluster.do("a", lambda node: node.propose_configuration(configuration("a", "b", "c")))
            cluster.tick("a", count=ELECTION_TICKS)
            self.assertIs(cluster["a"].role, Role.LEADER, f"{ticks_before} ticks before")
            cluster.tick("a", count=ELECTION_TICKS)
            self.assertIs(cluster["a"].role, Role.FOLLOWER, f"{ticks_before} ticks before")

    def test_stalled_leader_whose_vote_is_needed(self) -> None:
        """A leader whose disk stalls keeps leading while a configuration change needs its vote, since no other server
        could win.
        """
        cluster = Cluster("a", "b", "c")
        cluster.stabilize()
        cluster.elect("a")
        cluster.propose("a", b"x")
        for tick in range(2 * ELECTION_TICKS):
            if tick == ELECTION_TICKS - 1:
                cluster.do("a", lambda node: node.propose_configuration(configuration("a", "b")))
            cluster.tick()
            cluster.stabilize(disks=["b", "c"])
        self.assertTrue(cluster["a"].disk_stalled)
        self.assertEqual((cluster["a"].role, cluster["a"].current_term), (Role.LEADER, 1))
        read = cluster.read("a")
        cluster.stabilize(disks=["b", "c"])
        self.assertIsNotNone(cluster.servers["a"].reads[read])


class OnlyVoterTests(SynchronousTestCase):
    """A server that is the only voter."""

    def test_full_disk(self) -> None:
        """The only voter campaigns after an election timeout even with a full disk; one of several lets the others
        campaign first.
        """
        for members, role in (
            (configuration("a", learners=["b"]), Role.LEADER),
            (configuration("a", "b"), Role.FOLLOWER),
        ):
            cluster = Cluster("a", members=members)
            cluster.do("a", lambda node: node.note_room(Room.NONE))
            for _ in range(2 * ELECTION_TICKS):
                cluster.tick("a")
                cluster.finish_writes("a")
            self.assertIs(cluster["a"].role, role)
