"""The simulator finds a seed that detects each planted bug."""

from __future__ import annotations

from twisted.trial.runner import TestLoader, TestSuite

from tests.release_tests import PLANTED_BUGS


def test_suite() -> TestSuite:
    return TestLoader().loadByNames(PLANTED_BUGS)
