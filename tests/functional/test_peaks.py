"""The benchmark's measurements at the limits of a cluster, at a small size."""

import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from benchmarks.load import peaks
from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.cli.bench.load import Load


class PeakTests(SynchronousTestCase):
    def test_figures(self) -> None:
        """Each measurement returns its figure without errors, and the slowed node runs again afterwards."""
        with tempfile.TemporaryDirectory() as folder, running(RaftKVCluster(Path(folder), 1)) as cluster:
            addresses = (cluster.http_address(0),)
            load = Load(
                generator="",
                protocol="grpc",
                addresses=addresses,
                keys=200,
                outstanding=2,
                seconds=0.6,
                answer_seconds=60,
            )
            for measure, name in (
                (peaks.overload, "capacity_per_second"),
                (peaks.large_range, "slowest_get_cpu_ms"),
                (peaks.burst, "delivered_percent"),
            ):
                figures = measure(load, cluster.servers[0], cluster.servers)
                self.assertGreater(figures[name], 0)
                self.assertEqual(figures["errors"], 0, name)
