"""Further cases of the commands and the clients."""

from __future__ import annotations

from twisted.trial.runner import TestLoader, TestSuite

from tests.release_tests import COMMANDS


def test_suite() -> TestSuite:
    return TestLoader().loadByNames(COMMANDS)
