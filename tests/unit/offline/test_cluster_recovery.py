"""Creating a cluster with one member from the data directory of a survivor, also with power failures at any step."""

import itertools
import random
from dataclasses import replace

from raftkv.config import NodeConfig
from raftkv.errors import ConfigurationError, StorageError
from raftkv.kvstore.commands import put
from raftkv.offline.cluster_recovery import read_survivor
from raftkv.offline.directory_inspection import inspect
from raftkv.persistence.data_directory import PendingConfiguration, load_meta, store_meta
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.key_file import KEY_BYTES, MasterKeys
from raftkv.raft.configuration import Configuration, Member
from raftkv.raft.messages import HardState
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.testing.disk import MemoryDisk, PowerLoss
from tests import marks
from tests.unit.offline.survivor_test_case import PEERS, SETTINGS, SurvivorTestCase, recover
from tests.unit.server.replica_test_case import ReplicaTestCase

TIER = marks.long


class RecoveryTests(SurvivorTestCase):
    """Reading the directory, and creating the cluster."""

    def test_found(self) -> None:
        """The content of the directory is reported, and reading can be repeated."""
        survivor = read_survivor(self.disk, node_id="n1", settings=SETTINGS)
        self.assertEqual(sorted(survivor.configuration.members), ["n1", "n2", "n3"])
        self.assertGreater(survivor.snapshot_index, 0)
        self.assertGreater(survivor.snapshot_revision, 0)
        self.assertGreater(survivor.kept_entries, 0)
        self.assertEqual(survivor.last_index, survivor.snapshot_index + survivor.kept_entries)
        self.assertEqual(read_survivor(self.disk, node_id="n1", settings=SETTINGS), survivor)

    def test_identity_is_retired(self) -> None:
        """Cluster id and incarnation are new; nothing of the old cluster's is left that could be sent to a member."""
        old = load_meta(self.disk)
        recover(self.disk)
        new = load_meta(self.disk)
        assert old is not None
        assert new is not None
        self.assertNotEqual((new.cluster_id, new.incarnation), (old.cluster_id, old.incarnation))
        self.assertEqual((new.former_cluster_id, new.founding, new.node_id), (old.cluster_id, None, "n1"))
        found = SnapshotDirectory(self.disk, cluster_id=new.cluster_id, unreadable=lambda error: self.fail(str(error)))
        self.assertEqual(len(found.list()), len(self.disk.names("snapshots")))
        survivor = read_survivor(self.disk, node_id="n1", settings=SETTINGS)
        (member,) = survivor.configuration.members.values()
        self.assertEqual((member.incarnation, member.raft_addr), (new.incarnation, "n1:8082"))
        self.assertEqual(survivor.configuration.voters, frozenset(("n1",)))

    def test_twice(self) -> None:
        """A recovered directory can be recovered again."""
        recover(self.disk)
        recover(self.disk)
        survivor = read_survivor(self.disk, node_id="n1", settings=SETTINGS)
        self.assertEqual(survivor.configuration.voters, frozenset(("n1",)))

    def test_refused(self) -> None:
        """The directory of another node, and one without data, are refused and not changed."""
        self.assertRaises(ConfigurationError, read_survivor, self.disk, node_id="n2", settings=SETTINGS)
        self.assertRaises(ConfigurationError, read_survivor, MemoryDisk(), node_id="n1", settings=SETTINGS)

    def test_full_disk(self) -> None:
        """Without space for the snapshot, the directory is unchanged."""
        before = read_survivor(self.disk, node_id="n1", settings=SETTINGS), self.disk.names("snapshots")
        self.disk.capacity_bytes = self.disk.used_bytes() + 500
        self.assertRaises(StorageError, recover, self.disk)
        after = read_survivor(self.disk, node_id="n1", settings=SETTINGS), self.disk.names("snapshots")
        self.assertEqual(after, before)

    def test_encrypted(self) -> None:
        """With a key, the new snapshot is encrypted, and the next recovery needs that key."""
        keyring = Keyring(
            MasterKeys(active="k", by_id={"k": bytes(KEY_BYTES)}, path="keys"), random.Random(1).randbytes
        )
        recover(self.disk, replace(SETTINGS, keyring=keyring))
        self.assertEqual([info.key_id for info in inspect(self.disk, keyring).snapshots], ["k"])
        self.assertRaises(ConfigurationError, recover, self.disk)
        self.assertEqual(recover(self.disk, replace(SETTINGS, keyring=keyring)).keys, 45)

    def test_begun_by_a_release(self) -> None:
        """A recovery of release 0.2.0 that was interrupted after its first step is completed with all data."""
        old = read_survivor(self.disk, node_id="n1", settings=SETTINGS)
        alone = Configuration(members={"n1": Member(id="n1", raft_addr="n1:1")}, voters=frozenset(["n1"]))
        work = PendingConfiguration(configuration=alone.encode().decode(), index=old.last_index + 1, term=old.term + 1)
        former = dict.fromkeys(("log_cluster_id", "former_cluster_id"), old.meta.cluster_id)
        store_meta(self.disk, replace(old.meta, cluster_id="ab" * 16, founding=work, **former))
        self.assertEqual(read_survivor(self.disk, node_id="n1", settings=SETTINGS).configuration, alone)
        self.assertEqual(recover(self.disk).keys, 45)

    def test_power_fails_at_any_step(self) -> None:
        """After a power failure at any step, the directory belongs to the old cluster and is unchanged, or a start
        completes the new cluster. It is never a node of the old cluster that counts as its only member.
        """
        old = load_meta(self.disk)
        before = read_survivor(self.disk, node_id="n1", settings=SETTINGS)
        outcomes = set()
        for steps in itertools.count():
            disk = self.disk.copy()
            disk.lose_power_after(steps)
            try:
                recover(disk)
            except PowerLoss:
                disk.crash(random.Random(steps))
            else:
                break
            meta = load_meta(disk)
            assert meta is not None
            after = read_survivor(disk, node_id="n1", settings=SETTINGS)
            is_old = meta == old
            outcomes.add(is_old)
            if is_old:
                self.assertEqual(after, before, f"after {steps} steps")
            else:
                self.assertEqual(after.configuration.voters, frozenset(("n1",)), f"after {steps} steps")
                self.assertEqual((after.last_index, after.term), (before.last_index + 1, before.term + 1))
                self.assertEqual(after.snapshot_index, after.last_index)
                self.assertIsNone(after.meta.founding)
        self.assertEqual(outcomes, {True, False})
        self.assertGreater(steps, 15)


