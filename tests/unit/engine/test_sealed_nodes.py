"""Assembled nodes with a storage engine and encryption."""

import contextlib
import errno
from dataclasses import replace
from itertools import count
from typing import Any

from twisted.logger import capturedLogs

from raftkv.cli.cluster_checks import check_cluster
from raftkv.engine.sealed_engine import table_key_id
from raftkv.errors import KeyUnavailable, RaftKVError, SnapshotFailed
from raftkv.kvstore import commit_chunks
from raftkv.kvstore.commands import put
from raftkv.offline.directory_inspection import inspect
from raftkv.persistence.data_directory import load_existing_meta
from raftkv.server.state import encryption_check
from raftkv.testing.disk import PowerLoss
from tests import marks
from tests.unit.engine.engine_test_case import EngineTestCase
from tests.unit.persistence.sample_keys import CANARY, WRONG, has_canary, keys

TIER = marks.long


class SealedNodeTestCase(EngineTestCase):
    def wait(self, deferred: Any) -> Any:
        answers: list[Any] = []
        deferred.addBoth(answers.append)
        self.until(lambda: answers)
        return answers[0]

    def plant(self, value: bytes = CANARY) -> None:
        self.replica().write([put(b"planted", value)], lambda outcome: None)
        self.write(3)

    def in_use(self, name: str = "n1") -> list[str]:
        return self.replica(name).status()["encryption"]["in_use"]

    def alarms(self, name: str = "n1") -> list[str]:
        return self.replica(name).status()["alarms"]

    def table_keys(self) -> set[str]:
        return set(map(table_key_id, self.disk.names("engine")))

    def rotate(self, *ids: str, name: str = "n1") -> None:
        """Follow the manual: reload, and take a snapshot."""
        self.cluster.nodes[name].reload_keys(keys(*ids))
        self.advance(0.2)
        self.assertIn("index", self.wait(self.replica(name).backups.take("linearizable")))
        self.assertEqual(self.in_use(name), [ids[0]])


