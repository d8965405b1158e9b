"""Further cases with the data and the nodes of earlier releases."""

from __future__ import annotations

from twisted.trial.runner import TestLoader, TestSuite

from tests.release_tests import RELEASES


def test_suite() -> TestSuite:
    return TestLoader().loadByNames(RELEASES)
