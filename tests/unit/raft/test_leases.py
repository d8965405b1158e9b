"""Leader leases (thesis 6.4.1): what a leader may count on, and what its followers promise it."""

import math

from raftkv.raft.messages import (
    Heartbeat,
    HeartbeatResponse,
    ReadIndexRequest,
    ReadIndexResponse,
    RequestVoteResponse,
    TimeoutNow,
)
from raftkv.raft.node import RaftNode
from raftkv.raft.reads import Promise, lease_end
from raftkv.raft.ready import Role
from raftkv.raft.settings import RaftSettings
from tests.unit.raft.cluster import Cluster, configuration
from tests.unit.raft.lease_test_case import LEASES, LeaseTestCase, of_kind


class LeaderTests(LeaseTestCase):
    """The lease of a leader."""

    def test_lease_from_the_moment_of_sending(self) -> None:
        """“The leader would […] assume leases from the start of the round of heartbeats” (thesis 6.4.1, B31), however
        late the responses arrive.
        """
        cluster = self.cluster_of("a", "b", "c")
        self.time(cluster, 110.0)
        cluster.tick("a")
        self.time(cluster, 110.9)
        cluster.stabilize()
        self.assertEqual(cluster["a"].lease_index(110.99), cluster["a"].commit_index)
        self.assertIsNone(cluster["a"].lease_index(111.0))

    def test_a_read_needs_no_round(self) -> None:
        """With a lease, a lease read gets its index at once; a linearizable read still needs a round (B28)."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.do("a", lambda node: node.read_index(71, lease=True))
        self.assertEqual(cluster.servers["a"].reads, {71: cluster["a"].commit_index})
        self.assertEqual(cluster.network, [])
        cluster.do("a", lambda node: node.read_index(72))
        self.assertNotIn(72, cluster.servers["a"].reads)
        self.assertEqual(len(of_kind(cluster.network, Heartbeat)), 2)

    def test_without_a_lease_a_round(self) -> None:
        """After the end of the lease, a lease read needs a round, too (B30)."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        self.time(cluster, 112.0)
        cluster.do("a", lambda node: node.read_index(71, lease=True))
        self.assertEqual(cluster.servers["a"].reads, {})
        cluster.stabilize()
        self.assertEqual(cluster.servers["a"].reads, {71: cluster["a"].commit_index})

    def test_paused_leader(self) -> None:
        """B30: a leader that was suspended for longer than its lease does not use it, although it has not counted a
        tick since.
        """
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.isolate("a")
        self.assertIsNotNone(cluster["a"].lease_index(110.5))
        self.assertIsNone(cluster["a"].lease_index(114.0))
        self.assertIs(cluster["a"].role, Role.LEADER)

    def test_clock_steps_back(self) -> None:
        """B31: a clock that goes back does not renew a lease."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        self.assertIsNone(cluster["a"].lease_index(112.0))
        self.assertIsNone(cluster["a"].lease_index(110.1))

    def test_no_clock(self) -> None:
        """B31: without a clock there are neither leases nor promises."""
        cluster = Cluster("a", "b", "c", **LEASES)
        cluster.elect("a")
        cluster.tick("a")
        self.assertFalse(any(beat.lease for beat in of_kind(cluster.network, Heartbeat)))
        cluster.do("b", lambda node: node.step(Heartbeat(term=1, sender="a", to="b", commit_index=0, lease=True)))
        self.assertEqual(of_kind(cluster.network, HeartbeatResponse)[-1].promised_seconds, 0.0)

    def test_not_before_the_first_commit(self) -> None:
        """B29: a leader uses no lease until it has committed an entry of its term."""
        cluster = self.cluster_of("a", "b", "c")
        self.time(cluster, 110.0)
        for name in ("b", "c"):
            cluster.tick(name, count=20)
        cluster.network.clear()
        cluster.do("b", RaftNode.campaign)
        while cluster["b"].role is not Role.LEADER:
            cluster.finish_writes("b")
            cluster.finish_writes("c")
            cluster.network = [m for m in cluster.network if "a" not in (m.sender, m.to)]
            cluster.deliver(cluster.network.pop(0))
        cluster.network.clear()
        cluster.tick("b")
        for beat in of_kind(cluster.network, Heartbeat):
            cluster.deliver(beat)
        for answer in of_kind(cluster.network, HeartbeatResponse):
            cluster.deliver(answer)
        self.assertGreater(cluster["b"]._leadership.replication.promised_until(), 110.0)  # type: ignore[union-attr]
        self.assertIsNone(cluster["b"].lease_index(110.1))

    def test_majority(self) -> None:
        """A lease needs promises of a majority, including the leader."""
        cluster = self.cluster_of("a", "b", "c", "d", "e")
        cluster.isolate("a", "b")
        self.beat(cluster, "a", 110.0)
        self.assertIsNone(cluster["a"].lease_index(110.1))
        cluster.heal()
        cluster.isolate("d", "e")
        self.beat(cluster, "a", 120.0)
        self.assertIsNotNone(cluster["a"].lease_index(120.1))

    def test_both_majorities(self) -> None:
        """In a joint configuration a lease needs promises of both majorities (section 6)."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        for name in ("d", "e"):
            cluster.add(name, None)
        cluster.isolate("d", "e")
        self.assertIsNotNone(cluster["a"].lease_index(110.1))
        cluster.do("a", lambda node: node.propose_configuration(configuration("a", "d", "e")))
        self.assertIsNone(cluster["a"].lease_index(110.1))
        self.beat(cluster, "a", 110.2)
        self.assertTrue(cluster["a"].configuration.is_joint)
        self.assertIsNone(cluster["a"].lease_index(110.3))
        cluster.heal()
        self.beat(cluster, "a", 110.4)  # the first that d and e hear: they promise nothing before they know the term
        self.beat(cluster, "a", 110.5)
        self.assertEqual(cluster["a"].configuration.voters, {"a", "d", "e"})
        self.assertIsNotNone(cluster["a"].lease_index(110.6))

    def test_alone(self) -> None:
        """The only voter always has a lease."""
        cluster = self.cluster_of("a")
        self.assertEqual(cluster["a"].lease_index(1e9), cluster["a"].commit_index)

    def test_not_a_voter(self) -> None:
        """A leader that its configuration removes has no lease: the next leader may not have to wait for promises."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.do("a", lambda node: node.propose_configuration(configuration("b", "c")))
        seen = False
        while cluster["a"].role is Role.LEADER:
            if not cluster["a"].configuration.is_voter("a"):
                seen = True
                self.assertIsNone(cluster["a"].lease_index(110.1))
            if cluster.network:
                cluster.deliver(cluster.network.pop(0))
            else:
                cluster.finish_write(next(name for name in cluster.running if cluster.servers[name].writes))
        self.assertTrue(seen)

    def test_drift(self) -> None:
        """A lease is shorter than the promise by the drift of both clocks."""
        answer = HeartbeatResponse(term=1, sender="b", to="a", sent_at=100.0, promised_seconds=1.0)
        for bound in (0.0, 0.05, 0.2):
            lease_true_seconds = (lease_end(answer, drift_bound=bound) - 100.0) / (1 - bound)
            promise_true_seconds = 1.0 / (1 + bound)
            self.assertAlmostEqual(lease_true_seconds, promise_true_seconds)

    def test_answer_from_the_future(self) -> None:
        """A response with a time in the future is not counted."""
        cluster = self.cluster_of("a", "b", "c")
        for peer in ("b", "c"):
            answer = HeartbeatResponse(term=1, sender=peer, to="a", sent_at=1e6, promised_seconds=1.0)
            cluster.do("a", lambda node, answer=answer: node.step(answer))
        self.assertIsNone(cluster["a"].lease_index(5e5))

    def test_of_a_follower(self) -> None:
        """Lease reads of a follower use the leader's lease without a round; linearizable reads do not."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.do("b", lambda node: node.read_index(71, lease=True))
        (asked,) = of_kind(cluster.network, ReadIndexRequest)
        self.assertTrue(asked.lease)
        cluster.deliver(cluster.network.pop(0))
        self.assertEqual([type(message) for message in cluster.network], [ReadIndexResponse])
        cluster.stabilize()
        self.assertEqual(cluster.servers["b"].reads, {71: cluster["a"].commit_index})

        def both(node: RaftNode) -> None:
            node.read_index(72, lease=True)
            node.read_index(73)

        cluster.do("b", both)
        (asked,) = of_kind(cluster.network, ReadIndexRequest)
        self.assertFalse(asked.lease)
        cluster.stabilize()
        cluster.do("b", lambda node: node.read_index(74, lease=True))
        (asked,) = of_kind(cluster.network, ReadIndexRequest)
        self.assertTrue(asked.lease)

    def test_switched_off(self) -> None:
        """If leases are disabled, heartbeats request no promises."""
        cluster = self.cluster_of("a", "b", "c", lease_reads=False)
        self.time(cluster, 110.0)
        cluster.tick("a")
        self.assertFalse(any(beat.lease for beat in of_kind(cluster.network, Heartbeat)))
        cluster.stabilize()
        self.assertIsNone(cluster["a"].lease_index(110.1))


