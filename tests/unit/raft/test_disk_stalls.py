"""A disk that stalls: when a server notices, and what it no longer does then."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.disk_condition import StallDetector
from raftkv.raft.messages import Heartbeat, RequestVoteResponse, TimeoutNow
from raftkv.raft.ready import Role
from tests.unit.raft.cluster import Cluster, configuration, make_node
from tests.unit.raft.single_core import append_entries, leader, persisted, request_vote, stored, taken

ELECTION_TICKS = 10


class StallDetectorTests(SynchronousTestCase):
    """When a stall begins, and when it is over."""

    def setUp(self) -> None:
        self.watch = StallDetector(patience_ticks=ELECTION_TICKS)

    def ticks(self, count: int, *, write_id: int, done: int, last_index: int = 0) -> list[bool]:
        """Count ticks with the same writes under way; return what each said."""
        return [self.watch.tick(write_id=write_id, done_write_id=done, last_index=last_index) for _ in range(count)]

    def test_begins_after_an_election_timeout(self) -> None:
        """A stall begins when a write takes a whole election timeout, and is reported once."""
        self.ticks(3, write_id=1, done=1)
        self.assertNotIn(True, self.ticks(ELECTION_TICKS, write_id=2, done=1))
        self.assertFalse(self.watch.stalled)
        self.assertEqual(self.ticks(3, write_id=2, done=1), [True, False, False])
        self.assertTrue(self.watch.stalled)

    def test_busy_is_not_stalled(self) -> None:
        """A disk that is always busy, but completes each write in time, does not stall."""
        for number in range(100):
            self.ticks(1, write_id=number + ELECTION_TICKS - 1, done=number)
            self.assertFalse(self.watch.stalled)

    def test_ends_after_calm(self) -> None:
        """A stall ends after an election timeout in which no write took longer than half of one."""
        self.ticks(ELECTION_TICKS + 1, write_id=1, done=0)
        self.ticks(ELECTION_TICKS - 1, write_id=1, done=1)
        self.assertTrue(self.watch.stalled)
        self.assertEqual(self.ticks(2, write_id=1, done=1), [True, False])
        self.assertFalse(self.watch.stalled)

    def test_does_not_flap(self) -> None:
        """With writes of more than half an election timeout, a disk remains stalled."""
        self.ticks(ELECTION_TICKS + 1, write_id=1, done=0)
        for number in range(2, 50):
            self.assertNotIn(True, self.ticks(6, write_id=number, done=number - 1))
        self.assertTrue(self.watch.stalled)

    def test_outpaced(self) -> None:
        """The other servers do without a stalled disk if they commit soon, but not if they are as slow."""
        self.ticks(1, write_id=1, done=0, last_index=1)
        self.assertFalse(self.watch.is_outpaced(1), "it does not stall")
        self.ticks(5, write_id=2, done=0, last_index=7)
        self.ticks(5, write_id=3, done=0, last_index=9)
        self.assertTrue(self.watch.stalled)
        self.assertTrue(self.watch.is_outpaced(7))
        self.assertFalse(self.watch.is_outpaced(6))


class StalledLeaderTests(SynchronousTestCase):
    """A leader whose disk stalls."""

    def setUp(self) -> None:
        self.cluster = Cluster("a", "b", "c")
        self.cluster.elect("a")

    def live(self, ticks: int, *, working: str) -> None:
        """Let time pass; only some disks work."""
        for _ in range(ticks):
            self.cluster.tick()
            self.cluster.stabilize(disks=list(working))

    def test_gives_way(self) -> None:
        """Leadership is transferred without losing a write, and no other server campaigns."""
        self.cluster.propose("a", b"x")
        self.live(ELECTION_TICKS, working="bc")
        self.assertEqual((self.cluster["a"].role, self.cluster["a"].commit_index), (Role.LEADER, 2))
        self.live(2, working="bc")
        self.assertTrue(self.cluster["a"].disk_stalled)
        self.assertEqual((self.cluster["a"].role, self.cluster["b"].role), (Role.FOLLOWER, Role.LEADER))
        self.assertEqual(self.cluster["b"].current_term, 2)
        self.cluster.propose("b", b"y")
        self.live(2, working="bc")
        self.assertEqual([self.cluster[name].commit_index for name in "abc"], [4, 4, 4])

    def test_stays_down(self) -> None:
        """A server does not campaign while its disk stalls, and can lead again afterwards."""
        self.cluster.propose("a", b"x")
        self.live(ELECTION_TICKS + 2, working="bc")
        self.cluster.crash("b")
        term = self.cluster["a"].current_term
        for _ in range(5 * ELECTION_TICKS):
            self.cluster.tick()
            self.cluster.stabilize(disks=["c"])
            self.assertIs(self.cluster["a"].role, Role.FOLLOWER)
        self.assertEqual(self.cluster["c"].current_term, term, "pre-votes were granted that no vote could follow")
        self.live(5 * ELECTION_TICKS, working="ac")
        self.assertFalse(self.cluster["a"].disk_stalled)
        self.assertIn(Role.LEADER, (self.cluster["a"].role, self.cluster["c"].role))

    def test_works_again(self) -> None:
        """A server whose disk works again remains a follower."""
        self.cluster.propose("a", b"x")
        self.live(ELECTION_TICKS + 2, working="bc")
        self.live(4 * ELECTION_TICKS, working="abc")
        self.assertFalse(self.cluster["a"].disk_stalled)
        self.assertEqual((self.cluster["b"].role, self.cluster["b"].current_term), (Role.LEADER, 2))
        self.assertEqual(self.cluster["a"].stable_index, self.cluster["b"].last_index)

    def test_nobody_could_do_better(self) -> None:
        """A leader keeps leading if another disk stalls, too, since no other leader could commit."""
        self.cluster.propose("a", b"x")
        self.live(3 * ELECTION_TICKS, working="c")
        self.assertTrue(self.cluster["a"].disk_stalled)
        self.assertEqual((self.cluster["a"].role, self.cluster["a"].current_term), (Role.LEADER, 1))
        self.live(4 * ELECTION_TICKS, working="bc")
        self.assertIn(Role.LEADER, (self.cluster["b"].role, self.cluster["c"].role))

    def test_alone(self) -> None:
        """A leader without other voters keeps leading, and reports the stall."""
        cluster = Cluster("a")
        cluster.elect("a")
        cluster.propose("a", b"x")
        for _ in range(3 * ELECTION_TICKS):
            cluster.tick()
        self.assertEqual((cluster["a"].role, cluster["a"].disk_stalled), (Role.LEADER, True))
        cluster.stabilize()
        self.assertEqual(cluster["a"].commit_index, 2)

    def test_slow_is_not_stalled(self) -> None:
        """Writes that take slightly less than an election timeout do not end the leadership."""
        for number in range(20):
            self.cluster.propose("a", b"%d" % number)
            self.live(ELECTION_TICKS - 1, working="bc")
            self.cluster.stabilize()
        self.assertEqual((self.cluster["a"].role, self.cluster["a"].current_term), (Role.LEADER, 1))

    def test_transfer_fails(self) -> None:
        """If the transfer fails, the leader steps down after an election timeout, and another server is elected."""
        node = leader(make_node())
        persisted(node)
        stored(node, 1)
        persisted(node)
        node.propose(b"x")
        taken(node)
        stored(node, 2, sender="b")
        stored(node, 2, sender="c")
        asked: list[str] = []
        ticks = 0
        while node.role is Role.LEADER and ticks < 3 * ELECTION_TICKS:
            node.tick()
            ticks += 1
            messages = [message for _ in range(3) for message in taken(node).messages]
            asked += [message.to for message in messages if isinstance(message, TimeoutNow)]
            if node.role is Role.LEADER:
                self.assertIn(Heartbeat, [type(message) for message in messages])
            stored(node, 2)
        self.assertEqual((asked, node.role), (["b"], Role.FOLLOWER))
        self.assertEqual(ticks, 2 * ELECTION_TICKS + 1)

    def test_prefers_the_living(self) -> None:
        """An active successor is preferred to a silent one with the same log."""
        node = leader(make_node())
        persisted(node)
        stored(node, 1, sender="b")
        persisted(node)
        stored(node, 1, sender="c")
        for _ in range(ELECTION_TICKS):
            node.tick()
            stored(node, 1, sender="c")
            persisted(node)
        node.transfer_leadership(None)
        self.assertEqual(node.transferring_to, "c")


class StalledVoterTests(SynchronousTestCase):
    """A server that does not lead, whose disk stalls."""

    def test_vote_waits_for_the_disk(self) -> None:
        """A vote is sent only after it is on disk; pre-votes are refused meanwhile (B1)."""
        node = make_node()
        node.step(append_entries(1))
        persisted(node)
        node.step(request_vote(2, sender="c", leadership_transfer=True))
        write = taken(node).write
        assert write is not None
        for _ in range(ELECTION_TICKS + 1):
            node.tick()
        node.step(request_vote(3, sender="b", pre_vote=True))
        answers = [message for message in taken(node).messages if isinstance(message, RequestVoteResponse)]
        self.assertEqual([(answer.to, answer.vote_granted) for answer in answers], [("b", False)])
        node.advance(write.write_id)
        answers = [message for message in taken(node).messages if isinstance(message, RequestVoteResponse)]
        self.assertEqual([(answer.to, answer.vote_granted) for answer in answers], [("c", True)])

    def test_candidate_alone(self) -> None:
        """A single server whose disk stalls during the election is elected when the disk works again."""
        node = make_node(members=configuration("a"))
        node.campaign()
        writes = []
        for _ in range(5 * ELECTION_TICKS):
            node.tick()
            ready = taken(node)
            writes += [ready.write] if ready.write is not None else []
        self.assertEqual([write.write_id for write in writes], [1])
        node.advance(1)
        for _ in range(2 * ELECTION_TICKS):
            node.tick()
            persisted(node)
        self.assertIs(node.role, Role.LEADER)


class DyingLeaderTests(SynchronousTestCase):
    """A leader whose disk has failed."""

    def setUp(self) -> None:
        self.cluster = Cluster("a", "b", "c", election_ticks=ELECTION_TICKS)
        self.cluster.elect("a")

    def test_last_words(self) -> None:
        """A leader whose process ends asks the best successor to campaign, and steps down (B50)."""
        self.cluster.propose("a", b"x")
        self.cluster.stabilize()
        (message,) = self.cluster["a"].resign()
        self.assertEqual(message, TimeoutNow(term=1, sender="a", to="b"))
        self.assertIs(self.cluster["a"].role, Role.FOLLOWER)
        self.assertEqual(self.cluster["a"].resign(), ())
        self.cluster.crash("a")
        self.cluster.deliver(message)
        self.cluster.stabilize()
        self.assertEqual((self.cluster["b"].role, self.cluster["b"].current_term), (Role.LEADER, 2))
        self.assertEqual(self.cluster["c"].resign(), ())
