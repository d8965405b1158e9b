"""Further cases of the commands and the clients."""

from unittest import TestSuite

from tests import marks
from tests.tiers import marked


def test_suite() -> TestSuite:
    return marked(marks.more_commands, "tests.functional")
