"""Snapshots and commits keep pace with the writes, and the log is kept only within limits in bytes."""

import errno
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

from twisted.internet.defer import Deferred

from raftkv.errors import SnapshotFailed
from raftkv.kvstore import Store
from raftkv.kvstore.commands import delete_range, put
from raftkv.offline.archive_replay import ReplayTarget, rebuild_state
from raftkv.server.snapshots import snapshotter
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests import marks
from tests.unit.engine.engine_test_case import EngineTestCase
from tests.unit.server.replica_test_case import ReplicaTestCase


class PaceTestCase(EngineTestCase):
    def leader(self) -> str:
        self.until(self.cluster.leader)
        return self.cluster.leader()

    def overwrite(self, count, name="n1", size=500):
        for _ in range(count):
            outcomes = []
            self.replica(name).write([put(b"k", bytes(size))], outcomes.append)
            self.until(partial(len, outcomes))
            self.assertIsInstance(outcomes[0], list)

    def workers(self, name="n1"):
        """Return the workers of commits and exports."""
        return self.cluster.nodes[name].life.workers[-2:]


class OverdueTests(PaceTestCase):
    def check_log(self, engine):
        self.begin(3, engine=engine, snapshot_interval_seconds=600, snapshot_threshold_bytes=20_000)
        leader = self.leader()
        self.overwrite(20, leader, size=2000)
        self.advance(1)
        self.assertTrue(all(self.replica(name).snapshotter.taken for name in self.cluster.names))

    def test_files(self):
        """A log that outgrows threshold and state gets a snapshot without waiting for the interval."""
        self.check_log("memory")

    def test_engine(self):
        """The same with commits."""
        self.check_log("lmdb")

    def test_commits_without_a_pause(self):
        """The only voter writes the snapshot that limits its log even if one commit follows the other."""
        self.begin()
        replica, (commits, _) = self.replica(), self.workers()

        def take_next(info):
            commits.stall()
            replica.snapshotter.take(renews=True)

        commits.stall()
        self.overwrite(3)
        replica.snapshotter.when_idle().addCallback(take_next)
        commits.resume()
        self.advance(2)
        self.assertEqual((replica.snapshotter.taken, replica.snapshotter.is_busy), (1, True))
        self.assertEqual(replica.snapshotter.states.fallback_index, replica.status()["snapshot_index"])

    def test_share_follows_replay(self):
        """A snapshot gets more of the time as the replay after a crash grows, but never all of it."""
        self.begin(snapshot_interval_seconds=600, snapshot_threshold_bytes=10**6)
        replica, shares = self.replica(), []
        self.patch(
            replica.snapshotter.states, "write", lambda view, meta, revision, share: shares.append(share) or Deferred()
        )
        self.write(1)
        replica.snapshotter.take()
        self.until(lambda: shares)
        work = replica.state_machine.store.applied_work
        for operations, share in ((200_000, 0), (1_200_000, 1 / 2), (12_000_000, 2 / 3)):
            self.patch(Store, "applied_work", work._replace(operations=operations))
            self.assertAlmostEqual(shares[0](), share, places=3)


class FullOverlayTests(PaceTestCase):
    @marks.long
    def test_delete_can_be_undone(self):
        """A delete that overfills the overlay refuses no write, and the archive has the revision before it."""
        archive = MemoryDisk("archive")
        self.begin(engine_overlay_bytes=4000, archive_dir="archive", archive_interval_seconds=600)
        self.cluster.archive_of = lambda name, clock: ArchiveEnvironment(
            disk=archive, worker=ClockWorker(clock, lambda items: 0.002)
        )
        self.restart()
        self.until_ready("n1")
        self.assertEqual(self.write(80), "")
        self.advance(1)
        revision, (commits, _) = self.replica().state().revision, self.workers()
        commits.stall()
        self.replica().write([delete_range(b"", b"")], lambda outcome: None)
        self.advance(2)
        self.assertGreater(self.replica().status()["engine"]["overlay_bytes"], 4000)
        self.replica().snapshotter.tidy()
        self.assertEqual((self.write(3), self.replica().status()["alarms"]), ("", []))
        commits.resume()
        self.advance(2)
        self.replica().backups.archive()
        self.advance(1)
        target = ReplayTarget(revision=revision)
        rebuilt = rebuild_state(base=None, archives=[archive], target=target, progress=lambda *_: None)
        self.assertEqual(rebuilt.store.key_count, 80)

    @marks.long
    def test_hanging_commit(self):
        """If the leader's commit hangs, its overlay stops growing, and another node takes the writes."""
        self.begin(3, engine_overlay_bytes=4000, snapshot_threshold_bytes=10**6)
        leader = self.leader()
        other = next(name for name in self.cluster.names if name != leader)
        commits, _ = self.workers(leader)
        commits.stall()
        for number in range(60):
            self.replica(other).write([put(b"%d" % number, bytes(100))], lambda outcome: None)
            self.advance(0.3)
        self.assertNotEqual(self.leader(), leader)
        self.assertEqual(self.write(1, other), "")
        self.assertLess(self.replica(leader).status()["engine"]["overlay_bytes"], 9000)
        self.assertNotIn("disk_full", self.replica(leader).status()["alarms"])
        commits.resume()
        self.until(lambda: self.replica(leader).state().revision == self.replica(other).state().revision)

    def test_hanging_commit_of_the_only_node(self):
        """Without a successor, a write waits for the commit."""
        self.begin(engine_overlay_bytes=4000, snapshot_threshold_bytes=10**6)
        commits, _ = self.workers()
        commits.stall()
        outcomes = []
        for number in range(5):
            self.replica().write([put(b"%d" % number, bytes(4000))], outcomes.append)
            self.advance(0.5)
        self.assertLess(len(outcomes), 5)
        commits.resume()
        self.advance(1)
        self.assertEqual([type(outcome) for outcome in outcomes], [list] * 5)


