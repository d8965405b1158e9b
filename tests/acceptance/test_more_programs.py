"""Further cases with browsers, other stores, other libraries and the benchmarks."""

from __future__ import annotations

from twisted.trial.runner import TestLoader, TestSuite

from tests.release_tests import PROGRAMS


def test_suite() -> TestSuite:
    return TestLoader().loadByNames(PROGRAMS)
