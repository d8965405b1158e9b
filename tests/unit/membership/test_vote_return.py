"""Each condition under which the stopping node ``a`` asks its leader ``b``, and what it makes of the answer."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import LogLevel, capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import ProposalDropped
from raftkv.membership.vote_return import VoteReturn
from raftkv.raft.configuration import Configuration
from raftkv.raft.ready import Role
from tests.unit.membership.lettered_members import configuration

SURPLUS = configuration("abcd")
DEMOTED = configuration("bcd", promoting="a")


class VoteReturnTests(SynchronousTestCase):
    """A tick takes a second, and an election timeout three."""

    def setUp(self) -> None:
        self.events = self.enterContext(capturedLogs())

    def stop(self, members: Configuration, *, peers: str = "bcd", size: int = 3, leader: str | None = "b") -> Deferred:
        self.clock, self.questions, self.spared, self.peers = Clock(), [], set(), set(peers)
        self.clock.advance(1000)
        role = Role.LEADER if leader == "a" else Role.FOLLOWER
        self.node = SimpleNamespace(node_id="a", configuration=members, leader=leader, role=role)
        vote_return = VoteReturn(
            SimpleNamespace(stated_voters=size, tick_interval_seconds=1, election_timeout_seconds=3),
            node=self.node,
            promoter=SimpleNamespace(may_stop=self.spared.__contains__),
            directory=SimpleNamespace(addresses=lambda name: SimpleNamespace(rpc_addr=name or "")),
            transport=SimpleNamespace(connected_peers=lambda: self.peers),
            forwarder=self,
            clock=self.clock,
        )
        return Deferred.fromCoroutine(vote_return.wait())

    def call(self, *question: object) -> Deferred:
        self.assertEqual(question, (self.node.leader, "may_stop", {"id": "a"}))
        self.questions.append(Deferred())
        return self.questions[-1]

    def lines(self) -> list[str]:
        return [formatEvent(event) for event in self.events if event["log_level"] is not LogLevel.debug]

    def test_surplus(self) -> None:
        """A voter asks if more nodes vote than it states, unless it is alone or states nothing."""
        self.assertNoResult(self.stop(SURPLUS))
        self.successResultOf(self.stop(SURPLUS, size=4))
        self.successResultOf(self.stop(SURPLUS, size=0))
        self.successResultOf(self.stop(SURPLUS, peers=""))
        self.assertEqual(self.lines(), [])

    def test_possible_substitute(self) -> None:
        """Without a surplus, a voter asks only if it is connected to a learner that could take its vote."""
        self.assertNoResult(self.stop(configuration("abc", standbys="d")))
        self.assertNoResult(self.stop(configuration("abc", promoting="d")))
        self.successResultOf(self.stop(configuration("abc", standbys="d"), peers="bc"))
        self.successResultOf(self.stop(configuration("abc", learners="d")))

    def test_learner(self) -> None:
        """A future voter waits even without its leader. A permanent learner never does, and has no vote to log."""
        self.assertNoResult(self.stop(DEMOTED, peers="c"))
        self.successResultOf(self.stop(configuration("bcde", learners="a")))
        self.assertEqual(self.lines(), [])

    def test_standby(self) -> None:
        """A standby asks only a connected leader, unless it is still an outgoing voter."""
        replaced = configuration("bcd", standbys="a")
        self.assertNoResult(self.stop(replaced))
        self.successResultOf(self.stop(replaced, peers="cd"))
        self.assertNoResult(self.stop(SURPLUS.enter_joint(replaced), peers="cd"))

    def test_asked_again(self) -> None:
        """A refusal, an unknown answer, an error and silence each lead to another question, until the leader agrees."""
        stopped = self.stop(SURPLUS)
        for answer in (False, {"unknown": 1}):
            self.questions.pop().callback(answer)
            self.clock.advance(1)
        self.questions.pop().errback(ProposalDropped("busy"))
        self.clock.pump([1] * 5)
        _, last = self.questions
        self.assertNoResult(stopped)
        last.callback(True)
        self.successResultOf(stopped)
        self.assertEqual((self.lines(), self.clock.getDelayedCalls()), ([], []))

    def test_leader(self) -> None:
        """A leader asks its own promoter."""
        stopped = self.stop(SURPLUS, leader="a")
        self.assertNoResult(stopped)
        self.spared.add("a")
        self.clock.advance(1)
        self.successResultOf(stopped)
        self.assertEqual(self.questions, [])

    def test_no_leader(self) -> None:
        """Without a leader the node stops after 20 seconds, and does not take an unconfirmed demotion for done."""
        stopped = self.stop(SURPLUS, leader=None)
        self.node.configuration = DEMOTED
        self.clock.pump([1] * 19)
        self.assertNoResult(stopped)
        self.clock.advance(1)
        self.successResultOf(stopped)
        (line,) = self.lines()
        self.assertIn("start this node again", line)

    def test_last_to_stop(self) -> None:
        """The wait ends when all peers have stopped."""
        stopped = self.stop(SURPLUS, leader=None)
        self.peers.clear()
        self.clock.advance(1)
        self.successResultOf(stopped)

    def test_given_up(self) -> None:
        """The node logs the loss of its vote, also if it has received only the first half of the change."""
        joint = SURPLUS.enter_joint(DEMOTED)
        for before, after in ((SURPLUS, DEMOTED), (SURPLUS, joint), (joint, DEMOTED)):
            stopped = self.stop(before)
            self.node.configuration = after
            self.questions.pop().callback(True)
            self.successResultOf(stopped)
        line = "a has given up its vote before its stop; the cluster needs a majority of b, c, d"
        self.assertEqual(self.lines(), [line] * 3)
