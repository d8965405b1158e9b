"""The ordinary requests, an idle second and the clients' calls cost no more than their recorded budgets."""

import sys
from collections import Counter
from functools import cache

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.unit.costs import budgets, client_calls

TIER = marks.long

_ADVICE = "Remove the work, or run 'python -m tests.unit.costs.budgets' and give the reason in the commit."
_costs = cache(budgets.measure)


class BudgetTests(SynchronousTestCase):
    def assert_within_budgets(self, total):
        if found := budgets.excesses(_costs(), budgets.load(), total):
            self.fail("\n".join([*found, _ADVICE]))

    def test_instructions(self):
        """No request executes 3 % more instructions than its budget on the three nodes, and no call in its client."""
        self.assert_within_budgets("instructions")

    def test_repeatable(self):
        """A second measurement of the clients gives the same counts."""
        for call, cost in client_calls.measure().items():
            self.assertEqual(cost, _costs()[call], call)

    if sys.version_info[:2] != budgets.PYTHON:
        test_instructions.skip = "the instructions are recorded for Python {}.{}".format(*budgets.PYTHON)
        test_repeatable.skip = test_instructions.skip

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
