"""Further cases with browsers, other stores, other libraries and the benchmarks."""

from unittest import TestSuite

from tests import marks
from tests.tiers import marked


def test_suite() -> TestSuite:
    return marked(marks.more_programs, "tests.functional")
