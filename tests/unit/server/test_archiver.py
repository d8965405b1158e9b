"""Archiving a node's log: the entries, the schedule and errors."""

import dataclasses
import errno
import gc
import random
import sys
from contextlib import closing
from typing import Any

from twisted.internet.defer import Deferred, fail
from twisted.internet.task import Clock

from raftkv.config import NodeConfig
from raftkv.errors import ConfigurationError, Conflict, NotFound, ShuttingDown, SnapshotFailed
from raftkv.kvstore.commands import put
from raftkv.membership.history_identity import HistoryKeeper
from raftkv.offline.archive_replay import RebuiltState, ReplayTarget, StoredFile, rebuild_state
from raftkv.persistence.data_directory import HISTORY_FILE
from raftkv.server.snapshots.log_archiver import ArchiveEnvironment
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.worker import ClockWorker
from tests import marks
from tests.unit.server.replica_test_case import ReplicaTestCase

INTERVAL_SECONDS = 2.0


class ArchivingTestCase(ReplicaTestCase):
    """A node alone that archives its log every two seconds, in files of 3000 bytes."""

    config = dataclasses.replace(
        ReplicaTestCase.config,
        archive_dir="archive",
        archive_interval_seconds=INTERVAL_SECONDS,
        archive_max_lag_bytes=40_000,
    )

    def setUp(self) -> None:
        self.archive = MemoryDisk("/archive")
        super().setUp()
        self.run_for(3)

    def more_surroundings(self) -> dict[str, Any]:
        self.archive_worker = ClockWorker(self.clock, lambda items: 0.002)
        archive = ArchiveEnvironment(disk=self.archive, worker=self.archive_worker, file_bytes=3000)
        return {"archive": archive, "trailing_entries": 5, "min_log_bytes": 0}

    @property
    def archiver(self) -> Any:
        """The one that is tested."""
        assert self.replica.archiver is not None
        return self.replica.archiver

    @property
    def folder(self) -> str:
        """The location of the archive's files."""
        return f"{self.replica.identity.cluster_id}/a"

    def names(self) -> list[str]:
        """Return the files of the archive."""
        return self.archive.names(self.folder)

    def ranges(self) -> list[tuple[int, int]]:
        """Return which entries the files hold."""
        found = [name.split("-") for name in self.names() if name.endswith(".entries")]
        return [(int(first), int(last)) for first, last, _ in found]

    def write_some(self, count: int, size: int = 200) -> None:
        """Write entries, one after the other."""
        for number in range(count):
            self.write(put(b"k%d" % (number % 7), b"%d " % number + b"v" * size))
            self.run_for(0.02)

    def rebuilt(self) -> RebuiltState:
        """Make the state that the archive holds."""
        return rebuild_state(base=None, archives=[self.archive], target=ReplayTarget(), progress=lambda *_: None)

    def assert_complete(self) -> None:
        """Check that the archive contains the state of the node."""
        self.run_for(INTERVAL_SECONDS + 1)
        store = self.replica.state_machine.store
        rebuilt = self.rebuilt().store
        self.assertEqual((rebuilt.applied_index, rebuilt.digest()), (store.applied_index, store.digest()))

    def restart(self) -> None:
        """End this life in order, and begin another."""
        self.successResultOf(self.stop())
        self.start()
        self.run_for(3)

    def crash(self) -> None:
        self.archive_worker.crash()
        super().crash()

    def assert_no_alarm(self) -> None:
        """Check that all is well."""
        self.assertEqual(self.replica.status()["alarms"], [])


