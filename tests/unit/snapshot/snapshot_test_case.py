"""The base class for tests of snapshot files on a disk in memory."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import CorruptData
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.testing.disk import MemoryDisk

CONFIGURATION = Configuration(
    members={"a": Member(id="a", incarnation="f0", raft_addr="h:1"), "b": Member(id="b")},
    voters=frozenset({"a"}),
    outgoing_voters=frozenset({"a", "b"}),
)
CHUNKS = [b"first" * 100, b"", bytes(range(256)) * 4]


def meta_at(index: int, term: int = 2) -> SnapshotMeta:
    """Make the meta of a snapshot."""
    return SnapshotMeta(index=index, term=term, configuration=CONFIGURATION, configuration_index=3)


class SnapshotTestCase(SynchronousTestCase):
    """A folder of snapshots on a disk in memory."""

    def setUp(self) -> None:
        self.disk = MemoryDisk("/data/a")
        self.disk.make_folder("snapshots")
        self.unreadable: list[CorruptData] = []
        self.directory = self.directory_on(self.disk)

    def directory_on(self, disk: MemoryDisk, cluster_id: str = "c1") -> SnapshotDirectory:
        """Return the folder of another disk."""
        return SnapshotDirectory(disk, cluster_id=cluster_id, unreadable=self.unreadable.append)

    def take(self, index: int, chunks: list[bytes] = CHUNKS) -> SnapshotInfo:
        """Write a snapshot."""
        writer = self.directory.create(meta_at(index), revision=index * 10)
        for chunk in chunks:
            writer.write(chunk)
        return writer.commit()

    def spoil(self, info: SnapshotInfo, offset: int = 200) -> None:
        """Flip a bit of a snapshot."""
        self.disk.flip_bit(f"snapshots/{info.name}", offset)