class TransferTests(LeaseTestCase):
    """Leadership transfer, which breaks promises (thesis 3.10 and 6.4.1; B10)."""

    def test_given_up_when_a_transfer_begins(self) -> None:
        """B10: the lease is not used after a transfer of leadership has begun."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.isolate("b")
        cluster.propose("a", b"which b has not")
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        self.assertEqual(of_kind(cluster.network, TimeoutNow), [])
        self.assertIsNone(cluster["a"].lease_index(110.1))

    def test_back_after_a_transfer_that_asked_nobody(self) -> None:
        """B10: if a transfer is cancelled before the successor was asked to campaign, the lease is valid again."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.isolate("b")
        cluster.propose("a", b"which b has not")
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        for number in range(10):
            self.beat(cluster, "a", 110.0 + number / 10)
        self.assertIsNone(cluster["a"].transferring_to)
        self.beat(cluster, "a", 112.0)
        self.assertIsNotNone(cluster["a"].lease_index(112.1))

    def test_never_again_once_another_was_asked(self) -> None:
        """B10: after sending TimeoutNow, a leader uses no lease and requests no promises in this term, since that
        message may arrive late.
        """
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        (late,) = of_kind(cluster.network, TimeoutNow)
        cluster.network.clear()
        for number in range(15):
            self.beat(cluster, "a", 111.0 + number / 10)
        self.assertIsNone(cluster["a"].transferring_to)
        self.assertIsNone(cluster["a"].lease_index(112.5))
        cluster.do("b", lambda node: node.step(late))
        self.assertIs(cluster["b"].role, Role.CANDIDATE)

    def test_successor_is_elected_at_once(self) -> None:
        """Promises do not delay a successor that the leader has chosen."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        cluster.stabilize()
        self.assertEqual((cluster["b"].role, cluster["b"].current_term), (Role.LEADER, 2))

    def test_successor_just_restarted(self) -> None:
        """The same applies if the successor or its voters have just restarted."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        for name in ("b", "c"):
            cluster.restart(name)
            self.time(cluster, 110.1, name)
        cluster.tick("a")
        cluster.stabilize()
        cluster.do("b", RaftNode.campaign)
        self.assertIs(cluster["b"].role, Role.FOLLOWER)
        cluster.do("a", lambda node: node.transfer_leadership("b"))
        cluster.network = [message for message in cluster.network if isinstance(message, TimeoutNow)]
        cluster.crash("a")
        cluster.stabilize()
        self.assertEqual((cluster["b"].role, cluster["b"].current_term), (Role.LEADER, 2))

    def test_successor_of_another_term(self) -> None:
        """Only the leader with the promise can release from it, so only its successor gets votes."""
        promise = Promise()
        promise.give(term=4, until=9.0)
        self.assertEqual([promise.yields_to_successor(term) for term in (4, 5, 6)], [False, True, False])
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        self.assertFalse(self.granted(cluster, "b", 7, leadership_transfer=True))
        self.assertTrue(self.granted(cluster, "b", 2, leadership_transfer=True))