class KeyChangeTests(SealedNodeTestCase):
    def test_on_rotate_off(self) -> None:
        """A reload and a snapshot leave only the active key, alone or in a cluster, and without a write in between."""
        for nodes in (1, 3):
            self.begin(nodes)
            self.plant()
            self.rotate("none")
            for ids, version in ((("k1",), 5), (("k2", "k1"), 5), (("none", "k2"), 3)):
                self.rotate(*ids)
                self.cluster.nodes["n1"].reload_keys(keys(ids[0]))
                self.restart()
                self.assertEqual((load_existing_meta(self.disk).format_version, self.table_keys()), (version, {ids[0]}))
                self.assertEqual(has_canary(self.disk), ids[0] == "none")
                self.assert_has(self.acknowledged)

    def test_without_request(self) -> None:
        """Under writes, the usual commits complete a change of the key, and replace the old snapshot."""
        self.begin(3)
        self.plant()
        self.rotate("none")
        self.cluster.nodes["n1"].reload_keys(keys("k1"))
        self.until(lambda: self.write(1) or self.in_use() == ["k1"])
        self.assertFalse(has_canary(self.disk))

    def test_backup_has_active_key(self) -> None:
        """A backup is encrypted directly after the reload."""
        self.begin()
        self.plant()
        self.rotate("none")
        self.cluster.nodes["n1"].reload_keys(keys("k1"))
        self.assertNotIn(CANARY, self.wait(self.wait(self.replica().backups.open(None)).read(0, 1 << 20)))

    def test_no_space(self) -> None:
        """Without space for a second table, commits keep the old key and raise an alarm, until there is space."""
        self.begin(3)
        self.plant(bytes(300_000))
        self.rotate("k1")
        self.wait(self.replica().backups.defragment())
        self.disk.capacity_bytes = self.disk.used_bytes() + 350_000  # a simulated commit copies its table
        self.cluster.nodes["n1"].reload_keys(keys("k2", "k1"))
        with capturedLogs() as events:
            self.wait(self.replica().snapshotter.save_again())
        self.assertEqual([each for each in events if "all records" in each["log_format"]], [], "no attempt")
        self.assertEqual((self.table_keys(), self.in_use()), ({"k1"}, ["k1", "k2"]))
        self.assertIn("encryption_delayed", self.alarms())
        self.disk.mend()
        self.rotate("k2", "k1")
        self.assertNotIn("encryption_delayed", self.alarms())

    def test_space_ends(self) -> None:
        """If the new table fails, the same commit succeeds with the old key."""
        self.begin(3)
        self.write(3)
        self.rotate("k1")
        self.advance(1)
        self.disk.fail_next("write", "engine/", code=errno.ENOSPC)
        self.cluster.nodes["n1"].reload_keys(keys("none", "k1"))
        self.write(1)
        self.assertEqual(self.wait(self.replica().snapshotter.save_again()).key_id, "none")
        self.assertEqual((self.table_keys(), self.alarms()), ({"k1"}, ["encryption_delayed"]))
        self.wait(self.replica().backups.defragment())
        self.assert_has(self.acknowledged)

    def test_space_ends_late(self) -> None:
        """If the attempt has fetched a long history already, the next commit succeeds with the old key."""
        self.begin(3, history_max_revisions=1000)
        self.write(100)
        self.patch(commit_chunks, "SEGMENT_REVISIONS", 10)
        self.rotate("k1")
        self.advance(1)
        self.disk.fail_next("sync", "commits/", code=errno.ENOSPC)
        self.cluster.nodes["n1"].reload_keys(keys("none", "k1"))
        self.wait(self.replica().snapshotter.save_again()).trap(SnapshotFailed)
        self.write(1)
        self.until(lambda: self.alarms() == ["encryption_delayed"])
        self.restart()
        self.assert_has(self.acknowledged)

    def test_wrong_key(self) -> None:
        """A missing or wrong key refuses a start with any engine, and a check; no file changes."""
        self.begin(3)
        self.write(3)
        self.rotate("k1")
        self.wait(self.replica().snapshotter.states.remove_snapshots_before(1000))
        self.cluster.crash("n1", power_loss=True)
        before = self.disk.on_medium()
        for lacking in (keys(), keys("k2"), WRONG, replace(WRONG, active="none")):
            self.cluster.nodes["n1"].keys = lacking
            for engine in ("rocksdb", "lmdb", "memory"):
                self.assertIn("with the key k1", str(self.assertRaises(KeyUnavailable, self.restart, engine=engine)))
        self.assertRaises(KeyUnavailable, inspect, self.disk)
        self.assertEqual(self.disk.on_medium(), before)

    def test_damage(self) -> None:
        """A damaged table is rebuilt from the node's own encrypted snapshot, or from that of the leader."""
        for nodes in (1, 3):
            self.begin(nodes)
            self.plant()
            for name in self.cluster.names:
                self.rotate("k1", name=name)
            self.damage()
            self.restart()
            self.assert_has(self.acknowledged)
            self.assertEqual((self.in_use(), has_canary(self.disk)), (["k1"], False))


class PowerLossTests(SealedNodeTestCase):
    stride = 13  # of so many operations, one is tried

    def test_power_loss(self) -> None:
        """After a power loss at any operation of a change of key or engine, the node has its data, and completes it."""
        for first, engine, ids in (
            ("none", "rocksdb", ("k1",)),
            ("k1", "rocksdb", ("k2", "k1")),
            ("k1", "rocksdb", ("none", "k1")),
            ("none", "lmdb", ("k1",)),
            ("k1", "memory", ("k1",)),
        ):
            for operations in count(0, self.stride):
                if not self.is_interrupted(first, engine, ids, operations):
                    break
            self.assertGreater(operations, 20)

    def is_interrupted(self, first: str, engine: str, ids: tuple[str, ...], operations: int) -> bool:
        self.begin()
        self.plant()
        self.rotate(first)
        self.write(1)
        self.wait(self.replica().snapshotter.save_again())
        node, is_interrupted = self.cluster.nodes["n1"], True
        self.cluster.crash("n1", power_loss=True)
        node.keys, self.config["engine"] = keys(*ids), engine
        self.disk.lose_power_after(operations)
        with contextlib.suppress(PowerLoss):
            self.cluster.start("n1")
            self.advance(0.5)
            self.replica().backups.take("linearizable").addErrback(lambda failure: failure.trap(RaftKVError))
            self.advance(0.5)
            self.disk.sync_folder("")  # raises if a worker has met the power loss
            is_interrupted = False
        self.restart()
        self.assert_has(self.acknowledged)
        self.rotate(*ids)
        self.cluster.crash("n1", power_loss=True)
        meta = load_existing_meta(self.disk)
        self.assertEqual((meta.engine, meta.is_encrypted), (engine, ids[0] != "none"))
        self.assertEqual(has_canary(self.disk), not meta.is_encrypted)
        return is_interrupted


