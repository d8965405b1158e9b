"""Files that other programs put into a data directory are neither read nor deleted."""

import os
from contextlib import closing

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon import service_user
from raftkv.errors import ConfigurationError, DamagedLog
from raftkv.offline.backup_restore import refuse_used
from raftkv.persistence import data_directory, own_files
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.hard_state import create_hard_state
from raftkv.persistence.log_repair import LogRepair
from raftkv.persistence.log_segment import segment_name
from raftkv.persistence.segmented_log import create_log
from raftkv.snapshot.log_archive import ArchiveFolder
from raftkv.snapshot.snapshot_directory import snapshot_name
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.unit.engine.engine_test_case import EngineTestCase
from tests.unit.persistence.sample_logs import IDENTITY, SETTINGS, entries, open_log

FOLDERS = ("log", "snapshots", "commits", "engine")
NAMES = (
    *(".DS_Store", "notes.txt", "notes.tmp", "download.partial", ".syncthing.meta.tmp"),
    *(f"._{segment_name(1)}", f"{segment_name(1)}.bak", f"{segment_name(1)[:-8]} (copy).segment"),
    *(f"._{snapshot_name(9, 9)}", f"{snapshot_name(9, 9)}.bak"),
)


def plant(disk, folders=("", *FOLDERS)):
    """Put other files and folders on a disk; return the names of the files."""
    files = [os.path.join(folder, name) for folder in folders for name in NAMES]
    for folder in folders:
        disk.make_folder(os.path.join(folder, "@eaDir"))
        disk.make_folder(os.path.join(folder, "lost+found"))
    for file in files:
        with closing(disk.open(file, create=True)) as opened:
            opened.write_at(0, b"not the node's")
            opened.sync()
    for folder in folders:
        disk.sync_folder(folder)
    return files


class NodeTests(EngineTestCase):
    def use_each_engine(self) -> None:
        for engine in ("rocksdb", "lmdb", "memory"):
            self.restart(engine=engine)
            self.until_ready("n1")
            self.assertEqual(self.write(8), "")
            self.advance(0.4)
            self.write(1)
            self.replica().snapshotter.take()
            self.advance(0.1)

    @marks.long
    def test_ignored_and_kept(self) -> None:
        """A new node starts beside other files, and they outlast its restarts, snapshots and changes of the engine."""
        disk = MemoryDisk("n1")
        files = plant(disk)
        with capturedLogs() as events:
            self.begin(disk=disk, engine="memory")
            self.use_each_engine()
        self.assert_has(self.acknowledged)
        self.assertEqual([disk.read(file) for file in files], [b"not the node's"] * len(files))
        self.assertEqual([line for line in map(formatEvent, events) if "damage" in line or "lost" in line], [])

    def test_own_ones_are_recognised(self) -> None:
        """Each name that a node creates in its folders, and each temporary one, has a pattern, so none is left over."""
        disk, used = MemoryDisk("n1"), set()
        step = disk.step
        self.patch(disk, "step", lambda operation, name, growth=0: (used.add(name), step(operation, name, growth))[1])
        self.begin(disk=disk, engine="memory")
        self.use_each_engine()
        kinds = {"log": own_files.LOG_FILES, "engine": [own_files.TABLES], "": [own_files.TEMPORARY_NOTES]}
        files = [os.path.split(name) for name in used if "/" in name or name.endswith(".tmp")]
        self.assertEqual({folder for folder, _ in files}, {"", *FOLDERS})
        for folder, name in files:
            self.assertTrue(any(kind.fullmatch(name) for kind in kinds.get(folder, own_files.STATE_FILES)), name)

    def test_incomplete_notes(self) -> None:
        """A start removes the incomplete copy of each small file in the data directory."""
        self.begin(disk=(disk := MemoryDisk("n1")), engine="memory")
        files = [f"{name}.tmp" for constant, name in vars(data_directory).items() if constant.endswith("_FILE")]
        for file in files:
            disk.open(file, create=True).close()
        disk.sync_folder("")
        self.restart(engine="memory")
        self.assertEqual(list(filter(disk.exists, files)), [])


class CopiedSegmentTests(SynchronousTestCase):
    """A repaired log begins with a segment that makes all earlier files void."""

    def setUp(self) -> None:
        self.disk = MemoryDisk()
        create_hard_state(self.disk)
        create_log(self.disk, IDENTITY, SETTINGS)
        LogRepair(self.disk, IDENTITY, snapshot=None, settings=SETTINGS).write()
        self.written = list(entries(1, [b"acknowledged"]))

    def copy_and_write(self, name: str) -> None:
        log, _ = open_log(self.disk)
        with closing(self.disk.open(f"log/{name}", create=True)) as copy:
            copy.write_at(0, self.disk.read(f"log/{segment_name(2)}"))
        log.append(self.written)
        log.commit()
        log.close()

    def test_copy_beside_it(self) -> None:
        """A start keeps the segment and its copy, and has the entries that were written after the copy was made."""
        self.copy_and_write(f"{segment_name(2)}.bak")
        self.assertEqual(open_log(self.disk)[1], self.written)
        self.assertEqual(self.disk.names("log"), [segment_name(2), f"{segment_name(2)}.bak"])

    def test_copy_with_the_name_of_a_segment(self) -> None:
        """A copy under the name of a later segment is damage, and is no reason to delete the real segment."""
        self.copy_and_write(segment_name(3))
        self.assertRaises(DamagedLog, open_log, self.disk)
        self.assertIn(segment_name(2), self.disk.names("log"))
        repair = LogRepair(self.disk, IDENTITY, snapshot=None, settings=SETTINGS)
        self.assertIn("contains segment 2, which does not match its name", str(repair.first_damage))
        self.assertTrue(repair.end_is_lost)  # so a node without other members refuses to start


class OtherReaderTests(SynchronousTestCase):
    def test_restore(self) -> None:
        """A directory with other files counts as empty for a restore, and one with a segment does not."""
        disk = MemoryDisk()
        plant(disk)
        refuse_used(disk)
        create_log(disk, IDENTITY, SETTINGS)
        self.assertRaises(ConfigurationError, refuse_used, disk)

    def test_archive(self) -> None:
        """A node removes only its own incomplete files from its archive."""
        disk = MemoryDisk()
        files = plant(disk, ["c1/n1"])
        disk.open(f"c1/n1/{7:020d}.tmp", create=True).close()
        self.assertIsNone(ArchiveFolder(disk, cluster_id="c1", node_id="n1").last())
        self.assertEqual([file for file in (*files, f"c1/n1/{7:020d}.tmp") if disk.exists(file)], files)

    def test_other_owner(self) -> None:
        """A node starts beside another user's ``lost+found``, but not beside another user's segment."""
        root = os.path.abspath(self.mktemp())
        os.makedirs(f"{root}/log/lost+found")
        self.patch(service_user.os, "geteuid", lambda: os.stat(root).st_uid + 1)
        self.patch(service_user, "_may_use", lambda path, mode: "/log/" not in path)
        service_user.refuse_foreign_files(root, ["log"])
        LocalDisk(root).open(f"log/{segment_name(1)}", create=True).close()
        self.assertRaises(ConfigurationError, service_user.refuse_foreign_files, root, ["log"])