class FollowerTests(LeaseTestCase):
    """The promises of followers."""

    def test_no_vote_while_bound(self) -> None:
        """“If a server […] responded to a heartbeat, it would not vote for another within an election timeout” (thesis
        6.4.1); afterwards it votes.
        """
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.tick("b", count=10)  # more ticks than time has passed: late ones come in a bunch
        self.time(cluster, 110.99)
        self.assertFalse(self.granted(cluster, "b", 9))
        self.assertFalse(self.granted(cluster, "b", 9, pre_vote=True))
        self.time(cluster, 111.0)
        self.assertTrue(self.granted(cluster, "b", 9))

    def test_promise_outlives_the_leader_and_its_term(self) -> None:
        """A follower keeps its promise even if it has seen a later term and knows no leader."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        refusal = RequestVoteResponse(term=5, sender="c", to="b", vote_granted=False)
        cluster.do("b", lambda node: node.step(refusal))
        self.assertEqual((cluster["b"].current_term, cluster["b"].leader), (5, None))
        self.assertFalse(self.granted(cluster, "b", 5))
        self.assertFalse(self.granted(cluster, "b", 6))
        self.assertIsNotNone(cluster["a"].lease_index(110.5))

    def test_does_not_campaign(self) -> None:
        """A follower does not campaign until its promise has ended."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.tick("b", count=30)
        self.assertIs(cluster["b"].role, Role.FOLLOWER)
        self.time(cluster, 111.0)
        cluster.tick("b")
        self.assertIs(cluster["b"].role, Role.PRE_CANDIDATE)

    def test_another_leaders_word_does_not_free(self) -> None:
        """A follower with a promise to one leader does not campaign at the request of the next one (thesis 3.10)."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.do("b", lambda node: node.step(Heartbeat(term=5, sender="c", to="b", commit_index=0)))
        cluster.finish_writes("b")
        order = TimeoutNow(term=5, sender="c", to="b")
        cluster.do("b", lambda node: node.step(order))
        self.assertIs(cluster["b"].role, Role.FOLLOWER)
        self.time(cluster, 111.5)
        cluster.do("b", lambda node: node.step(order))
        self.assertIs(cluster["b"].role, Role.CANDIDATE)

    def test_no_promise_without_a_term_on_disk(self) -> None:
        """A follower gives no promise until its term is on disk, since it would not know of it after a restart."""
        cluster = Cluster("a", "b", "c", **LEASES)
        self.time(cluster, 100.0)
        beat = Heartbeat(term=3, sender="a", to="b", commit_index=0, lease=True, sent_at=99.0)
        cluster.do("b", lambda node: node.step(beat))
        self.assertEqual(of_kind(cluster.network, HeartbeatResponse)[-1].promised_seconds, 0.0)
        cluster.do("b", lambda node: node.step(beat))  # while the term is on its way to the disk
        self.assertEqual(of_kind(cluster.network, HeartbeatResponse)[-1].promised_seconds, 0.0)
        cluster.finish_writes("b")
        cluster.do("b", lambda node: node.step(beat))
        answer = of_kind(cluster.network, HeartbeatResponse)[-1]
        self.assertEqual((answer.promised_seconds, answer.sent_at), (1.0, 99.0))

    def test_restart_keeps_the_promise(self) -> None:
        """B31: a restarted follower waits as long as a promise may last."""
        cluster = self.cluster_of("a", "b", "c")
        self.beat(cluster, "a", 110.0)
        cluster.restart("b")
        self.time(cluster, 110.1)
        cluster.tick("b", count=9)
        self.assertFalse(self.granted(cluster, "b", 2, pre_vote=True))
        self.assertFalse(self.granted(cluster, "b", 9))
        cluster.tick("b")
        self.assertTrue(self.granted(cluster, "b", 9))

    def test_heartbeat_that_counts_on_nothing(self) -> None:
        """A heartbeat that requests no promise gets none."""
        cluster = self.cluster_of("a", "b", "c")
        cluster.network.clear()
        cluster.do("b", lambda node: node.step(Heartbeat(term=1, sender="a", to="b", commit_index=0, sent_at=3.0)))
        self.assertEqual(of_kind(cluster.network, HeartbeatResponse)[0].promised_seconds, 0.0)

    def test_settings(self) -> None:
        """Invalid combinations of promise, time without votes and drift are refused."""
        for wrong in ({"promise_seconds": 1.0}, {"clock_drift_bound": 1.0}, {"promise_seconds": -math.inf}):
            self.assertRaises(ValueError, RaftSettings, **wrong)
