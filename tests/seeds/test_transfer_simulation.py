"""Real clients on a simulated cluster: ``update_many`` and default fences under faults, and planted bugs."""

from collections import Counter
from dataclasses import replace

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.api.calls import Calls
from raftkv.client.fences.fencing import Scope
from tests.seeds.seed_search import assert_caught
from tests.simulator.transfer_simulation import run_transfer_seed


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """No write is lost, transfers conflict, former holders are refused, and a seed repeats exactly."""
        outcomes = [run_transfer_seed(seed) for seed in (0, 1, 0)]
        self.assertEqual([each.details for each in outcomes], [""] * 3)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        self.assertLessEqual({"transfers", "writes_locked", "writes_led", "writes_refused"}, set(+counts))
        self.assertIn("accounts_deleted", +counts)
        self.assertLessEqual({"leftovers_written", "leftovers_refused"}, set(+counts))
        self.assertGreater(counts["transfer_attempts"], counts["transfers"] + counts["transfers_unknown"])

    def test_no_fence(self) -> None:
        """A client whose blocks and jobs fence nothing is caught."""
        self.patch(Scope, "is_fencing", False)
        assert_caught(self, run_transfer_seed, "^Violation: unfenced (write|leftover):")

    def test_fence_ends_after_a_loss(self) -> None:
        """A client whose job loses its fence with a refused release is caught."""
        released = Scope.released
        self.patch(
            Scope,
            "released",
            lambda scope, was_held: scope.end() if scope._is_job else released(scope, was_held=was_held),
        )
        assert_caught(self, run_transfer_seed, "^Violation: unfenced leftover:")

    def test_no_comparison(self) -> None:
        """An update that does not compare its keys is caught."""
        transact = Calls._transact
        self.patch(Calls, "_transact", lambda calls, whole, *rest: transact(calls, replace(whole, compare=()), *rest))
        assert_caught(self, run_transfer_seed, "^Violation: transfer (sum|count):")
