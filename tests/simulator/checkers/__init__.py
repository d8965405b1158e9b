"""Checks the safety rules of Raft after every event: the properties of Figure 3 of the paper, and their conditions.

:class:`SafetyChecker` is notified of everything that the nodes do. ``observed_nodes`` has what it remembers, and
``raft_rules`` the rules. The cost of a check is proportional to what has changed. What clients see is checked after the
run, by :mod:`tests.simulator.final_checks`.
"""

from tests.simulator.checkers.observed_nodes import NodeView, StateView
from tests.simulator.checkers.safety_checker import SafetyChecker
from tests.simulator.checkers.violation import Violation

__all__ = ["NodeView", "SafetyChecker", "StateView", "Violation"]
