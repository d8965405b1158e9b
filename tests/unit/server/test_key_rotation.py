"""Nodes whose keys change while they run (B99)."""

from dataclasses import replace
from typing import Any

from twisted.logger import capturedLogs

from raftkv.kvstore.commands import put
from raftkv.persistence.data_directory import load_existing_meta
from tests import marks
from tests.unit.persistence.sample_keys import CANARY, WRONG, has_canary, keys
from tests.unit.server.trio import NAMES, TrioTestCase

TIER = marks.long


class RotationTests(TrioTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.result("n1", put(CANARY, CANARY))

    def result(self, name: str, command: Any) -> None:
        answers = self.write(name, command)
        self.assertTrue(self.cluster.clock.run_while(lambda: not answers, limit_seconds=10), "no answer to a write")

    def wait(self, deferred: Any) -> Any:
        answers: list[Any] = []
        deferred.addBoth(answers.append)
        self.assertTrue(self.cluster.clock.run_while(lambda: not answers, limit_seconds=10))
        return answers[0]

    def rotate(self, names: Any, *ids: str) -> None:
        """Reload nodes and take snapshots; no other key is in use when the response arrives."""
        for name in names:
            self.cluster.nodes[name].reload_keys(keys(*ids))
        self.run_for(2)
        for name in names:
            self.assertIn("index", self.wait(self.replica(name).backups.take("linearizable")))
            self.assertEqual([ids[0]], self.replica(name).status()["encryption"]["in_use"])

    def leave_behind(self) -> None:
        """Let n3 need an encrypted snapshot."""
        self.cluster.crash("n3", power_loss=False)
        self.stabilize()
        self.result("n1", put(b"later", b"1"))
        self.rotate(("n1", "n2"), "k1")

    def test_idle_cluster(self) -> None:
        """Keys change without a write in between."""
        disks = [self.cluster.nodes[name].disk for name in NAMES]
        self.rotate(NAMES, "none")
        disks[0].replace(f"snapshots/{1:020}-{1:020}.snapshot.9.{0:032}.partial", CANARY)
        self.assertTrue(all(map(has_canary, disks)))
        self.rotate(NAMES, "k1")
        self.assertFalse(any(map(has_canary, disks)))
        self.rotate(NAMES, "k2", "k1")
        self.rotate(("n1", "n2"), "none", "k2")
        self.assertEqual([1, 1, 2], [load_existing_meta(disk).format_version for disk in disks])

    def test_without_a_request(self) -> None:
        """After a reload or a restart with a key, a node replaces its plain files by itself, with one snapshot."""
        nodes = self.cluster.nodes
        self.cluster.crash("n3", power_loss=False)
        nodes["n3"].keys = keys("k1")
        self.cluster.start("n3")
        nodes["n2"].reload_keys(keys("k1"))
        self.run_for(15)
        self.assertEqual([has_canary(nodes[name].disk) for name in NAMES], [True, False, False])
        taken = [self.replica(name).counters()["snapshots_taken"] for name in NAMES]
        self.run_for(40)
        self.assertEqual([self.replica(name).counters()["snapshots_taken"] for name in NAMES], taken)

    def test_download_delays_it(self) -> None:
        """While a download keeps a plain snapshot, a node tries less and less often; afterwards it succeeds."""
        node, backups, attempts = self.cluster.nodes["n2"], self.replica("n2").backups, []
        download, take = self.wait(backups.open("linearizable")), backups.take
        self.patch(backups, "take", lambda consistency: attempts.append(consistency) or take(consistency))
        node.reload_keys(keys("k1"))
        self.run_for(65)
        self.assertEqual(len(attempts), 2)
        self.run_in("n2", download.close)
        self.run_for(10)
        self.assertFalse(has_canary(node.disk))

    def test_no_space_for_the_new_key(self) -> None:
        """A log that cannot change its key is reported once, and raises an alarm until it has changed it."""
        node = self.cluster.nodes["n3"]
        self.rotate(["n3"], "none")
        node.disk.capacity_bytes = node.disk.used_bytes()
        with capturedLogs() as events:
            node.reload_keys(keys("k1"))
            self.run_for(3)
        self.assertEqual([each.get("alarm") for each in events].count("encryption_delayed"), 1)
        self.assertIn("encryption_delayed", self.replica("n3").status()["alarms"])
        node.disk.mend()
        self.result("n1", put(b"later", b"1"))
        self.run_for(3)
        self.assertEqual([], self.replica("n3").status()["alarms"])

    def test_backup_has_active_key(self) -> None:
        """The download of the latest snapshot does not return one from before the encryption."""
        self.rotate(NAMES, "none")
        self.cluster.nodes["n1"].reload_keys(keys("k1"))
        backup = self.wait(self.replica("n1").backups.open(None))
        self.assertNotIn(CANARY, self.wait(backup.read(0, 1 << 20)))

    def test_b99_snapshot_without_key(self) -> None:
        """With a missing or wrong key, a follower raises an alarm; it can restart, and catches up after a reload."""
        self.leave_behind()
        node = self.cluster.nodes["n3"]
        for lacking in (keys(), replace(WRONG, active="none")):
            node.keys = lacking
            self.cluster.crash("n3", power_loss=False)
            self.cluster.start("n3")
            self.run_for(3)
            self.assertEqual(["encryption_key"], self.replica("n3").status()["alarms"])
        node.reload_keys(keys("k1"))
        self.run_for(3)
        self.assertEqual(self.read("n1", b"later"), self.replica("n3").get(b"later"))
        self.assertEqual([], self.replica("n3").status()["alarms"])