class UnencryptedMemberTests(SealedNodeTestCase):
    def test_alarm(self) -> None:
        """After a while, the unencrypted member and the encrypted ones raise an alarm, until all are encrypted."""
        self.patch(encryption_check, "CHECK_SECONDS", 1)
        self.patch(encryption_check, "GRACE_SECONDS", 4)
        self.begin(3)
        with capturedLogs() as events:
            for name in ("n1", "n2"):
                self.rotate("k1", name=name)
            self.advance(2)
            self.assertEqual([*map(self.alarms, self.cluster.names)], [[]] * 3)
            self.advance(6)
        self.assertEqual([*map(self.alarms, self.cluster.names)], [["unencrypted_member"]] * 3)
        self.assertCountEqual([each.get("peer") for each in events if each.get("alarm")], ["n3", "n3", None])
        self.rotate("k1", name="n3")
        self.advance(2)
        self.assertEqual([*map(self.alarms, self.cluster.names)], [[]] * 3)


class KeyComparisonTests(SealedNodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.patch(encryption_check, "CHECK_SECONDS", 1)
        self.patch(encryption_check, "GRACE_SECONDS", 3)
        self.begin(3)
        self.names = self.cluster.names
        for name in self.names:
            self.rotate("k1", name=name)

    def reload(self, name: str, *ids: str, **other_keys: bytes) -> None:
        usual = keys(*ids)
        self.cluster.nodes[name].reload_keys(replace(usual, by_id={**usual.by_id, **other_keys}))

    def alarmed(self, seconds: float) -> list[str]:
        self.advance(seconds)
        return [name for name in self.names if self.cluster.nodes[name].is_running and self.alarms(name)]

    def doctor(self) -> list[tuple[str, str]]:
        found = check_cluster(
            self.replica().local_cluster(), {each: self.replica(each).status() for each in self.names}
        )
        return [(each.result, each.message) for each in found if each.check == "encryption"]

    def test_other_key_under_one_id(self) -> None:
        """Keys that were added on each machine raise an alarm before they are used. The alarm's advice ends it."""
        own = {name: name.encode() * 16 for name in self.names}
        with capturedLogs() as events:
            for name in self.names:
                self.reload(name, "k1", k2=own[name])
            self.advance(3)
        self.assertEqual([*map(self.alarms, self.names)], [["keys_differ"]] * 3)
        self.assertEqual(sum(each.get("alarm") == "keys_differ" for each in events), 6)
        [(result, message)] = self.doctor()
        self.assertRegex(f"{result}: {message}", r"problem: different keys have the ID k2; check values: n1 \w{16}, n2")
        for ids in (("k2", "k1"), ("k2", "k3"), ("k3", "k2")):
            for name in self.names:
                self.reload(name, *ids, k2=own[name])
                self.advance(0.2)
                self.wait(self.replica(name).backups.take("linearizable"))
        for name in self.names:
            self.reload(name, "k3")
        self.assertEqual((self.alarmed(2), self.doctor()[0][0]), ([], "ok"))

    def test_missing_active_key(self) -> None:
        """A key that one node uses and the others lack raises the alarm after a while."""
        self.reload("n3", "k2", "k1")
        self.assertEqual(self.alarmed(2), [])
        self.assertEqual(self.doctor(), [("warning", "the active key k2 is missing on n1 and n2")])
        self.assertEqual(self.alarmed(3), self.names)
        self.reload("n1", "k1", "k2")
        self.assertEqual(self.alarmed(2), ["n2", "n3"])
        self.cluster.crash("n2", power_loss=False)
        self.assertEqual(self.alarmed(8), [])

    def test_slow_rotation(self) -> None:
        """A rotation by the manual raises no alarm, however long each node takes."""
        for name in self.names:
            self.reload(name, "k1", "k2")
            self.assertEqual(self.alarmed(4.5), [])
        for ids in (("k2", "k1"), ("k2",)):
            for name in self.names:
                self.rotate(*ids, name=name)
                self.assertEqual(self.alarmed(4.5), [])

    def test_check_value(self) -> None:
        """The check value is BLAKE2b, keyed and personalized. Other releases compare it, so it must not change."""
        self.assertEqual(self.replica().status()["key_checks"], {"k1": "fee148013c09e4e0"})
