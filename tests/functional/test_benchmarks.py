"""The benchmarks run, so that a reader can repeat the figures of the manual."""

from tests import marks
from tests.functional.benchmark_runs import SHORT_RUNS, BenchmarkTestCase


@marks.more_programs
class SmallestSizeTests(BenchmarkTestCase, runs=SHORT_RUNS):
    """The benchmarks that need only seconds."""
