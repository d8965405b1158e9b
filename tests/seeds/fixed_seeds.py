"""Turns ranges of seeds into test methods, which trial can run in parallel, and keeps the course of single seeds."""

from collections.abc import Callable

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.election import ElectionState
from tests.simulator.simulation import run_seed

SEEDS_EACH = 10


def _make_test(seeds: range) -> Callable[[SynchronousTestCase], None]:
    def test(self: SynchronousTestCase) -> None:
        failures = [
            f"{failure} (python -m tests.simulator --start {seed} --seeds 1)"
            for seed in seeds
            if (failure := run_seed(seed).failure)
        ]
        self.assertEqual([], failures)

    test.__doc__ = f"Seeds {seeds[0]} to {seeds[-1]} break no rule."
    return test


def add_tests(case: type[SynchronousTestCase], seeds: range) -> None:
    """Give a class a test for every ten of these seeds, and one for the rest."""
    for first in seeds[::SEEDS_EACH]:
        setattr(case, f"test_from_{first:04}", _make_test(range(first, min(first + SEEDS_EACH, seeds.stop))))


def use_random_failovers(case: SynchronousTestCase) -> None:
    """Let followers wait for random timeouts, as they do if their leader has given them no turns.

    This is for a seed whose rare event occurs only with that timing.
    """
    case.patch(ElectionState, "_patience_ticks", property(lambda election: election._timeout_ticks))