class TimingTests(ArchivingTestCase):
    """The content of the archive, and when it is written."""

    def test_interval(self) -> None:
        """Whatever is committed is archived within the interval, and nothing new makes no file."""
        self.run_for(5)
        before = len(self.names())
        self.run_for(10)
        self.assertEqual(len(self.names()), before)
        self.write(put(b"k", b"v"))
        self.run_for(1)
        for number in range(3):
            self.write(put(b"k", b"%d" % number))
            self.run_for(0.1)
        self.assertEqual(len(self.names()), before)
        self.run_for(INTERVAL_SECONDS)
        self.assertEqual(len(self.names()), before + 1)
        self.assertEqual(self.replica.status()["archived_index"], self.replica.status()["applied_index"])
        self.assert_complete()
        self.assert_no_alarm()

    def test_much(self) -> None:
        """A long log makes several files, without waiting for the interval; they follow each other without a gap."""
        self.write_some(60)
        self.run_for(0.6)
        ranges = self.ranges()
        self.assertGreater(len(ranges), 3)
        self.assertEqual([first for first, _ in ranges], [1, *(last + 1 for _, last in ranges[:-1])])
        self.assert_complete()
        counters = self.replica.counters()
        self.assertEqual(counters["archived_entries"], self.replica.status()["archived_index"])
        self.assertEqual(counters["archive_files"], len(self.names()))

    def test_only_what_is_committed(self) -> None:
        """An entry that is on our disk and not committed does not go there: another may take its place."""
        self.write_some(3)
        self.run_for(INTERVAL_SECONDS + 1)
        node = self.replica.driver.node
        before = self.ranges()
        self.patch(type(node), "commit_index", property(lambda _: before[-1][1]))
        self.write(put(b"k", b"w"))
        self.run_for(2 * INTERVAL_SECONDS)
        self.assertGreater(node.stable_index, before[-1][1])
        self.assertEqual(self.ranges(), before)

    def test_now(self) -> None:
        """On request everything that is committed goes there at once."""
        self.write_some(3)
        self.run_for(INTERVAL_SECONDS + 1)
        self.write_some(1)
        self.run_for(0.1)
        asked = self.replica.backups.archive()
        self.assertNoResult(asked)
        self.run_for(0.2)
        facts = self.successResultOf(asked)
        self.assertEqual(facts["archived_index"], self.replica.status()["applied_index"])
        self.assertEqual((facts["lag_bytes"], facts["failure"]), (0, None))
        again = self.replica.backups.archive()
        self.run_for(0.1)
        self.assertEqual(self.successResultOf(again), facts)

    def test_continues_after_a_restart(self) -> None:
        """After a stop or a power failure, archiving continues after the last archived entry."""
        self.write_some(20)
        self.restart()
        self.write_some(10)
        self.archive.lose_power_after(3)
        self.run_for(INTERVAL_SECONDS + 1)
        self.crash()
        self.archive.crash(random.Random(5))
        self.start()
        self.run_for(3)
        self.write_some(10)
        self.assert_complete()
        self.assertEqual(self.ranges(), sorted(set(self.ranges())))
        self.assertNotIn(".tmp", " ".join(self.names()))
        self.assert_no_alarm()

    def test_stop(self) -> None:
        """A stop archives all acknowledged writes."""
        self.write_some(3)
        store = self.replica.state_machine.store
        self.successResultOf(self.stop())
        self.assertEqual(self.rebuilt().store.digest(), store.digest())

    def test_stopped_in_between(self) -> None:
        """A stop gives up an archive that hangs, and leaves no timers; pending requests fail."""
        self.write_some(10)
        self.archive_worker.stall()
        asked = self.replica.backups.archive()
        self.run_for(0.1)
        stopping = self.stop()
        self.run_for(11)
        self.failureResultOf(asked, ShuttingDown)
        self.archive_worker.resume()
        self.run_for(0.1)
        self.successResultOf(stopping)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.failureResultOf(self.replica.backups.archive(), ShuttingDown)


