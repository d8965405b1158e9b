"""Simulations of every case of a kind, and repeated runs of a seed."""

from __future__ import annotations

from twisted.trial.runner import TestLoader, TestSuite

from tests.release_tests import SWEEPS


def test_suite() -> TestSuite:
    return TestLoader().loadByNames(SWEEPS)
