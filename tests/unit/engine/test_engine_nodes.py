"""Simulated nodes with a storage engine: power cuts, full disks, damage, and whole seeds."""

import errno
import random
from copy import deepcopy

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import CorruptData, SnapshotFailed
from raftkv.kvstore.account_commands import set_user
from raftkv.kvstore.commands import delete_range, put
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.server.snapshots import engine_jobs
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.simulator.features import FIRST_ENGINE_SEED
from tests.simulator.simulation import run_seed
from tests.unit.engine.engine_test_case import EngineTestCase


@marks.long
class PowerCutTests(EngineTestCase):
    def test_each_step(self) -> None:
        """B111: after a power cut at any step of commits, snapshots and conversions, a start has all keys."""
        self.begin(engine="memory")
        self.write(10)
        images: list[tuple[MemoryDisk, list[bytes]]] = []
        step = self.disk.step

        def cut_power_in_a_copy(operation: str, name: str, growth: int = 0) -> None:
            if operation not in ("read", "write") and not name.startswith("log/"):
                # Unlike MemoryDisk.copy, this keeps unsynced data apart. The callback refers to the whole cluster.
                image = deepcopy(self.disk, {id(self.disk.on_error): None})
                del image.step
                image.crash(random.Random(len(images)))
                images.append((image, list(self.acknowledged)))
            step(operation, name, growth)

        self.patch(self.disk, "step", cut_power_in_a_copy)
        for engine, threshold_bytes in (("rocksdb", 200), ("rocksdb", 10**6), ("lmdb", 10**6), ("memory", 10**6)):
            self.restart(engine=engine, snapshot_threshold_bytes=threshold_bytes)
            self.until_ready("n1")
            self.write(8)
            self.advance(0.4)
            self.write(1)
            self.replica().snapshotter.take()
            self.advance(0.1)
        self.assertEqual(self.disk.names("engine") + self.disk.names("commits"), [])
        self.assertGreater(len(images), 80)
        for number, (image, keys) in enumerate(images):
            self.begin(disk=image.copy(), engine=("memory", "rocksdb", "lmdb")[number % 3])
            self.assert_has(keys)

    def test_member_converts_alone(self) -> None:
        """B111: a member whose log begins after its snapshot changes its engine without the others."""
        self.begin(2, engine="memory")
        self.write(10)
        self.advance(1)
        self.restart(engine="rocksdb")
        self.until_ready("n1")
        for _ in range(3):
            self.assertEqual(self.write(10), "")
            self.advance(1)
        committed = self.replica().status()["engine"]["commit_index"]
        self.cluster.crash("n2", power_loss=False)
        self.restart(engine="lmdb")
        self.until(lambda: self.replica().status()["engine"]["commit_index"] == committed)


