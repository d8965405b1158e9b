"""Damaged and full disks, and how nodes may react to them."""

import errno
import random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import CorruptData, DamagedLog, InvariantViolation, NoRoom, StorageError
from raftkv.kvstore.commands import put
from raftkv.persistence.data_directory import store_fence
from raftkv.server.driver import Driver
from raftkv.testing.disk import SECTOR_BYTES, MemoryDisk
from tests import marks
from tests.simulator.allowed_failures import AllowedFailures
from tests.simulator.checkers import Violation
from tests.simulator.disk_faults import damage_entry, fail_operations, fill_up, flip_bits
from tests.simulator.disk_losses import may_lose_disk
from tests.unit.simulator.cluster_test_case import ClusterTestCase


class AllowedFailuresTests(SynchronousTestCase):
    """Which nodes may fail, and why."""

    def setUp(self) -> None:
        self.allowed_failures = AllowedFailures()

    def test_disk_error(self) -> None:
        """A node may stop because of a disk error if there was one, and for no other reason."""
        error = StorageError("fdatasync", "log/1", "Input/output error")
        self.assertFalse(self.allowed_failures.may_stop("n1", error, disk_errors=0))
        self.assertTrue(self.allowed_failures.may_stop("n1", error, disk_errors=1))
        self.assertFalse(self.allowed_failures.may_stop("n1", InvariantViolation("wrong"), disk_errors=1))

    def test_full_by_itself(self) -> None:
        """B50: a node must not run out of space for its log if nothing else uses its disk."""
        error = NoRoom("allocate", "log/1", "No space left on device")
        self.assertFalse(self.allowed_failures.had_enough_space("n1", error, 1000))
        self.allowed_failures.private_capacity["n1"] = 1000
        self.assertTrue(self.allowed_failures.had_enough_space("n1", error, 1000))
        for name, capacity in (("n1", 999), ("n1", None), ("n2", 1000), ("n2", None)):
            self.assertFalse(self.allowed_failures.had_enough_space(name, error, capacity))
        for other in (NoRoom("write", "log/1", "No space left on device"), StorageError("allocate", "log/1", "bad")):
            self.assertFalse(self.allowed_failures.had_enough_space("n1", other, 1000))

    def test_rotten(self) -> None:
        """Only a node with a flipped bit may report damaged data; it then stays out of service."""
        self.assertFalse(self.allowed_failures.may_stop("n1", CorruptData("log/1", 7, "bad"), disk_errors=1))
        self.allowed_failures.damaged.add("n1")
        self.assertTrue(self.allowed_failures.may_stop("n1", CorruptData("log/1", 7, "bad"), disk_errors=0))
        self.assertEqual({"n1"}, self.allowed_failures.out_of_service)

    def test_quorum(self) -> None:
        """Bits flip only on a minority of the nodes, and not on a node that is out of service."""
        self.assertTrue(self.allowed_failures.may_flip_bits("n1", 3))
        self.allowed_failures.damaged.add("n1")
        self.assertTrue(self.allowed_failures.may_flip_bits("n1", 3))
        self.assertFalse(self.allowed_failures.may_flip_bits("n2", 3))
        self.assertTrue(self.allowed_failures.may_flip_bits("n2", 5))
        self.allowed_failures.out_of_service.add("n1")
        self.assertFalse(self.allowed_failures.may_flip_bits("n1", 5))
        self.assertFalse(AllowedFailures(bits_may_flip=False).may_flip_bits("n2", 5))

    def test_entries_without_copies(self) -> None:
        """Entries may be damaged on all nodes, but only on a minority if the other nodes may discard their copies."""
        allowed = AllowedFailures()
        allowed.damaged_entries.add("n1")
        self.assertEqual([allowed.may_damage_entry("n2", 3), allowed.may_flip_bits("n2", 3)], [True, True])
        allowed.copies_may_vanish = True
        self.assertEqual([allowed.may_damage_entry("n2", 3), allowed.may_flip_bits("n2", 3)], [False, False])
        self.assertEqual([allowed.may_damage_entry("n1", 3), allowed.may_damage_entry("n2", 5)], [True, True])

    def test_sound_log(self) -> None:
        """A node that reports an intact log as damaged is wrong."""
        error = DamagedLog("log/1", 7, "bad")
        self.assertRaises(Violation, self.allowed_failures.log_damaged, "n1", error, disk_errors=0)
        self.allowed_failures.log_damaged("n1", error, disk_errors=1)
        self.allowed_failures.damaged_entries.add("n2")
        self.allowed_failures.log_damaged("n2", error, disk_errors=0)

    def test_sound_snapshot(self) -> None:
        """A node that reports an intact snapshot as damaged is wrong."""
        error = CorruptData("snapshots/1", 7, "bad")
        self.assertRaises(Violation, self.allowed_failures.snapshot_rejected, "n1", error)
        self.allowed_failures.damaged.add("n1")
        self.allowed_failures.snapshot_rejected("n1", error)


