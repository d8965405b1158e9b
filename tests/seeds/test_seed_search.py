"""The search for a seed that detects a planted bug."""

from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from tests.seeds.seed_search import assert_caught


class SearchTests(SynchronousTestCase):
    def search(self, failures: dict[int, str]) -> list[int]:
        """Search from seed 5 for a wrong read, and return the seeds that ran."""
        seeds = []

        def run(seed: int) -> SimpleNamespace:
            seeds.append(seed)
            return SimpleNamespace(failure=failures.get(seed, ""))

        assert_caught(self, run, "wrong read", start=5)
        return seeds

    def test_searches_on(self) -> None:
        """Neither a seed that passes nor a failure of another kind ends the search."""
        self.assertEqual(self.search({6: "Violation: liveness", 7: "Violation: wrong read"}), [5, 6, 7])

    def test_never_caught(self) -> None:
        """If no seed breaks the rule, the test fails and shows the other failures."""
        error = self.assertRaises(self.failureException, self.search, {6: "Violation: liveness"})
        self.assertIn("6: 'Violation: liveness'", str(error))
