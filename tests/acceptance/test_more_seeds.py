"""Simulates the fixed seeds for which ``make long`` has no time."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from raftkv.simulation.features import FIRST_MIXED_SEED
from tests.seeds.fixed_seeds import add_tests


class SeedTests(SynchronousTestCase):
    """The seeds of ``make acceptance``."""


add_tests(SeedTests, range(10, 40))
add_tests(SeedTests, range(FIRST_MIXED_SEED + 20, FIRST_MIXED_SEED + 120))