class DiskTests(SynchronousTestCase):
    """The statistics of the disk in memory."""

    def test_writes(self) -> None:
        """A write is torn if some of its sectors survive a crash, and lost if none does."""
        for sectors, count in ((64, "torn writes"), (1, "lost writes")):
            disk = MemoryDisk()
            rng = random.Random(1)
            while not disk.counts[count]:
                file = disk.open(f"f{disk.crashes}", create=True)
                disk.sync_folder("")
                file.write_at(0, b"x" * sectors * SECTOR_BYTES)
                disk.crash(rng)
                self.assertLess(disk.crashes, 50)

    def test_errors(self) -> None:
        """Each error is reported before it is raised, and counted by kind."""
        disk = MemoryDisk()
        file = disk.open("f", create=True)
        heard: list[tuple[str, str, int]] = []
        disk.on_error = lambda *error: heard.append(error)
        disk.fail_next("sync")
        self.assertRaises(OSError, file.sync)
        disk.capacity_bytes = 3
        self.assertEqual(errno.ENOSPC, self.assertRaises(OSError, file.write_at, 0, b"four").errno)
        self.assertEqual([("sync", "f", errno.EIO), ("write", "f", errno.ENOSPC)], heard)
        self.assertEqual((1, 1), (disk.counts["disk errors"], disk.counts["writes without space"]))
        disk.mend()
        file.write_at(0, b"four")


