"""Further cases with the data and the nodes of earlier releases."""

from unittest import TestSuite

from tests import marks
from tests.tiers import marked


def test_suite() -> TestSuite:
    return marked(marks.more_releases, "tests.functional")
