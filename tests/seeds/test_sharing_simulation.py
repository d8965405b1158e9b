"""Real clients on a simulated cluster: ``share`` under faults, and planted bugs."""

from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.fences.fencing import Scope
from raftkv.client.recipes import share_program
from tests.seeds.seed_search import assert_caught
from tests.simulator.sharing_simulation import run_sharing_seed


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """The promises hold, workers lose partitions, former holders are refused, and a seed repeats exactly."""
        outcomes = [run_sharing_seed(seed) for seed in (35, 10, 35)]
        self.assertEqual([each.details for each in outcomes], [""] * 3)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        self.assertLessEqual({"steps", "steps_refused", "losses", "calm_joins"}, set(+counts))

    def test_no_fence(self) -> None:
        """A worker whose functions fence nothing is caught."""
        self.patch(Scope, "is_fencing", False)
        assert_caught(self, run_sharing_seed, "^Violation: wrong step:")

    def test_holders_are_ignored(self) -> None:
        """A plan that is even, but deals all partitions out again, is caught."""

        def deal(worker, offers, holders):
            names = range(offers[worker].partitions)
            return [str(each) for each in names[list(offers).index(worker) :: len(offers)]]

        self.patch(share_program, "share_of", deal)
        assert_caught(self, run_sharing_seed, "^Violation: needless move:")

    def test_holders_keep_all(self) -> None:
        """A plan that gives a new worker nothing is caught."""
        share_of = share_program.share_of
        self.patch(share_program, "share_of", lambda me, offers, holders: share_of(me, {me: offers[me]}, holders))
        assert_caught(self, run_sharing_seed, "^Violation: uneven shares:")