@marks.long
class HeldLogTests(PaceTestCase):
    def begin_without_a_follower(self):
        self.begin(3, snapshot_threshold_bytes=5000, history_max_revisions=1)
        leader = self.leader()
        follower = next(name for name in self.cluster.names if name != leader)
        self.cluster.crash(follower, power_loss=False)
        return leader, follower

    def test_backup(self):
        """A backup holds no log for a member that is down."""
        leader, _ = self.begin_without_a_follower()
        self.overwrite(5, leader)
        taking = self.replica(leader).backups.take("stale")
        self.overwrite(80, leader)
        self.assertGreater(self.replica(leader).status()["first_index"], self.successResultOf(taking)["index"] + 1)

    def test_receiver(self):
        """The log is held for a member that waits for its snapshot, up to a size."""
        leader, follower = self.begin_without_a_follower()
        self.overwrite(60, leader)
        self.workers(leader)[1].stall()
        self.cluster.start(follower)
        self.until(lambda: self.replica(leader).driver.node.progress()[follower].state.value == "snapshot")
        self.advance(0.2)
        first_index, taken = self.replica(leader).status()["first_index"], self.replica(leader).snapshotter.taken
        for _ in range(2):
            self.overwrite(1, leader, size=1)
            self.replica(leader).snapshotter.take()
            self.advance(0.2)
        self.assertEqual(self.replica(leader).snapshotter.taken, taken + 2)
        self.assertEqual(self.replica(leader).status()["first_index"], first_index)
        self.overwrite(150, leader)
        self.assertGreater(self.replica(leader).status()["first_index"], first_index)
        self.workers(leader)[1].resume()
        self.until_ready(follower)


class LargeValueTests(ReplicaTestCase):
    config = replace(ReplicaTestCase.config, max_snapshots=1)

    def test_large_entries(self):
        """Of large entries before a snapshot, only a few are kept for slow followers."""
        self.run_for(3)
        for _ in range(8):
            self.write(put(b"k", bytes(400_000)))
        self.run_for(3)
        status = self.replica.status()
        self.assertIn(status["snapshot_index"] + 1 - status["first_index"], (1, 2))

    def test_large_records(self):
        """A replaced store with large records is freed in smaller steps."""
        self.patch(snapshotter, "_DISCARDED_BYTES", 1_000_000)
        self.run_for(3)
        for key in (b"a", b"b"):
            self.write(put(key, bytes(400_000)))
        self.run_for(3)
        limits = []
        self.replica.snapshotter.discard(SimpleNamespace(key_count=2, discard=limits.append))
        self.assertEqual(limits, [3])


class ProgressTests(ReplicaTestCase):
    def test_growing_file(self):
        """The progress has the size of the file that is being written."""
        self.run_for(3)
        self.write(put(b"k", b"v"))
        taking, reports = self.replica.backups.take("stale"), []
        while not taking.called:
            self.replica.backups.progress().addCallback(reports.append)
            self.clock.advance(0.001)
        self.replica.backups.progress().addCallback(reports.append)
        self.run_for(0.1)
        info = self.successResultOf(taking)
        self.assertTrue(any(report["written_bytes"] for report in reports))
        self.assertEqual(reports[-1], {"index": info["index"], "written_bytes": 0, "previous_bytes": info["bytes"]})


class CompactTests(PaceTestCase):
    """A snapshot that replaces the log, as after a lowered feature level."""

    def check(self, nodes, engine):
        self.begin(nodes, engine=engine, snapshot_threshold_bytes=10**6)
        for _ in range(2):
            self.write(3)
            self.replica().backups.take("linearizable")
            self.advance(1)
        index, results = self.replica().state().applied_index, []
        self.replica().backups.compact().addBoth(results.append)
        self.until(lambda: self.replica().write([put(b"k", b"v")], lambda outcome: None) or results)
        self.assertGreaterEqual(results[0]["index"], index)
        self.restart()
        self.assertGreater(self.replica().status()["first_index"], index)
        self.assertEqual(len(self.disk.names("snapshots")), 1)
        self.assert_has(self.acknowledged)

    @marks.long
    def test_earlier_entries_are_gone(self):
        """While writes continue, the earlier entries and snapshots are removed; a restart does not find them again."""
        for nodes, engine in ((1, "memory"), (3, "memory"), (1, "lmdb"), (3, "rocksdb")):
            self.check(nodes, engine)

    def test_full_disk(self):
        """Without space for a new segment, the request fails."""
        self.begin(engine="memory")
        self.disk.fail_next("allocate", "log/", code=errno.ENOSPC)
        compacting = self.replica().backups.compact()
        self.advance(1)
        self.failureResultOf(compacting, SnapshotFailed)
