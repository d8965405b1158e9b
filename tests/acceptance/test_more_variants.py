"""Further cases of faults and operations with real nodes."""

from __future__ import annotations

from twisted.trial.runner import TestLoader, TestSuite

from tests.release_tests import VARIANTS


def test_suite() -> TestSuite:
    return TestLoader().loadByNames(VARIANTS)
