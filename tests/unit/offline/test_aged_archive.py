"""Restores from an archive that has many files from before the backup, or a damaged one."""

from contextlib import closing

from raftkv.access.reads.audit_trail import AuditQuery
from raftkv.errors import ConfigurationError, CorruptData
from raftkv.offline.archive_audit import archived_entries
from raftkv.offline.archive_replay import StoredFile
from raftkv.snapshot.log_archive import TAIL, ArchiveFolder
from raftkv.testing.disk import MemoryDisk, MemoryFile
from tests import marks
from tests.support.executed_lines import executed_lines
from tests.unit.offline.archive_test_case import OLD, BackupTestCase, quietly


class WatchedDisk(MemoryDisk):
    """A disk that notes which files are opened for reading."""

    def __init__(self) -> None:
        super().__init__("/archive")
        self.opened: set[str] = set()

    def open(self, name: str, create: bool = False) -> MemoryFile:
        if not create:
            self.opened.add(name)
        return super().open(name, create)


class AgedTestCase(BackupTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.archive = WatchedDisk()

    def index_after(self, base: StoredFile | None = None, **target: int) -> int:
        """Return the last entry of a restored state."""
        return self.rebuild_state(base, **target).store.applied_index

    def audit(self) -> None:
        """Read the whole audit trail; it is empty, since the entries have no authors."""
        self.assertEqual(list(archived_entries([self.archive], AuditQuery(), quietly)), [])


class SkippedFilesTests(AgedTestCase):
    """A restore from a backup opens only the files that it may need."""

    def test_earlier_files(self) -> None:
        """Files that end before the backup's entry are not opened, except the last one of each folder."""
        names = [self.archived(first, first + 1) for first in range(1, 10, 2)]
        gone = [self.archived(index, index, node="gone") for index in (1, 2, 3)]
        place = self.snapshot(6)
        for target, index in (({}, 10), ({"revision": 14}, 7), ({"time_ms": 8000}, 8)):
            self.assertEqual(self.index_after(place, **target), index)
            self.assertEqual(self.archive.opened, {*names[2:], gone[-1]})

    def test_without_a_backup(self) -> None:
        """The audit trail and a restore without a backup open all files."""
        names = {self.archived(index, index) for index in range(1, 5)}
        self.assertEqual((self.index_after(), self.archive.opened), (4, names))
        self.archive.opened.clear()
        self.audit()
        self.assertEqual(self.archive.opened, names)

    def test_time_of_the_backup(self) -> None:
        """The file that ends with the backup's entry shows whether the backup is early enough."""
        for first in (1, 3, 5):
            self.archived(first, first + 1)
        place = self.snapshot(4)
        self.assertEqual(self.index_after(place, time_ms=4000), 4)
        self.assert_refused(ConfigurationError, "is from a later time", base=place, time_ms=3999)

    def test_backup_newer_than_all_files(self) -> None:
        """A backup that is newer than the archive is restored by itself, unless its time would have to be known."""
        self.archived(1, 2)
        self.archived(3, 4)
        place = self.snapshot(6)
        self.assertEqual((self.index_after(place), self.index_after(place, revision=12)), (6, 6))
        self.assert_refused(ConfigurationError, "revision 13 is not in the archive", base=place, revision=13)
        self.assert_refused(ConfigurationError, "may be from a later time", base=place, time_ms=3500)

    def test_another_cluster(self) -> None:
        """The archive of another cluster is refused, also if all of its files end before the backup."""
        self.archived(1, 2, cluster="ff" * 16)
        self.archived(3, 4, cluster="ff" * 16)
        for index in (3, 6):
            self.assert_refused(
                ConfigurationError, f"no entries of cluster {OLD}", "ff" * 16, base=self.snapshot(index)
            )

    def test_gaps(self) -> None:
        """A gap is refused if it includes the entry after the backup, and does not matter if it ends before."""
        self.archived(1, 1)
        self.archived(2, 2)
        self.archived(7, 8)
        self.assert_refused(CorruptData, "entries 6 to 6 are missing", base=self.snapshot(5))
        self.assertEqual(self.index_after(self.snapshot(6)), 8)

    def test_other_terms(self) -> None:
        """A backup with another term than the archive is refused, at the end of a file and within one."""
        for first in (1, 3, 5):
            self.archived(first, first + 1)
        for index in (4, 5):
            self.assert_refused(CorruptData, f"entry {index} has term 1 here", base=self.snapshot(index, term=2))

    def lines_of_restore(self, *, before: int, since: int) -> int:
        """Return the executed lines of a restore to a time, with so many files before and since the backup."""
        self.archive = WatchedDisk()
        for index in range(101 - before, 101 + since):
            self.archived(index, index)
        place = self.snapshot(100)
        return executed_lines(
            lambda: self.assertEqual(self.index_after(place, time_ms=(100 + since) * 1000), 100 + since)
        )

    def test_work_for_earlier_files(self) -> None:
        """A file from before the backup costs only the few lines that list it."""
        self.assertLess(self.lines_of_restore(before=100, since=2) - self.lines_of_restore(before=1, since=2), 99 * 15)

    @marks.long
    def test_work_for_later_files(self) -> None:
        """Ten times as many files since the backup cost at most ten times as much."""
        fixed, few, many = (self.lines_of_restore(before=1, since=since) for since in (1, 21, 201))
        self.assertLess(many - fixed, 10.1 * (few - fixed))


class DamagedFileTests(AgedTestCase):
    """A damaged file is replaced by a valid copy, or named in the error."""

    def damage(self, name: str) -> None:
        """Damage a file between its head and its tail, in the last frame of an archive file."""
        self.archive.flip_bit(name, len(self.archive.read(name)) - TAIL.size - 30)

    def archived_snapshot(self, index: int, node: str) -> str:
        """Put a snapshot into the archive; return the path of its file."""
        folder = ArchiveFolder(self.archive, cluster_id=OLD, node_id=node)
        with closing(self.snapshot(index).open_snapshot()) as reader:
            return f"{folder.path}/{folder.copy_base(reader).name}"

    def test_entry_of_the_backup(self) -> None:
        """The backup's time comes from another node's copy, whichever node has the damaged one."""
        place = self.snapshot(3)
        for damaged in (0, 1):
            self.archive = WatchedDisk()
            names = [self.archived(1, 3, node=node) for node in ("n1", "n2")]
            self.archived(4, 6)
            self.damage(names[damaged])
            self.assertEqual([self.index_after(place, time_ms=time_ms) for time_ms in (3000, 5000)], [3, 5])
            self.assert_refused(ConfigurationError, "is from a later time", base=place, time_ms=2999)

    def test_only_copy_of_entries(self) -> None:
        """Without a valid copy, the error says which file to move away, and that this may lose writes."""
        first, last = self.archived(1, 3), self.archived(4, 6)
        place = self.snapshot(3)
        self.damage(first)
        self.assert_refused(CorruptData, first, "no valid copy of entry 3; move this file", base=place, time_ms=5000)
        self.archive.remove(first)
        self.assertEqual(self.index_after(place, time_ms=5000), 5)
        self.damage(last)
        self.assert_refused(CorruptData, last, "no valid copy of entry 4; move this", "may lose writes", base=place)

    def test_damage_after_a_gap(self) -> None:
        """A damaged last file shows that entries are missing before it, to a restore and to the audit trail."""
        self.archived(1, 2)
        last = self.archived(5, 6)
        image = self.archive.read(last)
        for damaged in (b"", image[:-9], image[:-9] + bytes(9)):
            self.archive.replace(last, damaged)
            self.assert_refused(CorruptData, last, "no valid copy of entry 3")
            self.assertRaises(CorruptData, self.audit)
        self.assertEqual(self.index_after(revision=4), 2)
        self.archived(3, 6, node="n2")
        self.assertEqual(self.index_after(), 6)

    def test_no_readable_file_of_the_cluster(self) -> None:
        """A damaged file does not make the folder of another cluster acceptable."""
        self.archived(1, 1, cluster="ff" * 16)
        last = self.archived(2, 2, cluster="ff" * 16)
        self.archive.replace(last, self.archive.read(last)[:-9])
        self.assert_refused(CorruptData, last, base=self.snapshot(3))

    def test_snapshot(self) -> None:
        """A restore and the audit trail use another node's copy of a damaged snapshot."""
        for damaged in (0, 1):
            self.archive = WatchedDisk()
            names = [self.archived_snapshot(4, node) for node in ("n1", "n2")]
            entries = self.archived(5, 6)
            self.damage(names[damaged])
            rebuilt = self.rebuild_state()
            self.assertEqual((rebuilt.base, rebuilt.store.revision), (f"/archive/{names[1 - damaged]}", 12))
            self.archive.opened.clear()
            self.audit()
            self.assertEqual(self.archive.opened, {*names, entries})

    def test_only_copy_of_a_snapshot(self) -> None:
        """An older snapshot, which may lose writes, is used only after the damaged one is moved away."""
        self.archived_snapshot(2, "n1")
        self.archived(3, 4)
        name = self.archived_snapshot(7, "n2")
        self.damage(name)
        self.assert_refused(CorruptData, name, "no valid copy of this snapshot; move this file away")
        self.archive.remove(name)
        self.assertEqual(self.index_after(), 4)
