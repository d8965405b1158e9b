"""Further cases of faults and operations with real nodes."""

from unittest import TestSuite

from tests import marks
from tests.tiers import marked


def test_suite() -> TestSuite:
    return marked(marks.more_variants, "tests.functional")