class FullDiskTests(EngineTestCase):
    @marks.long
    def test_overlay_at_its_limit(self) -> None:
        """B112: while commits lack space, reads continue and writes end at the limit; then commits resume."""
        self.begin(engine_overlay_bytes=10_000)
        for _ in range(1000):
            self.disk.fail_next("write", "engine/", code=errno.ENOSPC)
        self.assertEqual(self.write(100), "disk_full")
        self.assertIn("snapshot_failed", self.replica().status()["alarms"])
        self.assert_has(self.acknowledged)
        self.disk.mend()
        self.until(lambda: not self.replica().status()["alarms"])
        self.assertEqual(self.write(40), "")
        self.restart()
        self.assert_has(self.acknowledged)
        self.assertLessEqual(len(self.disk.names("engine")), 3)

    @marks.long
    def test_snapshot_of_the_leader(self) -> None:
        """The leader's snapshot ends the alarm about a failed one, although no later write makes another one due."""
        for engine in ("rocksdb", "memory"):
            self.begin(3, engine=engine, snapshot_threshold_bytes=10**6, snapshot_interval_seconds=3600)
            leader = self.replica().status()["leader"]
            name, other = (each for each in self.cluster.names if each != leader)
            follower = self.replica(name)
            self.write(1, name)
            self.advance(0.2)
            self.cluster.network.partition([name], [leader, other])
            path = ".snapshot.tmp" if engine == "memory" else "engine/"
            self.cluster.nodes[name].disk.fail_next("write", path, code=errno.ENOSPC)
            failing = follower.snapshotter.take()
            for _ in range(3):  # until the leader's log lacks the follower's next entry
                self.write(3, leader)
                self.replica(leader).snapshotter.take()
                self.advance(1)
            self.failureResultOf(failing, SnapshotFailed)
            self.assertEqual(follower.status()["alarms"], ["snapshot_failed"], engine)
            self.cluster.network.heal()
            self.advance(3)
            self.assert_has(self.acknowledged, name)
            self.assertGreater(follower.driver.node.snapshot_index, 0, engine)
            self.assertEqual(follower.status()["alarms"], [], engine)

    def test_slow_commit(self) -> None:
        """Writes slow down before the overlay is full."""
        self.begin(engine_overlay_bytes=10_000, snapshot_threshold_bytes=10**6)
        life = self.cluster.nodes["n1"].life
        assert life is not None
        *_, commit_worker, _ = life.workers
        commit_worker.stall()
        self.write(25)
        began = self.cluster.clock.seconds()
        self.assertEqual(self.write(5), "")
        self.assertGreater(self.cluster.clock.seconds() - began, 1)

    def test_held_without_a_successor(self) -> None:
        """A leader that waits for its commit and cannot transfer leadership keeps leading, and serves afterwards."""
        self.begin(engine_overlay_bytes=10_000, snapshot_threshold_bytes=10**6)
        *_, commit_worker, _ = self.cluster.nodes["n1"].life.workers
        commit_worker.stall()
        with capturedLogs() as events:
            for number in range(12):
                self.replica().write([put(b"large%d" % number, bytes(4000))], lambda outcome: None)
                self.advance(1)
        self.assertIn("n1 remains the leader: there is no other voter", map(formatEvent, events))
        self.cluster.nodes["n1"].disk_recovers()
        self.advance(5)
        self.assertEqual(self.write(5), "")

    @marks.long
    def test_long_delete(self) -> None:
        """A delete that fills the overlay does not slow down for a commit, since that commit waits for the delete."""
        self.begin(engine_overlay_bytes=10_000)
        self.write(100)
        self.patch(self.replica().state_machine, "_step_keys", 1)
        self.patch(self.replica().state_machine, "step_seconds", 0.01)
        self.replica().write([delete_range(b"", b"")], lambda outcome: None)
        self.advance(2)
        self.assertEqual(self.replica().state().key_count, 0)

    def test_load_waits_for_space(self) -> None:
        """B112: a snapshot that does not fit into the engine is loaded when there is space."""
        self.begin(engine="memory")
        self.write(20)
        self.restart(engine="rocksdb")
        for _ in range(3):
            self.disk.fail_next("write", "engine/", code=errno.ENOSPC)
        self.assert_has(self.acknowledged)
        self.assertEqual(self.replica().snapshotter.failed, 3)

    def test_other_error(self) -> None:
        """B43: a failed sync of a table stops the node."""
        self.begin()
        replica = self.replica()
        self.disk.fail_next("sync", "engine/")
        replica.write([put(b"k", bytes(500))], lambda outcome: None)
        self.until(lambda: replica.driver.failure)


