"""The ordinary requests and an idle second cost no more than ``budgets.csv`` records."""

from __future__ import annotations

import sys
from collections import Counter
from functools import cache

from twisted.trial.unittest import SynchronousTestCase

from tests.unit.costs import budgets
from tests.unit.costs.ordinary_requests import measure

_ADVICE = "Remove the work, or run 'python -m tests.unit.costs.budgets' and give the reason in the commit."
_costs = cache(measure)


class BudgetTests(SynchronousTestCase):
    def assert_within_budgets(self, total):
        if found := budgets.excesses(_costs(), budgets.load(), total):
            self.fail("\n".join([*found, _ADVICE]))

    def test_instructions(self):
        """No request executes 3 % more instructions on the three nodes than its budget."""
        self.assert_within_budgets("instructions")

    if sys.version_info[:2] != budgets.PYTHON:
        test_instructions.skip = "the instructions are recorded for Python {}.{}".format(*budgets.PYTHON)

    def test_messages(self):
        """No request needs more of Raft's messages."""
        self.assert_within_budgets("messages")

    def test_syncs(self):
        """No request needs more syncs."""
        self.assert_within_budgets("syncs")

    def test_report(self):
        """A request is reported from 3 % over its budget on, with the functions that grew."""
        budget = {"put": Counter({"instructions": 100, "same": 50, "grown": 40, "shrunk": 10})}
        cost = Counter({"instructions": 104, "same": 50, "grown": 45, "new": 2, "shrunk": 7})
        self.assertEqual(
            budgets.excesses({"put": cost}, budget, "instructions"),
            ["put: 104 instructions, the budget is 100", "    +5 instructions in grown", "    +2 instructions in new"],
        )
        self.assertEqual(budgets.excesses({"put": cost - Counter(instructions=2)}, budget, "instructions"), [])
