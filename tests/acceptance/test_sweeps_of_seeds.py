"""Simulations of every case of a kind, and repeated runs of a seed."""

from unittest import TestSuite

from tests import marks
from tests.tiers import marked


def test_suite() -> TestSuite:
    return marked(marks.sweep, "tests.seeds", "tests.unit")
