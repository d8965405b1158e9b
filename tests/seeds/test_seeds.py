"""Simulates many seeds. They are fixed, so that every failure can be repeated; most draw their features."""

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.seeds.fixed_seeds import add_tests
from tests.simulator.features import FIRST_MIXED_SEED


class SeedTests(SynchronousTestCase):
    """Plain and mixed seeds; ``make test`` runs the first two mixed ones."""


add_tests(SeedTests, range(10))
add_tests(SeedTests, range(FIRST_MIXED_SEED, FIRST_MIXED_SEED + 2))
add_tests(SeedTests, range(FIRST_MIXED_SEED + 2, FIRST_MIXED_SEED + 10))
add_tests(SeedTests, range(FIRST_MIXED_SEED + 10, FIRST_MIXED_SEED + 20))
marks.sweep(SeedTests.test_from_2000000010)
