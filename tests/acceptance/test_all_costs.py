"""The sweep of costs, with all requests and all kinds of things."""

from twisted.trial.unittest import SynchronousTestCase

from tests.unit.costs.bursts import BURSTS, growing_turns
from tests.unit.costs.crowded_node import CROWDS
from tests.unit.costs.sweep import growing, reason_for


class AllCostsTests(SynchronousTestCase):
    maxDiff = None

    def test_bursts(self):
        """No turn grows with the connections that act together, on any port."""
        self.assertEqual({name: found for name in BURSTS if (found := growing_turns(name, 100))}, {})

    def test_sweep(self):
        """Only the listed costs grow, with an engine and without one."""
        found = {
            (engine, crowd, name): lines
            for engine in ("memory", "lmdb")
            for crowd in CROWDS
            for name, lines in growing(crowd, 1000, engine).items()
            if not reason_for(crowd, name)
        }
        self.assertEqual(found, {})
