"""Simulates many seeds, as many as the test runner requests and has time for. The seeds are fixed, so that every
failure can be repeated. ``python tests/run.py`` requests 300 with a time limit, and adds up the statistics; trial
alone runs the first 200."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence

from twisted.trial.unittest import SkipTest, SynchronousTestCase

from raftkv.simulation.outcome import Outcome
from raftkv.simulation.simulation import run_seed
from tests.run import SIMULATION_DEADLINE, SIMULATION_REPORT, SIMULATION_SEEDS

SEEDS_EACH = 20
SEEDS_ALONE = 200


class SeedTests(SynchronousTestCase):
    """Whole simulations; in many methods, so that trial can run them in parallel."""

    def simulate(self, seeds: Sequence[int]) -> None:
        """Simulate some seeds; if the time is over before the last one, the test is skipped."""
        failures = []
        for seed in seeds:
            if _is_time_over():
                self.assertEqual([], failures)
                raise SkipTest(f"no time left for seeds {seed} to {seeds[-1]}")
            outcome = run_seed(seed)
            _report(outcome)
            if outcome.failure:
                failures.append(f"{outcome.failure} (python -m raftkv.testing --start {seed} --seeds 1)")
        self.assertEqual([], failures)


def _is_time_over() -> bool:
    deadline = os.environ.get(SIMULATION_DEADLINE)
    return deadline is not None and time.monotonic() > float(deadline)


def _report(outcome: Outcome) -> None:
    path = os.environ.get(SIMULATION_REPORT)
    if path is not None:
        with open(path, "a") as file:  # one write per line, since several processes append to it
            file.write(json.dumps([outcome.seed, outcome.simulated_seconds, outcome.cpu_seconds]) + "\n")


def _make_test(seeds: Sequence[int]) -> Callable[[SeedTests], None]:
    def test(self: SeedTests) -> None:
        self.simulate(seeds)

    test.__doc__ = f"Seeds {seeds[0]} to {seeds[-1]} break no rule."
    return test


def _add_tests(count: int) -> None:
    for first in range(0, count, SEEDS_EACH):
        seeds = range(first, min(first + SEEDS_EACH, count))
        setattr(SeedTests, f"test_from_{first:04}", _make_test(seeds))


_add_tests(int(os.environ.get(SIMULATION_SEEDS, SEEDS_ALONE)))
