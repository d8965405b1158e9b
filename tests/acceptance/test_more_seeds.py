"""Simulates the fixed seeds for which ``make long`` has no time."""

from twisted.trial.unittest import SynchronousTestCase

from tests.seeds.fixed_seeds import add_tests


class SeedTests(SynchronousTestCase):
    """Seeds without features. A release runs hundreds of new mixed ones with ``make simulate``."""


add_tests(SeedTests, range(10, 40))
