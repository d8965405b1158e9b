"""Nodes with ``raft.engine: rocksdb`` and ``lmdb``."""

import base64
import shutil

from tests import marks
from tests.functional.engine_nodes import EngineNodesTestCase, damage_tables


class EngineTests(EngineNodesTestCase):
    @marks.more_variants.only_in("LmdbEngineTests")
    def test_one_node(self) -> None:
        """B113: namespaces, etcd's API and the offline tools work, and the only voter repairs its engine."""
        node = self.make_node(engine=self.engine)
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.control("PUT", "/v1/namespaces/team", {"max_keys": 1}).status // 100, 2)
        for path in ("/v1/kv/a", "/ns/team/v1/kv/a"):
            self.assertEqual(node.control("PUT", path, b"committed").status, 200)
        self.raftkv("snapshot", "save", "backup", "-a", node.url)
        self.assertEqual(node.status()["engine"]["overlay_bytes"], 0)
        self.assertEqual(node.set("b", "logged").status, 200)
        node.kill()
        self.assertIn("commits/", self.raftkv("wal", "check", "data/n1"))
        (node.data_dir / "control.sock").unlink()
        shutil.copytree(node.data_dir, self.folder / "intact")
        damage_tables(node)
        self.assertIn("checksum mismatch", self.raftkv("wal", "check", "data/n1", status=1))
        shutil.copytree(node.data_dir, self.folder / "damaged")
        for copy in ("intact", "damaged"):
            self.assertIn("3 keys", self.raftkv("recover", copy, "--force-new-cluster", "--node-id", "n1", "--yes"))
            self.assertIn("no damage found", self.raftkv("wal", "check", copy))
        restored = self.make_node("m1", engine=self.engine)
        (restored.data_dir / "engine/restore/engine/snapshot").mkdir(parents=True)  # of a restore that was killed
        self.raftkv("snapshot", "restore", "backup", "--config", restored.path.name)
        self.assertEqual(list(restored.data_dir.glob("engine/*")), [])
        node.start()
        restored.start()
        self.wait_ready(node, restored)
        self.wait_until(lambda: node.request("GET", "/v1/kv/a").status == 200, "the repair")
        self.wait_logged(node, "rebuilt from snapshot and log")
        for each, values in ((node, [b"committed", b"logged"]), (restored, [b"committed"])):
            found = each.request("POST", "/v3/kv/range", {"key": "AA==", "range_end": "AA=="}).json
            self.assertEqual([base64.b64decode(record["value"]) for record in found["kvs"]], values)
            self.assertEqual(each.control("PUT", "/ns/team/v1/kv/b", b"v").json["error"]["code"], "quota_exceeded")

    def test_missing_package(self) -> None:
        """A start without the engine's package names the cause, and says what to install."""
        (self.folder / f"{self.package}.py").write_text("raise ImportError('libstdc++.so.6: no such file')")
        node = self.make_node(engine=self.engine)
        done = self.run_twistd("-n", "raftkv", f"--config={node.path}", first_path=str(self.folder))
        self.assert_refused(done, "libstdc++.so.6: no such file", f"'raftkv[{self.engine}]'")


class LmdbEngineTests(EngineTests):
    engine = package = "lmdb"
