"""The ordinary requests cost no more than ``budgets.csv`` records."""

from __future__ import annotations

import sys
from collections import Counter
from functools import cache

from twisted.trial.unittest import SynchronousTestCase

from tests.unit.costs import budgets
from tests.unit.costs.ordinary_requests import OrdinaryRequests

_ADVICE = "Remove the work, or run 'python -m tests.unit.costs.budgets' and give the reason in the commit."


@cache
def _costs():
    return OrdinaryRequests().measure()


class BudgetTests(SynchronousTestCase):
    def assert_within_budgets(self, total):
        if found := budgets.excesses(_costs(), budgets.load(), total):
            self.fail("\n".join([*found, _ADVICE]))

    def test_lines(self):
        """No request executes 3 % more lines on the three nodes than its budget."""
        self.assert_within_budgets("lines")

    if sys.version_info[:2] != budgets.PYTHON:
        test_lines.skip = "the lines are recorded for Python {}.{}".format(*budgets.PYTHON)

    def test_messages(self):
        """No request needs more of Raft's messages."""
        self.assert_within_budgets("messages")

    def test_syncs(self):
        """No request needs more syncs."""
        self.assert_within_budgets("syncs")

    def test_report(self):
        """A request is reported from 3 % over its budget on, with the functions that grew."""
        budget = {"put": Counter({"lines": 100, "same": 50, "grown": 40, "shrunk": 10})}
        cost = Counter({"lines": 104, "same": 50, "grown": 45, "new": 2, "shrunk": 7})
        self.assertEqual(
            budgets.excesses({"put": cost}, budget, "lines"),
            ["put: 104 lines, the budget is 100", "    +5 lines in grown", "    +2 lines in new"],
        )
        self.assertEqual(budgets.excesses({"put": cost - Counter(lines=2)}, budget, "lines"), [])