@marks.long
class TroubleTests(ArchivingTestCase):
    """An archive that cannot be written."""

    def test_no_directory(self) -> None:
        """A missing directory is not created: an alarm is raised, writes continue, and the alarm ends when the
        directory exists.
        """
        self.archive._folders.clear()
        self.write_some(5)
        self.run_for(INTERVAL_SECONDS + 1)
        self.assertEqual(self.replica.status()["alarms"], ["archive_failed"])
        self.assertGreater(self.replica.counters()["archive_failures"], 0)
        self.assertEqual(self.successResultOf(self.asked_now(errors=True)), None)
        self.archive._folders.add("")
        self.run_for(INTERVAL_SECONDS + 1)
        self.assert_no_alarm()
        self.assert_complete()
        self.assertEqual(self.fatal, [])

    def asked_now(self, *, errors: bool) -> Deferred[Any]:
        """Ask for everything to be archived, and wait for the answer."""
        asked = self.replica.backups.archive()
        if errors:
            asked.addErrback(lambda failure: failure.trap(Conflict) and None)
        self.run_for(0.2)
        return asked

    def test_every_operation(self) -> None:
        """An error at any step, or a full disk, loses nothing and stops nothing: the same entries are tried again."""
        for operation, code in (
            ("create", errno.ENOSPC),
            ("truncate", errno.EIO),
            ("write", errno.ENOSPC),
            ("read", errno.EIO),
            ("sync", errno.EIO),
            ("rename", errno.EIO),
            ("sync_folder", errno.EIO),
        ):
            self.asked_now(errors=False)  # so that no periodic attempt begins before the fault is set
            self.write_some(2)
            self.archive.fail_next(operation, self.folder, code=code)
            self.successResultOf(self.asked_now(errors=True))
            self.assertEqual(self.replica.status()["alarms"], ["archive_failed"], operation)
            self.run_for(2 * INTERVAL_SECONDS + 1)
            self.assert_no_alarm()
            self.assert_complete()
        self.assertEqual(self.fatal, [])
        self.assertEqual(self.replica.counters()["archive_gaps"], 0)

    def test_log_waits(self) -> None:
        """The log is not compacted as long as the archive lacks it, and goes once the archive has it."""
        self.archive_worker.stall()
        first = self.replica.status()["first_index"]
        self.write_some(100)
        status = self.replica.status()
        self.assertGreater(status["snapshot_index"], first)
        self.assertLessEqual(status["first_index"], status["archived_index"] + 1)
        self.archive_worker.resume()
        self.run_for(3)
        self.assertGreater(self.replica.status()["first_index"], status["first_index"])
        self.assert_complete()
        self.assertEqual(self.replica.counters()["archive_gaps"], 0)

    def test_disk_nearly_full(self) -> None:
        """If the disk is nearly full and the archive hangs, the log is compacted: a full disk would stop the node."""
        self.archive_worker.stall()
        self.write_some(60)
        first = self.replica.status()["first_index"]
        self.patch(type(self.replica.driver.node), "disk_lacks_room", property(lambda _: True))
        self.write_some(60)
        self.assertEqual(self.replica.status()["first_index"], first)
        self.run_for(11)
        self.assertGreater(self.replica.status()["first_index"], first)
        self.assertIn("archive_behind", self.replica.status()["alarms"])

    def test_log_exceeds_its_limit(self) -> None:
        """If the unarchived log exceeds its limit, it is compacted with an alarm, and a snapshot replaces the missing
        entries.
        """
        self.archive_worker.stall()
        self.write_some(250)
        self.run_for(11)
        status = self.replica.status()
        self.assertIn("archive_behind", status["alarms"])
        self.assertGreater(status["first_index"], status["archived_index"] + 1)
        self.archive_worker.resume()
        self.run_for(3)
        gaps = self.replica.counters()["archive_gaps"]
        self.assertGreater(gaps, 0)
        self.assert_no_alarm()
        self.assertEqual(len([name for name in self.names() if name.endswith(".snapshot")]), gaps)
        self.assert_complete()
        rebuilt = self.rebuilt()
        self.assertTrue(rebuilt.base.endswith(".snapshot"), rebuilt.base)
        # Everybody who looks for the alarm finds it in the log, too.
        self.assertEqual(self.fatal, [])

    def test_gap_without_a_snapshot(self) -> None:
        """While no snapshot can be copied, the gap has its own alarm."""
        self.archive_worker.stall()
        self.write_some(250)
        self.run_for(11)
        self.patch(self.archiver, "_may_copy", lambda: False)
        self.archive_worker.resume()
        self.run_for(3)
        self.assertEqual(self.replica.status()["alarms"], ["archive_behind", "archive_failed", "archive_gap"])
        self.patch(self.archiver, "_may_copy", lambda: True)
        self.run_for(INTERVAL_SECONDS + 1)
        self.assert_no_alarm()
        self.assert_complete()

    def test_gap_while_an_engine_loads(self) -> None:
        """An engine that is still loading a snapshot is no failure of the archive; one without space is."""
        self.archive_worker.stall()
        self.write_some(250)
        self.run_for(11)
        self.archive_worker.resume()
        for error, is_failure in ((Conflict("restoring"), False), (SnapshotFailed("no space"), True)):
            self.patch(self.archiver, "_export", lambda index, error=error: fail(error))
            self.run_for(INTERVAL_SECONDS + 1)
            self.assertEqual("archive_failed" in self.replica.status()["alarms"], is_failure)

    def test_moved_away(self) -> None:
        """Files that the operator has taken elsewhere are not missed; another life begins with a snapshot."""
        self.write_some(120)
        self.run_for(INTERVAL_SECONDS + 1)
        self.archive = MemoryDisk("/archive")
        self.restart()
        self.write_some(3)
        self.assert_complete()
        self.assertEqual(len([name for name in self.names() if name.endswith(".snapshot")]), 1)
        self.assert_no_alarm()

    def test_damaged_file(self) -> None:
        """A file with a damaged end is ignored: its entries are archived again, or replaced by a snapshot."""
        self.write_some(5)
        self.run_for(INTERVAL_SECONDS + 1)
        name = self.names()[-1]
        self.archive.flip_bit(f"{self.folder}/{name}", len(self.archive.read(f"{self.folder}/{name}")) - 1)
        self.restart()
        self.write_some(1)
        self.assert_complete()

    def test_another_history(self) -> None:
        """An archive whose last entry is not that of our log is left alone."""
        self.write_some(5)
        self.run_for(INTERVAL_SECONDS + 1)
        self.successResultOf(self.stop())
        before = self.names()
        node_term = type(self.replica.driver.node).term_at
        last = self.ranges()[-1][1]
        self.start()
        self.patch(
            type(self.replica.driver.node),
            "term_at",
            lambda node, index: 99 if index == last else node_term(node, index),
        )
        self.run_for(INTERVAL_SECONDS + 1)
        self.assertEqual(self.replica.status()["alarms"], ["archive_failed"])
        self.assertIn("a different log", self.archiver.facts()["failure"])
        self.assertEqual(self.names(), before)
        self.assertIsNone(self.archiver.position)

    def test_entry_that_will_be_replaced(self) -> None:
        """An uncommitted entry with another term than the archive's, as on an old copy of a disk, raises no alarm."""
        self.write_some(5)
        self.run_for(INTERVAL_SECONDS + 1)
        self.successResultOf(self.stop())
        node_class, last = type(self.replica.driver.node), self.ranges()[-1][1]
        self.start()
        self.patch(type(self.archiver), "_target", last - 1)
        term_at = node_class.term_at
        self.patch(node_class, "term_at", lambda node, index: 99 if index == last else term_at(node, index))
        self.run_for(INTERVAL_SECONDS + 1)
        self.assert_no_alarm()

    def test_crash_while_a_snapshot_is_copied(self) -> None:
        """Collecting a node that has crashed during the copy of a snapshot raises no exception."""
        self.write_some(120)
        self.run_for(INTERVAL_SECONDS + 1)
        self.archive = MemoryDisk("/archive")
        self.successResultOf(self.stop())
        self.start()
        while not self.replica.archiver._directory._pinned or not self.archive_worker.is_busy:
            self.clock.advance(0.001)
        ignored: list[Any] = []
        gc.collect()
        self.patch(sys, "unraisablehook", ignored.append)
        self.crash()
        self.clock, self.disk = Clock(), MemoryDisk()  # both refer to the node
        self.start()
        gc.collect()
        self.assertEqual([each.exc_value for each in ignored], [])