class ServingTests(ReplicaTestCase):
    """A node that starts with the recovered directory and its unchanged configuration file."""

    config = NodeConfig(
        node_id="n1", data_dir="memory", disk_reserve_bytes=0, raft_advertised_addr="n1:8082", peers=PEERS
    )

    def setUp(self) -> None:
        source = SurvivorTestCase("stabilize")
        source.setUp()
        self.source = source.disk
        super().setUp()

    def start(self) -> None:
        """Begin the life on the recovered directory."""
        self.disk = self.source
        recover(self.disk)
        super().start()

    def test_serves_everything(self) -> None:
        """It leads alone, has every write, takes new ones, and keeps them."""
        self.run_for(3)
        for number in range(45):
            self.assertEqual(self.read(b"k%d" % number)[0], b"value %d" % number)
        answers = self.write(put(b"new", b"1"))
        self.run_for(0.1)
        self.assertEqual([results[0][0] for results in answers], [0])
        self.assertEqual(self.replica.status()["role"], "leader")
        self.assertEqual([member["id"] for member in self.replica.local_cluster()["members"]], ["n1"])
        self.successResultOf(self.stop())
        super().start()
        self.run_for(3)
        self.assertEqual(self.read(b"new")[0], b"1")
        self.assertEqual(self.fatal, [])


class InterruptedTests(ReplicaTestCase):
    """A node that starts on a directory whose recovery was cut short."""

    config = ServingTests.config

    def setUp(self) -> None:
        source = SurvivorTestCase("stabilize")
        source.setUp()
        self.disk_of_survivor = source.disk
        super().setUp()

    def start(self) -> None:
        """Interrupt a recovery after its first durable step, and start the node."""
        self.disk = self.disk_of_survivor
        for steps in itertools.count():
            disk = self.disk_of_survivor.copy()
            disk.lose_power_after(steps)
            try:
                recover(disk)
            except PowerLoss:
                disk.crash(random.Random(0))
            else:
                self.fail("no step of the recovery leaves work for the start")
            meta = load_meta(disk)
            assert meta is not None
            if meta.founding is not None:
                self.disk = disk
                break
        super().start()

    def test_start_finishes_it(self) -> None:
        """The start does the remaining work, and the node serves all data."""
        self.run_for(3)
        self.assertEqual(self.read(b"k44")[0], b"value 44")
        self.assertEqual(self.replica.driver.node.configuration.voters, frozenset(("n1",)))
        self.assertNotEqual(self.replica.driver.node.current_term, HardState().term)
        self.assertEqual(self.fatal, [])
