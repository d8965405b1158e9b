"""The real client against a simulated cluster with faults; :mod:`tests.seeds.client_calls` has the checks."""

from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.seeds.client_calls import KINDS, run_seed

TIER = marks.long


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """Calls end in time, find the leader and write at most once, and ``close()`` leaves nothing."""
        outcomes: Counter[tuple[str, str]] = Counter()
        for seed in range(17):
            run = run_seed(seed)
            self.assertEqual(run.violations, [], f"for the trace, run: python -m tests.seeds.client_calls {seed}")
            outcomes += run.outcomes
        self.assertEqual({kind for kind, outcome in outcomes if outcome == "ok"}, {*KINDS, "release", "event"})
        expected = {"cancelled", "not_applied", "unknown", "learned", "after its write"}
        self.assertLessEqual(expected, {outcome for _, outcome in outcomes})

    def test_repeatable(self) -> None:
        """A seed gives the same trace each time."""
        self.assertEqual(run_seed(1).lines, run_seed(1).lines)
