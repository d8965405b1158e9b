"""What a node of three reports about its archive when it stops."""

from dataclasses import replace
from random import Random

from twisted.logger import formatEvent

from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.features.backup_faults import BackupFaultSchedule
from tests.simulator.network import NetworkSettings
from tests.unit.server.logging_test_case import LoggingTestCase
from tests.unit.simulator.cluster_test_case import ClusterTestCase


class StopTests(ClusterTestCase, LoggingTestCase):
    """Each node has a snapshot, and later writes that are not archived yet."""

    def setUp(self) -> None:
        LoggingTestCase.setUp(self)
        settings = ClusterSettings(snapshot_interval_seconds=0.2, snapshot_threshold_bytes=2000)
        cluster = self.cluster = CheckedCluster(settings=settings, network_settings=NetworkSettings(), seed=1)
        cluster.adapt = lambda given: replace(given, archive_interval_seconds=60.0)
        BackupFaultSchedule(cluster, random=Random(0))
        self.written = 0
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)
        self.write(self.leader(), 100)
        cluster.clock.advance(2)
        self.write(self.leader(), 3)
        cluster.clock.advance(0.2)

    def stop(self, name: str) -> list[str]:
        """Stop a node cleanly, and return its warnings about the archive."""
        self.lines.clear()
        self.cluster.stop(name)
        self.wait(lambda: self.cluster.nodes[name].life is None)
        return [line for line in map(formatEvent, self.lines) if "stops, although" in line]

    def start_alone(self) -> str:
        """Start one node, which finds no majority."""
        name = self.cluster.names[0]
        self.cluster.start(name)
        self.cluster.clock.advance(3)
        return name

    def test_after_crash(self) -> None:
        """Without a leader, it cannot know that its last writes are committed, and names the remedy."""
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=False)
        self.assertIn("start a majority", "".join(self.stop(self.start_alone())))

    def test_nothing_is_missing(self) -> None:
        """No node warns if all stop in turn, nor one that then runs without a leader."""
        for name in self.cluster.names:
            self.assertEqual(self.stop(name), [])
        self.assertEqual(self.stop(self.start_alone()), [])
