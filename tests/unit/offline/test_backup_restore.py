"""A new cluster out of a backup, and out of an archive up to a point in the past."""

import random
import tracemalloc
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

from raftkv.config import NodeConfig
from raftkv.errors import Compacted, ConfigurationError, CorruptData, InvariantViolation, StorageError
from raftkv.kvstore import Store
from raftkv.kvstore.commands import compact, delete, expire, grant, pack_batch, put
from raftkv.offline.archive_replay import RebuiltState, ReplayTarget, StoredFile, rebuild_state
from raftkv.offline.backup_file import backup_facts
from raftkv.offline.backup_restore import RestoredDirectory, restore
from raftkv.persistence.data_directory import load_meta, open_directory
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.file_access import write_whole
from raftkv.persistence.segmented_log import LogSettings
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.server.node import assemble
from raftkv.snapshot.log_archive import ArchiveFolder
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.testing.disk import MemoryDisk, PowerLoss
from tests import marks
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.cluster import ClusterSettings
from tests.simulator.network import NetworkSettings
from tests.unit.offline.archive_test_case import OLD, BackupTestCase, entry_at, quietly

MARGIN = 1000
SETTINGS = LogSettings(segment_bytes=4096)
NAMES = ("n1", "n2", "n3")


class ReplayTests(BackupTestCase):
    """Replaying entries after a snapshot."""

    def assert_at(self, rebuilt: RebuiltState, index: int) -> None:
        """Check that a state is the one after an entry."""
        twin = Store()
        for number in range(1, index + 1):
            twin.apply(number, entry_at(number).payload)
        self.assertEqual((rebuilt.store.digest(), rebuilt.store.applied_index), (twin.digest(), index))

    def test_to_the_end(self) -> None:
        """All archived entries after the snapshot are applied, and earlier ones skipped."""
        self.archived(1, 4)
        self.archived(5, 9, term=3)
        rebuilt = self.rebuild_state(self.snapshot(6, term=3))
        self.assert_at(rebuilt, 9)
        self.assertEqual((rebuilt.term, rebuilt.replayed, rebuilt.last_time_ms), (3, 3, 9000))
        self.assertEqual(rebuilt.base, f"/old/snapshots/{6:020d}-{3:020d}.snapshot")

    def test_snapshot_alone(self) -> None:
        """Without an archive the snapshot is the state."""
        place = self.snapshot(6)
        self.assert_at(rebuild_state(base=place, archives=[], target=ReplayTarget(), progress=quietly), 6)
        self.assertRaises(
            ConfigurationError, rebuild_state, base=None, archives=[], target=ReplayTarget(), progress=quietly
        )

    def test_to_a_revision(self) -> None:
        """A revision in the middle of an entry is reached exactly; one that is there already needs nothing."""
        self.archived(1, 9)
        place = self.snapshot(3)
        for revision in range(6, 19):
            rebuilt = self.rebuild_state(place, revision=revision)
            self.assertEqual((rebuilt.store.revision, rebuilt.store.applied_index), (revision, (revision + 1) // 2))
            self.assertEqual(rebuilt.store.get(b"last")[0], b"%d" % (revision // 2))  # type: ignore[index]
        self.assert_refused(
            ConfigurationError, "revision 19", "ends with entry 9, revision 18", base=place, revision=19
        )
        self.assert_refused(ConfigurationError, place.path, "later than 5", base=place, revision=5)

    def test_revision_within_a_command(self) -> None:
        """A revision that no state between two commands has is refused, with those next to it."""
        made = [grant(1000), grant(1000), put(b"a", b"", lease=1), put(b"b", b"", lease=2)]
        self.archived(1, 1, entries=[entry_at(1, commands=made)])
        expiring = Entry(index=2, term=1, kind=EntryKind.COMMANDS, payload=entry_at(9, commands=[expire(9)]).payload)
        self.archived(2, 2, entries=[expiring])
        self.assert_refused(ConfigurationError, "revision 3", "from revision 2 to 4", revision=3)

    def test_to_a_time(self) -> None:
        """The last entry that a leader made at that time or before is the last one applied."""
        self.archived(1, 9)
        place = self.snapshot(3)
        for time_ms, index in ((3000, 3), (6999, 6), (7000, 7), (9000, 9)):
            self.assert_at(self.rebuild_state(place, time_ms=time_ms), index)
        self.assert_refused(ConfigurationError, place.path, "later time", base=place, time_ms=2999)

    def test_time_of_the_snapshot_unknown(self) -> None:
        """A snapshot is refused if the archive does not show that it is early enough."""
        self.archived(4, 9)
        place = self.snapshot(3)
        self.assert_at(self.rebuild_state(place, time_ms=4000), 4)
        self.assert_refused(ConfigurationError, "may be from a later time", base=place, time_ms=3999)

    def test_without_a_snapshot(self) -> None:
        """An archive that begins with the first entry needs none; another uses the best one that lies in it."""
        name = self.archived(1, 4)
        self.archived(5, 9)
        self.assert_at(self.rebuild_state(), 9)
        self.archive.remove(name)
        self.assert_refused(ConfigurationError, "does not begin with entry 1")
        folder = ArchiveFolder(self.archive, cluster_id=OLD, node_id="n2")
        for index in (4, 7):
            self.snapshot(index)
            reader = self.directory(self.old).open_newest()
            assert reader is not None
            folder.copy_base(reader)
            reader.close()
        self.assertTrue(self.rebuild_state().base.endswith("7-00000000000000000001.snapshot"))
        self.assertEqual(self.rebuild_state().replayed, 2)
        self.assertEqual(self.rebuild_state(revision=13).replayed, 3)
        self.assert_at(self.rebuild_state(time_ms=8500), 8)

    def test_snapshot_in_the_archive_alone(self) -> None:
        """An archive that contains only a snapshot is restored to the state of the snapshot."""
        self.snapshot(4)
        reader = self.directory(self.old).open_newest()
        assert reader is not None
        ArchiveFolder(self.archive, cluster_id=OLD, node_id="n2").copy_base(reader)
        reader.close()
        self.assert_at(self.rebuild_state(), 4)
        self.assertEqual(self.rebuild_state().cluster_id, OLD)

    def test_entries_without_commands(self) -> None:
        """The entry with which a leader starts its term has an index, but changes nothing."""
        noop = Entry(index=2, term=2, kind=EntryKind.NOOP, payload=b"")
        self.archived(1, 3, entries=[entry_at(1), noop, entry_at(3, 2)])
        rebuilt = self.rebuild_state()
        self.assertEqual((rebuilt.store.applied_index, rebuilt.store.revision, rebuilt.term), (3, 4, 2))

    def test_several_nodes(self) -> None:
        """Entries that are missing or damaged in one node's archive are taken from another's."""
        self.archived(1, 3, node="n1")
        self.archived(7, 9, node="n1")
        damaged = self.archived(1, 5, node="n2")
        self.archived(3, 8, node="n3")
        self.archive.flip_bit(damaged, 300)
        self.assert_at(self.rebuild_state(), 9)

    def test_gap(self) -> None:
        """An error reports missing entries, and the file after them."""
        self.archived(1, 3)
        later = self.archived(6, 9)
        self.assert_refused(CorruptData, f"/archive/{later}", "offset 0", "entries 4 to 5 are missing")
        self.assert_refused(CorruptData, f"/archive/{later}", "entries 4 to 5", base=self.snapshot(2), revision=17)
        self.assert_at(self.rebuild_state(revision=6), 3)

    @marks.long
    def test_every_flipped_bit(self) -> None:
        """Damage anywhere in a file, or in its length, is refused, with the file and an offset in it."""
        name = self.archived(1, 3)
        image = self.archive.read(name)
        for bit in range(0, 8 * len(image), 3):
            self.archive.replace(name, image)
            self.archive.flip_bit(name, bit // 8, bit % 8)
            error = self.assertRaises(CorruptData, self.rebuild_state)
            self.assertEqual((error.path, error.offset <= len(image)), (f"/archive/{name}", True))
        for length in range(0, len(image), 5):
            self.archive.replace(name, image[:length])
            self.assertRaises(CorruptData, self.rebuild_state)

    def test_another_name(self) -> None:
        """A file under another's name is refused."""
        name = self.archived(1, 3)
        self.archive.rename(name, name.replace(f"{3:020d}", f"{4:020d}"))
        self.assert_refused(CorruptData, "does not match the file name")

    def test_terms_that_do_not_chain(self) -> None:
        """An entry of another history than the one that it would follow is refused, wherever that shows."""
        self.archived(1, 3)
        name = self.archived(4, 6, previous_term=2, term=2)
        self.assert_refused(CorruptData, name, "entry 3 has term 2 here, but term 1")
        self.archive.remove(name)
        self.archived(3, 6, previous_term=1, term=2)
        self.assert_refused(CorruptData, "entry 3 has term 2 here, but term 1")

    def test_snapshot_of_another_history(self) -> None:
        """A snapshot whose last entry the archive has with another term is refused; likewise one of another cluster."""
        self.archived(1, 6)
        self.assert_refused(CorruptData, "entry 3 has term 1 here, but term 5", base=self.snapshot(3, term=5))
        place = self.snapshot(3)
        self.archive = MemoryDisk("/archive")
        self.archived(4, 6, cluster="ff" * 16)
        self.assert_refused(ConfigurationError, f"no entries of cluster {OLD}", "ff" * 16, base=place)
        self.archived(4, 6)
        self.assert_at(self.rebuild_state(place), 6)
        self.assert_refused(ConfigurationError, "several clusters")

    def test_real_folders(self) -> None:
        """Files are found in whatever folder they lie, also where names have dots; other files are passed over."""
        root = Path(self.mktemp())
        root.mkdir()
        disk = LocalDisk(root)
        for first, node in ((1, "node.1"), (4, "node.2.example")):
            writer = ArchiveFolder(disk, cluster_id=OLD, node_id=node).begin(
                first_index=first, previous_term=1 if first > 1 else 0
            )
            writer.write([entry_at(number) for number in range(first, first + 3)])
            writer.commit()
        (root / "lost+found").mkdir(mode=0)
        (root / "README.txt").write_text("not ours")
        (root / "deeper").mkdir()
        (root / OLD / "node.2.example").rename(root / "deeper" / "moved away")
        rebuilt = rebuild_state(
            base=None, archives=[LocalDisk(root, read_only=True)], target=ReplayTarget(), progress=quietly
        )
        self.assert_at(rebuilt, 6)

    def test_no_such_directory(self) -> None:
        """A missing archive directory is an error, not an empty archive."""
        nowhere = LocalDisk(self.mktemp(), read_only=True)
        with self.assertRaises(StorageError):
            rebuild_state(base=self.snapshot(3), archives=[nowhere], target=ReplayTarget(), progress=quietly)

    def test_what_cannot_be_applied(self) -> None:
        """An archive of a program that knows other commands stops the restore."""
        self.archived(1, 1, entries=[entry_at(1, commands=[(99, 0)])])
        self.assertRaises(InvariantViolation, self.rebuild_state)

    @marks.long
    def test_facts_of_a_large_state(self) -> None:
        """The records from before the history are verified without being kept in memory."""
        store = Store()
        store.apply(1, pack_batch(1, 1, [put(b"%d" % number, bytes(10_000)) for number in range(3000)]))
        store.apply(2, pack_batch(1, 1, [compact(2999), put(b"1", b"again"), delete(b"2")]))
        meta = SnapshotMeta(index=2, term=1, configuration=Configuration(), configuration_index=0)
        writer = self.directory(self.old).create(meta, store.revision)
        for chunk in store.capture():
            writer.write(chunk)
        place = StoredFile(disk=self.old, file=f"snapshots/{writer.commit().name}")
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        facts = backup_facts(place, quietly)
        self.assertLess(tracemalloc.get_traced_memory()[1], 10_000_000)
        self.assertEqual((facts["keys"], facts["state_digest"]), (2999, store.digest()))

    def test_facts(self) -> None:
        """A backup is read completely before it is described; an error contains the place of the damage."""
        place = self.snapshot(4)
        facts = backup_facts(place, quietly)
        self.assertEqual((facts["cluster_id"], facts["index"], facts["revision"], facts["keys"]), (OLD, 4, 8, 5))
        self.old.flip_bit(place.file, 200)
        self.assertRaises(CorruptData, backup_facts, place, quietly)


class NewClusterTests(BackupTestCase):
    """Three directories, made of the same backup, and the cluster that starts on them."""

    def setUp(self) -> None:
        super().setUp()
        self.cluster = CheckedCluster(
            settings=ClusterSettings(),
            starts_empty=False,
            network_settings=NetworkSettings(),
            seed=4,
            compose=assemble,
        )
        self.place = self.snapshot(20)

    def restore(
        self, name: str, *, index: int = 20, token: str = "", disk: MemoryDisk | None = None
    ) -> RestoredDirectory:
        """Make the directory of one node."""
        rebuilt = rebuild_state(base=self.snapshot(index), archives=[], target=ReplayTarget(), progress=quietly)
        return restore(
            disk or self.cluster.nodes[name].disk,
            rebuilt,
            config=self.cluster.config(name),
            margin=MARGIN,
            token=token,
            make_id=lambda: f"{name}".encode().hex() * 8,
            settings=LogSettings(segment_bytes=8192),
        )

    def until(self, condition: Callable[[], Any]) -> None:
        """Let time pass until a condition holds."""
        self.assertTrue(self.cluster.clock.run_while(lambda: not condition(), limit_seconds=20))

    def test_start_together(self) -> None:
        """B61: nodes that restore the same file form one cluster with all data, at a later revision."""
        made = [self.restore(name) for name in NAMES]
        self.assertEqual(len({each.meta.cluster_id for each in made}), 1)
        self.assertEqual(len({each.meta.incarnation for each in made}), 3)
        self.assertEqual(len({each.snapshot.digest for each in made}), 1)
        self.assertNotEqual(made[0].meta.cluster_id, OLD)
        self.assertEqual((made[0].old_revision, made[0].snapshot.revision), (40, 40 + MARGIN))
        self.cluster.start_all()
        self.until(self.cluster.leader)
        leader = self.cluster.leader()
        assert leader is not None
        answers: list[Any] = []
        life = self.cluster.nodes[leader].life
        assert life is not None
        assert life.replica is not None
        replica = life.replica
        life.clock.run(lambda: replica.write([put(b"new", b"1"), delete(b"k1")], answers.append))
        self.until(lambda: answers)
        self.assertEqual(answers, [[(0, 10**10 + 1), (0, 10**10 + 2, True)]])  # the clock is in 1970
        stores = []
        for name in NAMES:
            life = self.cluster.nodes[name].life
            assert life is not None
            assert life.replica is not None
            self.until(lambda replica=life.replica: replica.revision() == 10**10 + 2)
            stores.append(life.replica.state())
        self.assertEqual(len({store.digest() for store in stores}), 1)
        for store in stores:
            self.assertIsNone(store.get(b"k1"))
            self.assertEqual(store.get(b"k20"), (b"v20", 39, 39, 1, 0))
            self.assertRaises(Compacted, store.changes, 40, 1)
        members = replica.local_cluster()["members"]
        self.assertEqual([(member["id"], member["role"]) for member in members], [(name, "voter") for name in NAMES])

    def test_restarts(self) -> None:
        """Writes to a restored cluster survive a power failure of all its nodes."""
        for name in NAMES:
            self.restore(name)
        for _ in range(3):
            self.cluster.start_all()
            self.until(self.cluster.leader)
            for name in NAMES:
                self.cluster.crash(name, power_loss=True)
        self.cluster.start_all()
        self.until(self.cluster.leader)

    def test_something_else(self) -> None:
        """Nodes that restore another state, or with another token, or for other members, are another cluster."""
        cluster_id = self.restore("n1").meta.cluster_id
        others = [
            self.restore("n2", index=19),
            self.restore("n3", token="again"),
            self.restore("n2", disk=MemoryDisk(), token=""),
        ]
        self.assertEqual([each.meta.cluster_id == cluster_id for each in others], [False, False, True])

    def test_alone(self) -> None:
        """A single node gets a random cluster id: two nodes that restore the same file are separate clusters."""
        rebuilt = rebuild_state(base=self.place, archives=[], target=ReplayTarget(), progress=quietly)
        config = NodeConfig(node_id="a", data_dir="a")
        made = restore(
            MemoryDisk(), rebuilt, config=config, margin=1, token="", make_id=lambda: "77" * 16, settings=SETTINGS
        )
        self.assertEqual(made.meta.cluster_id, "77" * 16)

    def test_not_empty(self) -> None:
        """A directory that holds anything is refused, and left as it is."""
        disk = self.cluster.nodes["n1"].disk
        self.restore("n1")
        before = {name: disk.read(name) for name in ("meta", "hardstate")}
        error = self.assertRaises(ConfigurationError, self.restore, "n1")
        self.assertIn("is not empty", str(error))
        self.assertEqual({name: disk.read(name) for name in before}, before)

    def test_fresh_volume(self) -> None:
        """Files that do not belong to a node are accepted, and are kept even if the restore fails."""
        disk = MemoryDisk()
        disk.make_folder("lost+found")
        write_whole(disk, "README", b"kv")
        disk.fail_next("sync", "meta")
        self.assertRaises(StorageError, self.restore, "n1", disk=disk)
        self.assertEqual(disk.names(""), ["README", "log", "lost+found", "snapshots"])
        self.restore("n1", disk=disk)
        self.assertEqual(disk.read("README"), b"kv")

    def test_to_join(self) -> None:
        """A node that is to join a running cluster gets no directory of a backup."""
        rebuilt = rebuild_state(base=self.place, archives=[], target=ReplayTarget(), progress=quietly)
        config = NodeConfig(node_id="a", data_dir="a", join=("h:1",))
        self.assertRaises(
            ConfigurationError,
            restore,
            MemoryDisk(),
            rebuilt,
            config=config,
            margin=1,
            token="",
            make_id=lambda: "",
            settings=SETTINGS,
        )

    def test_disk_errors(self) -> None:
        """An error of the disk at any step leaves a directory that takes the next attempt."""
        for operation, name in (
            ("write", "snapshots"),
            ("sync", "snapshots"),
            ("sync", "hardstate"),
            ("sync", "log"),
            ("sync", "meta"),
        ):
            disk = MemoryDisk()
            disk.fail_next(operation, name)
            self.assertRaises(StorageError, self.restore, "n1", disk=disk)
            self.assertIsNone(load_meta(disk))
            self.restore("n1", disk=disk)
            self.assertIsNotNone(load_meta(disk))

    @marks.long
    def test_power_loss(self) -> None:
        """B44: a loss of power at any step leaves a directory that is whole, or that a start refuses or finds empty."""
        outcomes = {"refused": 0, "whole": 0, "empty": 0}
        for operations, seed in product(range(35), range(4)):
            disk = MemoryDisk("d")
            disk.lose_power_after(operations)
            self.assertRaises(PowerLoss, self.restore, "n1", disk=disk)
            disk.crash(random.Random(seed))
            if (meta := load_meta(disk)) is not None:
                outcome = "whole"
                self.assertIsNotNone(
                    SnapshotDirectory(disk, cluster_id=meta.cluster_id, unreadable=self.refuse).newest()
                )
            else:
                try:
                    open_directory(
                        disk, node_id="n1", cluster_id=None, make_identity=lambda: ("c", "i"), settings=SETTINGS
                    )
                    outcome = "empty"
                    self.assertLess(operations, 8)
                except CorruptData:
                    outcome = "refused"
            outcomes[outcome] += 1
        self.assertGreater(min(outcomes.values()), 0, outcomes)
