"""The benchmarks that take long even at their smallest size."""

from tests.functional.benchmark_runs import LONG_RUNS, BenchmarkTestCase


class SmallestSizeTests(BenchmarkTestCase, runs=LONG_RUNS):
    """With etcd, Kubernetes and wrk."""
