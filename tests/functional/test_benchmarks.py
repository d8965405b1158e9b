"""The benchmarks run, so that a reader can repeat the figures of the manual."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests.functional.benchmark_runs import LONG_RUNS, SHORT_RUNS, BenchmarkTestCase
from tests.functional.processes import ROOT


class TableTests(SynchronousTestCase):
    def test_complete(self) -> None:
        """Each program in the folder has arguments for a test."""
        programs = {path.stem for path in ROOT.glob("benchmarks/*.py") if '== "__main__"' in path.read_text()}
        self.assertEqual(programs, {*SHORT_RUNS, *LONG_RUNS, "turn_meter"})  # crowds runs its nodes with that one


class SmallestSizeTests(BenchmarkTestCase, runs=SHORT_RUNS):
    """The benchmarks that need only seconds."""
