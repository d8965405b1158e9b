"""Simulations with nodes that restart at other addresses."""

from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.seeds.fixed_seeds import use_random_failovers
from tests.simulator.simulation import run_seed


class AddressChangeTests(SynchronousTestCase):
    """Some seeds."""

    def test_nothing_fails(self) -> None:
        """A cluster recovers, with a correct history, whichever nodes change their addresses and have
        outdated files."""
        counts: Counter[str] = Counter()
        # In 45, a member gets a snapshot whose configuration is older than the address at which it was found.
        for seed in (*range(5), 45):
            outcome = run_seed(seed, features=["moves"])
            self.assertEqual(outcome.failure, "", outcome.details)
            counts.update(outcome.faults)
        for what in ("move_all", "exchange", "outdated files"):
            self.assertGreater(counts[what], 1, counts)

    def test_no_founder_left(self) -> None:
        """A new learner that knows no member's address restarts with one in ``raft.join``, and catches up."""
        use_random_failovers(self)
        outcome = run_seed(2193400021)
        self.assertEqual(outcome.failure, "", outcome.details)

    @marks.sweep
    def test_same_story(self) -> None:
        """The same seed gives the same run."""
        self.assertEqual(*(run_seed(3, features=["moves"]).digest for _ in range(2)))
