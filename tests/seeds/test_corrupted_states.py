"""Corrupted states are detected and corrected, and the simulator notices if they are not."""

import random
from functools import partial
from itertools import count, islice

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import NodeConfig
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.churn import draw_churn
from tests.simulator.corruption import draw_corruption
from tests.simulator.simulation import run_seed


def has_corruption(seed: int) -> bool:
    """Return whether a seed corrupts states."""
    churn = draw_churn(random.Random(f"raftkv churn {seed}"))[1]
    return bool(draw_corruption(random.Random(f"corruption {seed}"), members_change=bool(churn.weights))[0])


SEEDS = list(islice(filter(has_corruption, count()), 12))


class CorruptionTests(SynchronousTestCase):
    """Whole runs."""

    @marks.sweep
    def test_sound(self) -> None:
        """Every corrupted state is detected, replaced and correct again, in spite of other faults (B38, B42)."""
        outcomes = [run_seed(seed) for seed in SEEDS]
        self.assertEqual([outcome.failure for outcome in outcomes if outcome.failure], [])
        faults = {
            name: sum(outcome.faults.get(name, 0) for outcome in outcomes)
            for name in ("stray_key", "stray_value", "states corrected")
        }
        self.assertGreater(min(faults.values()), 0)
        self.assertEqual(faults["stray_key"] + faults["stray_value"], faults["states corrected"])

    def assert_detected(self, compose, rule: str) -> None:
        """Run seeds until one violates a rule. Others may fail earlier, as a wrong state can spoil a snapshot."""
        assert_caught(self, partial(run_seed, compose=compose), rule, suits=has_corruption)

    def test_serving_while_fenced(self) -> None:
        """A node that serves a state which it knows to be wrong is detected."""

        def compose(config: NodeConfig, world: Environment) -> Replica:
            assembled = assemble(config, world)
            assembled.quarantine.refusal = lambda consistency=None: None  # type: ignore[method-assign]
            return assembled

        self.assert_detected(compose, "fenced node serves")

    @marks.planted_bug
    def test_never_comparing(self) -> None:
        """Nodes that never compare their states are detected, since a wrong state remains."""

        def compose(config: NodeConfig, world: Environment) -> Replica:
            assembled = assemble(config, world)
            assembled.quarantine.stop()
            return assembled

        self.assert_detected(compose, "every node has the state of the majority")
