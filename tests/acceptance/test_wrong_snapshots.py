"""Real nodes repair a wrong snapshot: with encryption, with the engines, and beside 0.2.0."""

import subprocess

from raftkv.cli.key_file_commands import keyring_of
from raftkv.kvstore.snapshot_chunks import HISTORY, RECORDS
from raftkv.persistence.disk import LocalDisk
from tests.functional.processes import RAFTKV, STEADY, Node, is_ready
from tests.simulator.features.wrong_snapshots import falsify
from tests.support.released.programs import MixedClusterTestCase


class WrongSnapshotTests(MixedClusterTestCase):
    timeout = 300

    def snapshot(self, node: Node, value: str, query: str = "") -> None:
        self.assertEqual(node.set("k", value).status, 200)
        self.assertEqual(node.request("POST", f"/v1/snapshots{query}").status, 200)

    def assert_repaired(self, node: Node, remedy: str) -> None:
        self.wait_until(
            lambda: remedy in node.log() and "it serves again" in node.log() and is_ready(node), "the repair"
        )
        self.assertEqual(node.get("k"), "last")

    def test_encrypted(self) -> None:
        """``wal check`` finds a wrong history, and a single node starts from its older snapshot."""
        keys = str(self.folder / "keys")
        subprocess.run([*RAFTKV, "keys", "create", keys], check=True, capture_output=True)
        node = self.make_node(encryption={"keyFile": keys})
        node.start()
        self.wait_ready(node)
        for value in ("first", "second", "last"):
            self.snapshot(node, value)
        node.stop()
        name = falsify(LocalDisk(node.data_dir), HISTORY, keyring_of(keys))
        command = [*RAFTKV, "wal", "check", node.data_dir, "--key-file", keys]
        checked = subprocess.run(command, check=False, capture_output=True, text=True)
        self.assertEqual(checked.returncode, 1)
        self.assertRegex(checked.stdout, f"damage: .*{name}")
        node.start()
        self.assert_repaired(node, "rebuilt from an older snapshot")

    def test_beside_release(self) -> None:
        """A node gets its state from a leader of the release. As the leader, it replaces a wrong file for an engine."""
        old, new, other = nodes = self.make_mixed_cluster(**STEADY)
        self.make_leader(old)
        self.snapshot(new, "last", "?compact=true")
        new.stop()
        falsify(LocalDisk(new.data_dir), RECORDS)
        new.start()
        self.assert_repaired(new, "fetched from the leader")

        self.make_leader(new)
        other.stop()
        self.snapshot(new, "last", "?compact=true")
        falsify(LocalDisk(new.data_dir), RECORDS)
        other.configure(raft={**other.settings["raft"], "engine": "lmdb"})
        other.start()
        self.assert_repaired(other, "fetched from the leader")
        self.wait_logged(new, "another is taken")
        self.restart_with(new, self.release)
        self.assert_same_state(nodes)