class BrokenDiskTests(ClusterTestCase):
    """A cluster with disk faults."""

    def test_error_stops_a_node(self) -> None:
        """A node whose sync fails stops, restarts, and has all data (B43)."""
        name = self.followers()[0]
        lives = self.cluster.nodes[name].lives
        self.cluster.nodes[name].disk.fail_next("sync", "log/")
        self.write(self.leader(), 3)
        self.wait(lambda: self.cluster.nodes[name].lives > lives and self.cluster.nodes[name].is_running)
        store = self.replica(self.leader()).state_machine.store
        self.wait(lambda: self.replica(name).state_machine.store.applied_index == store.applied_index)
        self.assertEqual(1, self.cluster.allowed_failures.counts["nodes stopped by their disk"])

    def test_error_believed(self) -> None:
        """A node that continues after a failed sync is detected (B43)."""
        self.patch(Driver, "fail", lambda driver, error: None)
        self.setUp()  # nodes made after the patch
        self.cluster.nodes[self.followers()[0]].disk.fail_next("sync", "log/")
        self.write(self.leader(), 3)
        violation = self.assertRaises(Violation, self.cluster.clock.advance, 5)
        self.assertEqual("disk error believed", violation.rule)

    @marks.long
    def test_full_disk(self) -> None:
        """A node without a disk reserve stops when its disk is full. It restarts as soon as there is space, and has all
        data."""
        name = self.followers()[0]
        node = self.cluster.nodes[name]
        node.disk.capacity_bytes = node.disk.used_bytes()
        self.write(self.leader(), 300)
        self.wait(lambda: self.cluster.allowed_failures.counts["nodes stopped by their disk"] > 0)
        self.cluster.clock.advance(5)
        node.disk.mend()
        store = self.replica(self.leader()).state_machine.store
        self.wait(lambda: node.raft is not None and node.raft.last_applied >= store.applied_index)
        self.assertIsNone(self.cluster.failure)

    def test_flipped_bit_in_the_log(self) -> None:
        """A node with a flipped bit in an acknowledged entry fetches it from the others before it is a member again
        (B41, B42)."""
        self.write(self.leader(), 3)
        self.cluster.clock.advance(1)
        name = self.followers()[0]
        disk = self.cluster.nodes[name].disk
        self.cluster.crash(name, power_loss=False)
        self.cluster.allowed_failures.damaged.add(name)
        newest = f"log/{disk.names('log')[-1]}"
        disk.flip_bit(newest, len(disk.read(newest).rstrip(b"\0")) - 1)
        self.cluster.start(name)
        self.assertEqual((True, None), (self.cluster.nodes[name].is_up, self.cluster.nodes[name].raft))
        self.write(self.leader())
        store = self.replica(self.leader()).state_machine.store
        self.wait(lambda: (raft := self.cluster.nodes[name].raft) is not None and raft.last_applied > 3)
        self.wait(lambda: self.replica(name).state_machine.store.applied_index == store.applied_index)
        counts = self.cluster.allowed_failures.counts
        self.assertEqual((1, 1), (counts["damaged logs"], counts["repaired logs"]))
        self.assertEqual(0, counts["damaged nodes out of service"])

    def test_end_that_nobody_has(self) -> None:
        """B42: a leader that lost entries which no other node has gives up its vote, until the next leader has sent it
        the log."""
        name = self.leader()
        self.wait(self.replica(name)._parts.proposals.is_settled)
        for other in self.followers():
            self.cluster.network.block(name, other)
        replica = self.replica(name)
        life = self.cluster.nodes[name].life
        assert life is not None
        life.clock.run(lambda: replica.write([put(b"key", b"lonely")], lambda outcome: None))
        self.cluster.clock.advance(0.3)
        self.cluster.crash(name, power_loss=False)
        self.cluster.network.heal()
        self.wait(lambda: self.cluster.leader() not in (None, name))
        disk = self.cluster.nodes[name].disk
        newest = f"log/{disk.names('log')[-1]}"
        self.cluster.allowed_failures.damaged.add(name)
        disk.flip_bit(newest, disk.read(newest).rindex(b"lonely"))
        self.cluster.start(name)
        self.wait(lambda: (raft := self.cluster.nodes[name].raft) is not None and raft.may_lack_entries)
        self.assertIn("log_incomplete", self.replica(name).status()["alarms"])
        self.wait(lambda: self.replica(name).status()["alarms"] == [])
        self.write(self.leader(), 2)
        self.assertEqual(1, self.cluster.allowed_failures.counts["repaired logs"])

    def test_all_logs_damaged(self) -> None:
        """B41, B42: logs that are all damaged in different places are repaired without a leader."""
        self.write(self.leader(), 6)
        self.cluster.clock.advance(1)
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=True)
        rng = random.Random(3)
        self.assertEqual([1, 1, 1], [damage_entry(self.cluster, name, rng) for name in self.cluster.names])
        self.cluster.start_all()
        self.wait(lambda: self.cluster.leader() is not None)
        self.write(self.leader())
        counts = self.cluster.allowed_failures.counts
        self.assertEqual((3, 3), (counts["damaged logs"], counts["repaired logs"]))

    def test_wiped_and_damaged(self) -> None:
        """B42: with one lost disk and one damaged log, there is no leader until the third node has sent the missing
        entries. Then all three vote again."""
        self.write(self.leader(), 6)
        self.cluster.clock.advance(1)
        intact, (wiped, damaged) = self.leader(), self.followers()
        self.cluster.crash(damaged, power_loss=False)
        self.assertEqual(1, damage_entry(self.cluster, damaged, random.Random(3)))
        self.cluster.lose_disk(wiped)
        self.assertFalse(may_lose_disk(self.cluster, damaged))
        self.cluster.start(wiped)
        self.cluster.clock.advance(3)
        self.assertIsNone(self.cluster.nodes[wiped].raft)
        self.cluster.start(damaged)
        # A node that does not know the call of a joining node would refuse it for good.
        self.assertLess(self.replica(intact).calls().keys(), self.cluster.network.processes[damaged].calls.keys())

        def is_voter_again() -> bool:
            member = self.cluster.committed_configuration().members.get(wiped)
            is_back = member is not None and member.incarnation == self.cluster.nodes[wiped].incarnation is not None
            return is_back and self.cluster.committed_configuration().is_voter(wiped)

        self.wait(is_voter_again)
        self.write(wiped)
        self.assertEqual(1, self.cluster.allowed_failures.counts["repaired logs"])
        self.assertEqual([], self.replica(damaged).status()["alarms"])

    def test_supplied_by_a_fenced_node(self) -> None:
        """B41, B42: a node with a wrong state still supplies entries of its log, which is correct."""
        self.write(self.leader(), 6)
        self.cluster.clock.advance(1)
        fenced, damaged = self.followers()
        for name in self.cluster.names:
            self.cluster.crash(name, power_loss=False)
        self.assertEqual(1, damage_entry(self.cluster, damaged, random.Random(3)))
        store_fence(self.cluster.nodes[fenced].disk, 1)
        self.cluster.start(fenced)
        self.assertTrue(self.replica(fenced).quarantine.is_fenced)
        self.cluster.start(damaged)
        self.wait(lambda: self.cluster.nodes[damaged].raft is not None)
        self.assertEqual(1, self.cluster.allowed_failures.counts["repaired logs"])

    @marks.long
    def test_flipped_bit_in_a_snapshot(self) -> None:
        """A node with a damaged snapshot starts from the previous one or not at all, but never with a wrong state."""
        for seed in range(20):
            self.setUp()
            self.write(self.leader(), 30)
            name = self.followers()[0]
            self.cluster.crash(name, power_loss=False)
            flip_bits(self.cluster, name, random.Random(seed))
            self.cluster.start(name)
            self.cluster.clock.advance(3)
            if self.cluster.nodes[name].is_up:
                self.assertEqual(self.replica(name).status()["digest"], self.replica(self.leader()).status()["digest"])
            else:
                self.assertIn(name, self.cluster.allowed_failures.out_of_service)

    def test_two_voters(self) -> None:
        """No bit flips while the third node does not vote, since the quorum then needs both other disks."""
        leader, (voter, learner) = self.leader(), self.followers()
        self.replica(leader).change_members({"demote": [learner]})
        self.wait(lambda: learner not in self.cluster.committed_configuration().voters)
        self.cluster.crash(voter, power_loss=False)
        self.assertEqual(flip_bits(self.cluster, voter, random.Random(1)), 0)

    def test_faults_undo_themselves(self) -> None:
        """Disks work again after their faults have ended."""
        disk = MemoryDisk()
        for fault in (fail_operations, fill_up):
            undo = fault(disk, random.Random(1))
            undo()
            disk.open("f", create=True).write_at(0, b"x" * 10_000)
            disk.sync_folder("")
