"""Rare events of archives that the simulator must accept. They are scripted, since few seeds have them."""

from collections import Counter
from dataclasses import replace
from random import Random
from unittest import mock

from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.features.archive_histories import ArchiveHistories
from tests.simulator.features.backup_faults import BackupFaultSchedule
from tests.simulator.network import NetworkSettings
from tests.unit.simulator.cluster_test_case import ClusterTestCase


class RareArchiveTests(ClusterTestCase):
    def setUp(self) -> None:
        """Each test starts its own cluster."""

    def begin(self, **config: int) -> None:
        settings = ClusterSettings(snapshot_interval_seconds=0.2, snapshot_threshold_bytes=200, trailing_entries=5)
        cluster = self.cluster = CheckedCluster(settings=settings, network_settings=NetworkSettings(), seed=1)
        cluster.adapt = lambda given: replace(given, **config)
        self.archives = BackupFaultSchedule(cluster, random=Random(0))
        self.written = 0
        cluster.start_all()
        self.wait(lambda: cluster.leader() is not None)
        self.write_with_id("1" * 32, *cluster.names)
        self.wait(self.archives.is_archived)

    def write_with_id(self, history_id: str, *names: str) -> None:
        for name in names:
            self.replica(name).identity.history.adopt(history_id)
        self.write(self.leader(), 3)

    def fill_archives(self, *names: str) -> None:
        for name in names:
            self.archives.disks[name].capacity_bytes = self.archives.disks[name].used_bytes()

    def replace_disk(self, name: str) -> None:
        def votes() -> bool:
            node = self.cluster.nodes[name]
            if node.raft is None or node.raft.commit_index == 0:
                return False
            known, _ = node.raft.committed_configuration()
            return known.members[name].incarnation == node.incarnation and name in known.voters and not known.is_joint

        self.cluster.lose_disk(name)
        self.cluster.start(name)
        self.wait(votes)

    def test_all_marks_replaced(self) -> None:
        """A node that refuses its folder, since the id and all members were replaced, resumes when that is moved."""
        self.begin()
        counts: Counter[str] = Counter()
        histories = ArchiveHistories(self.cluster, self.archives.disks, Random(0), counts)
        histories.start(0, self.archives.keyring)
        self.cluster.clock.advance(1)
        self.write(self.leader())  # its files name all members
        self.wait(self.archives.is_archived)
        self.fill_archives("n3")
        self.write_with_id("f" * 32, *self.cluster.names)
        for name in self.cluster.names:
            self.replace_disk(name)
        self.wait(self.archives.is_archived)
        self.assertEqual(counts["own archives moved"], 1)

    def test_late_snapshot_after_gap(self) -> None:
        """A restore refuses each revision between a gap of all archives and their next snapshot."""
        self.begin(archive_max_lag_bytes=1000)
        self.fill_archives(*self.cluster.names)
        self.write(self.leader(), 40)
        self.cluster.clock.advance(3)
        self.archives.end()
        self.write(self.leader(), 3)
        self.wait(self.archives.is_archived)
        for revision in range(1, self.written + 1):
            self.archives.check(mock.Mock(randint=mock.Mock(return_value=revision)))
        self.assertGreaterEqual(self.archives.counts["revisions in gaps of all archives"], 40)

    def test_removed_before_it_knows_its_history(self) -> None:
        """The archives are complete without a node that was removed before it learned the id; it raises no alarm."""
        self.begin()
        name = self.followers()[0]
        self.replace_disk(name)
        leader = self.replica(self.leader())
        self.cluster.nodes[self.leader()].life.clock.run(lambda: leader.change_members({"remove": [name]}))
        self.wait(lambda: self.replica(name).status()["role"] == "removed")
        self.wait(self.archives.is_archived)
        self.assertIsNone(self.replica(name).archiver.position)
