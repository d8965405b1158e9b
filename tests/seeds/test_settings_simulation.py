"""Real settings and caches on a simulated cluster, under faults, typos and refusals."""

from __future__ import annotations

import math
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.programs import cache_program
from raftkv.client.programs.settings_program import SettingsProgram
from tests.seeds.seed_search import assert_caught
from tests.simulator.settings_simulation import run_settings_seed


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """No worker reads a default or too old a value, each kind of read occurs, and a seed repeats exactly."""
        outcomes = [run_settings_seed(seed) for seed in (0, 1, 0)]
        self.assertEqual([each.details for each in outcomes], [""] * 3)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        self.assertLessEqual({"fallbacks_read", "reads_refused", "starts_from_history", "values_read"}, set(+counts))

    def test_default_after_a_typo(self) -> None:
        """A new worker that takes the default for an invalid value is caught."""
        self.patch(SettingsProgram, "_completed", lambda program, state: state.current)
        self.patch(SettingsProgram, "_read_earlier", cache_program.CacheProgram._read_earlier)
        assert_caught(self, run_settings_seed, "^Violation: wrong setting:")

    def test_split_transaction(self) -> None:
        """A new worker that undoes only the mistyped key of a transaction is caught."""
        read = SettingsProgram._read_earlier

        async def undo_one(program, records, read_at):
            return {**await read(program, records, read_at), "shop/copy": records["shop/copy"]}

        self.patch(SettingsProgram, "_read_earlier", undo_one)
        assert_caught(self, run_settings_seed, "^Violation: split transaction:")

    def test_endless_refusals(self) -> None:
        """A copy that serves through refusals is caught."""
        self.patch(cache_program, "_REFUSED_SECONDS", math.inf)
        assert_caught(self, run_settings_seed, "^Violation: refused worker:")
