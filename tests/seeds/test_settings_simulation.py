"""Real settings and caches on a simulated cluster, under faults, typos and refusals."""

import math
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.recipes import cache_program, settings_program
from raftkv.client.recipes.settings_program import SettingsProgram
from tests.seeds.seed_search import assert_caught
from tests.simulator.settings_simulation import run_settings_seed


async def _without_history(program, own, latest, *_):
    return latest


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """No worker reads a default or too old a value, each kind of read occurs, and a seed repeats exactly."""
        outcomes = [run_settings_seed(seed) for seed in (0, 1, 0)]
        self.assertEqual([each.details for each in outcomes], [""] * 3)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        self.assertLessEqual({"fallbacks_read", "reads_refused", "starts_from_history", "values_read"}, set(+counts))
        self.assertLessEqual({"second_typos", "corrected_typos", "deleted_typos", "broken_rules"}, set(+counts))
        self.assertIn("comparisons_beside_typos", +counts)

    def test_default_after_a_typo(self) -> None:
        """A new worker that takes the default for an invalid value is caught."""
        self.patch(SettingsProgram, "_completed", lambda program, state: state.current)
        self.patch(SettingsProgram, "_replay", _without_history)
        assert_caught(self, run_settings_seed, "^Violation: wrong setting:", start=10)

    def test_no_replay(self) -> None:
        """A new worker that differs from a running one is caught, although it reads nothing wrong."""
        self.patch(SettingsProgram, "_replay", _without_history)
        assert_caught(self, run_settings_seed, "^Violation: other settings:")

    def test_split_transaction(self) -> None:
        """A worker that takes the rest of a transaction after a second typo is caught."""
        needed = settings_program._needed

        def of_one_revision(keys, pending):
            found = needed(keys, pending)
            oldest = min(pending[key].revision for key in found)
            return frozenset(key for key in found if pending[key].revision == oldest)

        self.patch(settings_program, "_needed", of_one_revision)
        assert_caught(self, run_settings_seed, "^Violation: split transaction:")

    def test_endless_refusals(self) -> None:
        """A copy that serves through refusals is caught."""
        self.patch(cache_program, "_REFUSED_SECONDS", math.inf)
        assert_caught(self, run_settings_seed, "^Violation: refused worker:")