class HistoryTests(ArchivingTestCase):
    """A node that is founded again with the same cluster id, as with ``raft.peers``."""

    def setUp(self) -> None:
        self.ids = ["ab" * 16, "01" * 16]  # of the cluster, and of the data directory
        super().setUp()
        self.write_some(12)
        self.run_for(INTERVAL_SECONDS + 1)

    def make_id(self) -> str:
        return self.ids.pop(0)

    def found_again(self) -> None:
        """Start the node with an empty disk."""
        self.successResultOf(self.stop())
        self.ids, self.disk = ["ab" * 16, "02" * 16], MemoryDisk()
        self.start()
        self.run_for(3)

    def move_folder(self, to: str) -> None:
        """Move the node's files to another folder of the archive."""
        self.archive.make_folder(to)
        for name in self.names():
            self.archive.rename(f"{self.folder}/{name}", f"{to}/{name}")

    def backup(self) -> StoredFile:
        """Save a backup."""
        opening = self.replica.backups.open("linearizable")
        self.run_for(0.5)
        reading = self.successResultOf(opening).read(0, 10**6)
        self.run_for(0.1)
        disk = MemoryDisk("/backup")
        disk.replace("file", self.successResultOf(reading))
        return StoredFile(disk=disk, file="file")

    def test_founded_again(self) -> None:
        """The node writes nothing and raises the alarm, however long its log gets, until the old files are gone."""
        before = self.names()
        self.found_again()
        for count in (2, 60):
            self.write_some(count)
            asked = self.replica.backups.archive()
            self.run_for(INTERVAL_SECONDS + 1)
            self.assertEqual(self.replica.status()["alarms"], ["archive_failed"])
            self.assertIn("out of raft.archiveDir", str(self.failureResultOf(asked, Conflict).value))
            self.assertEqual(self.names(), before)
        for name in before:
            self.archive.remove(f"{self.folder}/{name}")
        self.run_for(INTERVAL_SECONDS + 1)
        self.assert_no_alarm()
        self.assert_complete()

    def test_renamed_folder(self) -> None:
        """A backup is continued only with the files of its own history; without one, the archive is refused."""
        old_backup, old_digest = self.backup(), self.replica.state().digest()
        self.move_folder(f"{self.folder}.old")
        self.found_again()
        self.write(put(b"new", b"1"))
        backup = self.backup()
        self.write(put(b"newer", b"2"))
        self.run_for(INTERVAL_SECONDS + 1)
        for base, digest in ((backup, self.replica.state().digest()), (old_backup, old_digest)):
            rebuilt = rebuild_state(base=base, archives=[self.archive], target=ReplayTarget(), progress=lambda *_: None)
            self.assertEqual(rebuilt.store.digest(), digest)
        self.assertIn("another history", str(self.assertRaises(ConfigurationError, self.rebuilt)))

    def test_replaced_id(self) -> None:
        """A history that gets another id continues its archive, which is restored as one."""
        first_id = self.replica.status()["history_id"]
        self.disk.remove(HISTORY_FILE)
        self.restart()
        self.assertNotEqual(self.replica.status()["history_id"], first_id)
        self.write_some(3)
        self.assert_complete()
        self.assert_no_alarm()

    def test_history_not_known_yet(self) -> None:
        """A node without an id neither continues the archive nor raises the alarm, and answers a request at once."""
        before = self.names()
        self.patch(HistoryKeeper, "_create", lambda keeper: None)
        self.found_again()
        asked = self.replica.backups.archive()
        self.run_for(0.1)
        self.assertIn("does not know its history yet", str(self.failureResultOf(asked, Conflict).value))
        self.assertEqual(self.names(), before)
        self.assert_no_alarm()
        self.replica.identity.history.adopt(self.first_id())  # as the successor of a lost machine does
        self.run_for(INTERVAL_SECONDS + 1)
        self.assertEqual(self.archiver.position, self.ranges()[-1][1])
        self.assert_no_alarm()

    def first_id(self) -> str:
        """Return the history id in the archive."""
        with closing(StoredFile(disk=self.archive, file=f"{self.folder}/{self.names()[0]}").open_entries()) as reader:
            return reader.info.head.history_id