@marks.long
class DamageTests(EngineTestCase):
    def repair(self, nodes: int) -> None:
        self.begin(nodes)
        for notice in (
            lambda: self.assertRaises(BaseUnreadable, self.replica().get, b"key0"),
            lambda: self.replica().write([put(b"key0", b"key0")], lambda outcome: None),
            self.restart,
        ):
            self.assertEqual(self.write(20), "")
            self.advance(1)
            self.damage()
            notice()
            self.until(lambda: self.replica().quarantine.is_fenced)
            self.assert_has(self.acknowledged)
            self.assertEqual(self.replica().status()["alarms"], [])
        self.assertEqual(self.replica().counters()["states_fetched"], int(nodes > 1))

    def test_only_voter(self) -> None:
        """B113: whether a read, a write or a start finds the damage, the only voter rebuilds its state."""
        self.repair(1)

    def test_two_members(self) -> None:
        """B113: a member fetches the state, even if the others are no majority."""
        self.repair(2)

    def test_three_members(self) -> None:
        """B113: the same with three."""
        self.repair(3)

    def test_before_the_first_snapshot(self) -> None:
        """B113: until it has a snapshot, the only voter keeps its whole log."""
        self.begin(snapshot_threshold_bytes=10**6, engine_overlay_bytes=4000)
        self.write(30)
        self.assertEqual(self.disk.names("snapshots"), [])
        self.damage()
        self.restart()
        self.assert_has(self.acknowledged)

    def test_rebuild_fills_overlay(self) -> None:
        """B113: writes resume after a rebuild whose entries exceed the limit of the overlay."""
        self.begin(snapshot_threshold_bytes=10**6, engine_overlay_bytes=4000)
        self.write(30)
        self.advance(0.2)
        self.replica().snapshotter.take(renews=True)
        self.advance(0.2)
        self.damage()
        self.assertRaises(BaseUnreadable, self.replica().get, b"key0")
        self.advance(3)
        self.assertEqual(self.write(1), "")

    def test_restart_during_rebuild(self) -> None:
        """B113: the only voter recovers from a crash after it has removed the damaged commits."""
        self.begin()
        self.write(30)
        self.advance(1)
        self.damage()
        self.assertRaises(BaseUnreadable, self.replica().get, b"key0")
        self.assertTrue(self.cluster.clock.run_while(lambda: bool(self.disk.names("commits")), limit_seconds=5))
        self.restart()
        self.assert_has(self.acknowledged)

    def test_accounts_during_rebuild(self) -> None:
        """B113: a state that is rebuilt from before the first account does not count as open."""
        self.begin(snapshot_threshold_bytes=10**6, engine_overlay_bytes=4000)
        replica, seen = self.replica(), []
        replica.write([set_user("root", roles=["admin"])], lambda outcome: None)
        self.write(30)
        replica.state_machine.on_restored(lambda index: seen.append((index, replica.is_replaying_accounts())))
        self.damage()
        self.assertRaises(BaseUnreadable, replica.get, b"key0")
        self.until(lambda: seen)
        self.until_ready("n1")
        self.assertEqual((seen, replica.is_replaying_accounts()), ([(0, True)], False))

    def test_commit_files(self) -> None:
        """B113: without a readable commit, a start uses snapshot and log."""
        self.begin()
        self.write(30)
        self.damage("commits")
        self.restart()
        self.assert_has(self.acknowledged)

    def test_snapshot_damaged_too(self) -> None:
        """B113: the only voter stops and keeps its files if it cannot rebuild the state."""
        self.begin()
        self.write(30)
        self.advance(1)
        self.damage()
        self.damage("snapshots")
        self.assertRaises(BaseUnreadable, self.replica().get, b"key0")
        self.assertIn("restore a backup", str(self.assertRaises(CorruptData, self.advance, 5)))
        self.assertEqual(len(self.disk.names("commits")), 2)


@marks.long
class SeedTests(SynchronousTestCase):
    def test_mixed_engines(self) -> None:
        """B114: clusters with mixed engines pass all checks under all faults, also with accounts and backups."""
        self.patch(engine_jobs, "_MIN_PREFETCH_KEYS", 1)
        for number, features in ((105, []), (2, ["accounts"]), (3, ["backups"])):
            outcome = run_seed(FIRST_ENGINE_SEED + number, features=features)
            self.assertEqual(outcome.failure, "", outcome.details)
            self.assertIn("change_engine", outcome.faults)
