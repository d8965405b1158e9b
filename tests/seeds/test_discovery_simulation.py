"""Simulations of nodes that find each other through a source."""

from twisted.internet.defer import succeed
from twisted.trial.unittest import SynchronousTestCase

from raftkv.membership import voter_choice
from raftkv.membership.discovered_founding import FoundingAgreement
from raftkv.membership.first_readiness import FirstReadiness
from raftkv.membership.member_replacement import MemberReplacement
from raftkv.membership.vote_return import VoteReturn
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.discovery_simulation import run_discovery_seed
from tests.simulator.rollout_simulation import run_rollout_seed
from tests.simulator.simulation import run_seed


class DiscoverySimulationTests(SynchronousTestCase):
    """Some seeds."""

    def test_one_cluster(self) -> None:
        """B96, B94: nodes that see different parts of a source found one cluster, which survives new addresses."""
        for seed in range(4):
            outcome = run_discovery_seed(seed)
            self.assertEqual(outcome.failure, "", f"seed {seed}: {outcome.details}")

    def test_reset_during_handshake(self) -> None:
        """The leader dials a member again whose process has ended while their connection was being opened."""
        self.assertEqual(run_discovery_seed(66).failure, "")

    @marks.planted_bug
    def test_without_promises(self) -> None:
        """The simulator finds two clusters if nodes found one as soon as all report the same set."""
        self.patch(FoundingAgreement, "_collect_promises", lambda agreement, survey: agreement._found())
        assert_caught(self, run_discovery_seed, "two clusters", start=20)

    @marks.planted_bug
    def test_without_replacement(self) -> None:
        """The simulator notices if replaced machines keep their votes."""
        self.patch(MemberReplacement, "_take_vote", lambda replacement: False)
        assert_caught(self, run_discovery_seed, "no progress", start=2)

    @marks.planted_bug
    def test_without_first_wait(self) -> None:
        """The simulator notices if a new node is ready before another one may be stopped."""
        self.patch(FirstReadiness, "reason_not_ready", lambda wait: "")
        assert_caught(self, run_rollout_seed, "ready too early")

    @marks.planted_bug
    def test_without_wait_for_connections(self) -> None:
        """The simulator notices if a restarted node is ready while a name is stale."""
        self.patch(FirstReadiness, "_missing_connections", lambda wait: "")
        for run in (run_rollout_seed, run_discovery_seed):
            assert_caught(self, run, "are not connected")

    @marks.planted_bug
    def test_wait_for_stopped_voter(self) -> None:
        """The simulator notices if a restarted node waits for a voter that is down."""
        self.patch(FirstReadiness, "_ask_leader", lambda wait: succeed(None))
        assert_caught(self, run_rollout_seed, "ready too late")

    def test_rollouts(self) -> None:
        """A cluster survives tools that replace its machines, or give up."""
        for seed in (0, 4, 15, 59):
            outcome = run_rollout_seed(seed)
            self.assertEqual(outcome.failure, "", f"seed {seed}: {outcome.details}")

    @marks.planted_bug
    def test_promotion_without_limit(self) -> None:
        """The simulator notices if a whole set of new machines votes beside the old one: it stays unready."""
        self.patch(voter_choice, "_whole_set", lambda configuration, voters, size: frozenset())
        assert_caught(self, run_rollout_seed, "no progress: a new node is ready", start=4)

    @marks.planted_bug
    def test_votes_not_returned(self) -> None:
        """The simulator notices if new machines stop with their votes."""
        self.patch(VoteReturn, "_may_votes_move", lambda vote_return: False)
        assert_caught(self, run_rollout_seed, "majority lost", start=15)

    def test_replacements_with_clients(self) -> None:
        """Members become former members while clients work and other faults occur, and return."""
        for seed in range(11, 50):
            outcome = run_seed(seed, features=["replacements"])
            self.assertEqual(outcome.details, "")
            if outcome.operations.get("former_members"):
                return
        self.fail("no member was replaced")

    def test_same_story(self) -> None:
        """The same seed gives the same run."""
        self.assertEqual(*(run_discovery_seed(2).digest for _ in range(2)))