@marks.long
class LastAttemptTests(ArchivingTestCase):
    """An archive that is rarely due, when the log cannot wait for it."""

    config = dataclasses.replace(ArchivingTestCase.config, archive_interval_seconds=600.0)

    def more_surroundings(self) -> dict[str, Any]:
        surroundings = super().more_surroundings()
        return surroundings | {"archive": dataclasses.replace(surroundings["archive"], file_bytes=10**6)}

    def assert_no_gap(self) -> None:
        self.archiver.archive_now()
        self.run_for(1)
        self.assertEqual(self.ranges()[0][0], 1)
        self.assertEqual([name for name in self.names() if name.endswith(".snapshot")], [])
        self.assertEqual(self.replica.counters()["archive_gaps"], 0)
        self.assertGreater(self.replica.status()["first_index"], 20)

    def test_disk_nearly_full(self) -> None:
        """On a nearly full disk, the log is archived at once, and then compacted."""
        self.patch(type(self.replica.driver.node), "disk_lacks_room", property(lambda _: True))
        self.write_some(60)
        self.run_for(3)
        self.assertGreater(self.replica.status()["first_index"], 20)
        self.assert_no_gap()

    def test_small_limit(self) -> None:
        """If the lag exceeds its limit before the archive is due, the log is archived at once."""
        self.write_some(100, size=1000)
        self.assert_no_gap()

    def test_failed_attempt(self) -> None:
        """If that attempt fails, the log is compacted without further delay."""
        self.patch(type(self.replica.driver.node), "disk_lacks_room", property(lambda _: True))
        for _ in range(100):
            self.archive.fail_next("write", self.folder)
        self.write_some(60)
        self.run_for(3)
        self.assertIn("archive_behind", self.replica.status()["alarms"])
        self.assertGreater(self.replica.status()["first_index"], 20)

    def test_slower_than_writes(self) -> None:
        """If the lag grows by the limit once more during that attempt, the log is compacted."""
        self.patch(self.archiver, "_file_bytes", 3000)
        self.archive_worker.stall()
        self.write_some(100, size=1000)
        self.run_for(1)
        self.assertGreater(self.replica.status()["first_index"], 20)


@marks.long
class LongIntervalTests(ArchivingTestCase):
    """Neither the interval nor the size of a file is reached."""

    config = dataclasses.replace(ArchivingTestCase.config, archive_interval_seconds=3600)

    def more_surroundings(self) -> dict[str, Any]:
        surroundings = super().more_surroundings()
        return {**surroundings, "archive": dataclasses.replace(surroundings["archive"], file_bytes=1 << 20)}

    def test_compaction_does_not_wait(self) -> None:
        """Entries that the log would remove are archived at once, so that an archive does not make the log longer."""
        self.write_some(100)
        self.run_for(3)
        status = self.replica.status()
        self.assertGreater(status["first_index"], 20)
        self.assertLessEqual(status["first_index"], status["archived_index"] + 1)


@marks.long
class WithoutArchiveTests(ReplicaTestCase):
    """A node that archives nothing."""

    config = NodeConfig(node_id="a", data_dir="memory")

    def test_not_found(self) -> None:
        """It says so, shows nothing about it, and compacts its log as ever."""
        self.run_for(3)
        self.failureResultOf(self.replica.backups.archive(), NotFound)
        self.assertNotIn("archived_index", self.replica.status())
        self.assertNotIn("archive_files", self.replica.counters())
