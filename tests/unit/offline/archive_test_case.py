"""Writes the snapshots and archives of an old cluster, for tests of restores."""

from collections.abc import Sequence

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.commands import Command, pack_batch, put
from raftkv.offline.archive_replay import RebuiltState, ReplayTarget, StoredFile, rebuild_state
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.snapshot.log_archive import ArchiveFolder
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.testing.disk import MemoryDisk

OLD = "0123456789abcdef" * 2


def commands_of(index: int) -> list[Command]:
    """Return the commands of entry ``index``: two puts, so that entry n ends with revision 2 n."""
    return [put(b"k%d" % index, b"v%d" % index), put(b"last", b"%d" % index)]


def entry_at(index: int, term: int = 1, commands: Sequence[Command] | None = None) -> Entry:
    """Return an entry that a leader made at second ``index``."""
    payload = pack_batch(index * 1000, index * 1000, commands_of(index) if commands is None else commands)
    return Entry(index=index, term=term, kind=EntryKind.COMMANDS, payload=payload)


def quietly(what: str, done: int, of: int) -> None:
    """Ignore the progress."""


class BackupTestCase(SynchronousTestCase):
    """An old cluster's disk with snapshots, and archives of its nodes."""

    def setUp(self) -> None:
        self.old = MemoryDisk("/old")
        self.old.make_folder("snapshots")
        self.archive = MemoryDisk("/archive")

    def snapshot(self, index: int, *, term: int = 1, history: str = "") -> StoredFile:
        """Write the snapshot of the state after entry ``index``.

        :param history: its id and the incarnations of its members, separated by spaces.
        """
        store = Store()
        for number in range(1, index + 1):
            store.apply(number, entry_at(number).payload)
        history_id, *incarnations = history.split(" ")
        configuration = Configuration(members={name: Member(id=name, incarnation=name) for name in incarnations})
        meta = SnapshotMeta(index=index, term=term, configuration=configuration, configuration_index=0)
        marks = {"history_id": lambda: history_id} if history else {}
        writer = SnapshotDirectory(self.old, cluster_id=OLD, unreadable=self.refuse, **marks).create(
            meta, store.revision
        )
        for chunk in store.capture():
            writer.write(chunk)
        return StoredFile(disk=self.old, file=f"snapshots/{writer.commit().name}")

    def directory(self, disk: MemoryDisk) -> SnapshotDirectory:
        """Return the folder of snapshots of the old cluster."""
        return SnapshotDirectory(disk, cluster_id=OLD, unreadable=self.refuse)

    def refuse(self, error: BaseException) -> None:
        """Nothing that is read here is damaged unless a test says so."""
        raise error

    def archived(
        self,
        first: int,
        last: int,
        *,
        node: str = "n1",
        previous_term: int = 1,
        term: int = 1,
        cluster: str = OLD,
        entries: Sequence[Entry] | None = None,
        history: str = "",
    ) -> str:
        """Put entries into the archive; return the path of their file."""
        folder = ArchiveFolder(self.archive, cluster_id=cluster, node_id=node)
        history_id, *incarnations = history.split(" ")
        marks = {"history_id": history_id, "incarnations": incarnations} if history else {}
        writer = folder.begin(first_index=first, previous_term=previous_term if first > 1 else 0, **marks)
        for entry in entries or [entry_at(number, term) for number in range(first, last + 1)]:
            writer.write([entry])
        return f"{cluster}/{node}/{writer.commit().name}"

    def rebuild_state(self, base: StoredFile | None = None, **target: int) -> RebuiltState:
        """Make a state of the past."""
        return rebuild_state(base=base, archives=[self.archive], target=ReplayTarget(**target), progress=quietly)

    def assert_refused(
        self, error: type[Exception], *parts: str, base: StoredFile | None = None, **target: int
    ) -> None:
        """Check that a state of the past is refused with these words."""
        message = str(self.assertRaises(error, self.rebuild_state, base, **target))
        for part in parts:
            self.assertIn(part, message)
