"""``etcdctl snapshot save``, followed by ``raftkv snapshot restore``."""

import json

from tests.functional.backup_test_case import BackupTestCase
from tests.functional.etcdctl import EtcdctlTestCase


class EtcdBackupTests(EtcdctlTestCase, BackupTestCase):
    """All keys are compared through etcdctl, with their revisions, versions and leases."""

    etcd_version = "3.5"

    def records(self, node):
        return json.loads(self.etcdctl([node], "get", "", "--prefix", "-w", "json"))["kvs"]

    def assert_restored(self, source, *, keeps_leases):
        lease = self.etcdctl([source], "lease", "grant", "600").split()[1]
        for command in ("put a 1", "put a 2", f"put leased 3 --lease {lease}", "put gone 4", "del gone"):
            self.etcdctl([source], *command.split())
        self.etcdctl([source], "put", "large", data="".join(f"{number**5:x}" for number in range(40_000)))
        self.assertIn("Snapshot saved", self.etcdctl([source], "snapshot", "save", str(self.folder / "backup")))
        self.assertEqual(self.facts(self.run_command("status", "backup", "--json"))["keys"], 3)
        restored = self.make_node("restored")
        self.facts(self.run_command("restore", "backup", "--config", restored.path.name, "--json"))
        restored.start()
        self.wait_ready(restored)
        found, expected = self.records(restored), self.records(source)
        if not keeps_leases:
            self.assertNotEqual(found[-1].pop("lease"), expected[-1].pop("lease"))
        self.assertEqual(found, expected)
        renewal = self.etcdctl([restored], "lease", "keep-alive", "--once", lease)
        self.assertIn("TTL(600)" if keeps_leases else "lease not found", renewal)

    def test_from_etcd(self):
        """A node starts with the state of a real etcd."""
        self.assert_restored(self.start_etcd(), keeps_leases=True)

    def test_from_raftkv(self):
        """A node starts with the file that etcdctl has saved from another one."""
        self.assert_restored(*self.make_cluster(1), keeps_leases=False)
