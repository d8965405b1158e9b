"""The simulator finds a seed that detects each planted bug."""

from unittest import TestSuite

from tests import marks
from tests.tiers import marked


def test_suite() -> TestSuite:
    return marked(marks.planted_bug, "tests.seeds")
