"""Simulates many seeds. They are fixed, so that every failure can be repeated; most draw their features."""

from __future__ import annotations

from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from raftkv.simulation.features import FIRST_MIXED_SEED
from raftkv.simulation.simulation import run_seed

SEEDS_EACH = 10


class SeedTests(SynchronousTestCase):
    """The seeds of ``make test``; in many methods, so that trial can run them in parallel."""


class MoreSeedTests(SynchronousTestCase):
    """The seeds of ``make long``."""


def _make_test(seeds: range) -> Callable[[SynchronousTestCase], None]:
    def test(self: SynchronousTestCase) -> None:
        failures = [
            f"{failure} (python -m raftkv.testing --start {seed} --seeds 1)"
            for seed in seeds
            if (failure := run_seed(seed).failure)
        ]
        self.assertEqual([], failures)

    test.__doc__ = f"Seeds {seeds[0]} to {seeds[-1]} break no rule."
    return test


def add_tests(case: type[SynchronousTestCase], seeds: range) -> None:
    """Give a class a test for every ten of these seeds."""
    for first in seeds[::SEEDS_EACH]:
        setattr(case, f"test_from_{first:04}", _make_test(range(first, first + SEEDS_EACH)))


add_tests(SeedTests, range(20))
add_tests(SeedTests, range(FIRST_MIXED_SEED, FIRST_MIXED_SEED + 20))
add_tests(MoreSeedTests, range(FIRST_MIXED_SEED + 20, FIRST_MIXED_SEED + 40))
