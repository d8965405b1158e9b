"""Copies of a real client on a simulated cluster with faults, and planted bugs."""

import math
from collections import Counter

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client.routing import session
from tests.seeds.seed_search import assert_caught
from tests.simulator.image_simulation import run_image_seed


class SeedTests(SynchronousTestCase):
    """Whole runs."""

    def test_seeds(self) -> None:
        """Each write is applied once, copies leave their ID, and a seed repeats exactly."""
        outcomes = [run_image_seed(seed) for seed in (0, 1, 2, 0)]
        self.assertEqual([each.details for each in outcomes], [""] * 4)
        self.assertEqual(outcomes[0].digest, outcomes[-1].digest)
        counts = sum((Counter(each.operations) for each in outcomes), Counter())
        self.assertLessEqual({"copies", "ids_left", "increments"}, set(+counts))

    def test_no_skip(self) -> None:
        """Copies that continue with the next number are caught."""
        self.patch(session, "_IDLE_SECONDS", math.inf)
        assert_caught(self, run_image_seed, "^Violation: shared write:")
