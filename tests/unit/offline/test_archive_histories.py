"""Restores from archives with files of several histories, or of one history with several ids.

A history is written as its id, followed by the incarnations of its members.
"""

from contextlib import closing

from raftkv.access.reads.audit_trail import AuditQuery
from raftkv.errors import ConfigurationError
from raftkv.offline.archive_audit import archived_entries
from raftkv.snapshot.log_archive import ArchiveFolder
from tests.unit.offline.archive_test_case import OLD, BackupTestCase, quietly

OWN, TRIAL = "own a b c", "trial x y z"


class HistoryTests(BackupTestCase):
    def last_index(self, *, backup: str | None) -> int:
        """Return the last entry of a restore, from a backup of entry 2 with this history, or from none."""
        return self.rebuild_state(None if backup is None else self.snapshot(2, history=backup)).store.applied_index

    def test_backup_chooses(self) -> None:
        """The files of another history are ignored, although they reach further."""
        self.archived(1, 9, node="n1.old", history=TRIAL)
        self.archived(1, 5, history=OWN)
        self.assertEqual(self.last_index(backup=OWN), 5)
        self.assertEqual(self.last_index(backup=TRIAL), 9)

    def test_only_another_history(self) -> None:
        """An archive with only another history is refused with its folders, also if it ends before the backup."""
        self.archived(1, 1, history=TRIAL)
        self.archived(1, 1, node="n2", history=TRIAL)
        folders = f"/archive/{OLD}/n1, /archive/{OLD}/n2"
        self.assert_refused(ConfigurationError, folders, "than the backup", base=self.snapshot(2, history=OWN))

    def test_nothing_chooses(self) -> None:
        """Two histories are refused without a backup, with one that has no id, and for the audit trail."""
        self.archived(1, 9, node="n1.old", history=TRIAL)
        self.archived(1, 5, history=OWN)
        for base in (None, self.snapshot(2)):
            self.assert_refused(ConfigurationError, "n1.old", "another history", base=base)
        self.assertRaises(ConfigurationError, list, archived_entries([self.archive], AuditQuery(), quietly))

    def test_archived_snapshot(self) -> None:
        """An archived snapshot is not continued with the entries of another history."""
        with closing(self.snapshot(4, history=TRIAL).open_snapshot()) as reader:
            ArchiveFolder(self.archive, cluster_id=OLD, node_id="n1.old").copy_base(reader)
        self.archived(1, 5, history=OWN)
        self.assert_refused(ConfigurationError, "n1.old", "another history")

    def test_without_ids_beside_another_history(self) -> None:
        """A file without an id is not used if it may belong to another history in the archive."""
        self.archived(1, 7, node="n1.old")
        self.archived(8, 9, node="n1.old", history=TRIAL)
        self.archived(1, 5, history=OWN)
        self.assert_refused(ConfigurationError, "n1.old", base=self.snapshot(2, history=OWN))

    def test_with_and_without_ids(self) -> None:
        """Files of one history are combined with those that have no id, whether the backup has one or not."""
        self.archived(1, 3)
        self.archived(4, 5, history=OWN)
        self.archived(6, 7)
        self.assertEqual([self.last_index(backup=backup) for backup in (OWN, "", None)], [7, 7, 7])

    def test_replaced_id_and_machines(self) -> None:
        """One history stays one after its id and then all its machines were replaced."""
        self.archived(1, 3, history="first a b c")
        self.archived(4, 5, history="second a b c")
        self.archived(6, 7, history="second d e f")
        for backup in ("first a b c", "second d e f", None):
            self.assertEqual(self.last_index(backup=backup), 7)

    def test_members_without_incarnations(self) -> None:
        """Members whose incarnations are unknown, as in a restored cluster, connect no histories."""
        self.assertEqual(self.snapshot(2, history="own ").open_snapshot().info.head.marks, {"own"})
