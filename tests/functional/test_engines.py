"""Nodes with ``raft.engine: rocksdb``."""

from __future__ import annotations

import base64
import random
import subprocess
from typing import Any

from tests.functional.load import Load
from tests.functional.processes import RAFTKV, Node, environment, free_port, sleep
from tests.functional.test_cluster import ClusterTestCase

OFTEN: dict[str, Any] = {"snapshotInterval": 0.3, "snapshotThreshold": 4096, "logSegmentBytes": 65536}


def use_engine(node: Node, engine: str | None, **more: Any) -> None:
    """Configure the engine of a node's next start; ``None`` removes the setting."""
    settings = {**node.settings["raft"], "engine": engine, **more}
    node.configure(raft={key: value for key, value in settings.items() if value is not None})


def damage_tables(node: Node) -> None:
    """Overwrite some bytes of the first records in each file of RocksDB."""
    for path in node.data_dir.glob("engine/*/*.sst"):
        with path.open("r+b") as file:
            file.seek(8)
            file.write(b"damage")


class EngineNodesTestCase(ClusterTestCase):
    def raftkv(self, *arguments: str, status: int = 0) -> str:
        """Run a command, and return its output."""
        done = subprocess.run(
            [*RAFTKV, *arguments], cwd=self.folder, env=environment(), capture_output=True, text=True, check=False
        )
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout

    def take_snapshot(self, node: Node) -> Any:
        answer = node.request("POST", "/v1/snapshots", limit=60)
        self.assertEqual(answer.status, 200, (answer.body, self.logs()))
        return answer.json

    async def run_mixed_cluster(self, kills: int) -> None:
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [self.make_node(name, peers=peers, **OFTEN) for name in peers]
        for node in nodes:
            use_engine(node, "memory" if node.name == "n3" else "rocksdb")
            node.start()
        self.wait_ready(*nodes)
        load, chance = Load(nodes), random.Random(1)
        for _ in range(kills):
            victim = chance.choice(nodes[:2])
            tables = set(victim.data_dir.glob("engine/*"))
            while set(victim.data_dir.glob("engine/*")) <= tables:
                await sleep(0.01)
            await sleep(chance.uniform(0, 0.1))
            victim.kill()
            victim.start()
            self.wait_ready(victim)
        await load.stop()
        self.assert_same_state(nodes)
        self.wait_until(lambda: len({self.take_snapshot(node)["checksum"] for node in nodes}) == 1, "equal files", 90)
        damaged = nodes[0]
        self.assertEqual(damaged.stop(), 0, self.logs())
        damage_tables(damaged)
        damaged.start()
        self.wait_ready(damaged)
        self.assertEqual(damaged.request("GET", "/v1/kv").status, 503)
        self.wait_until(lambda: "it serves again" in damaged.log(), "the repair", 90)
        self.assertIn("fetched from the leader", damaged.log())
        await self.verify(damaged, load)
        self.assertEqual([node.stop() for node in nodes], [0, 0, 0], self.logs())


class EngineTests(EngineNodesTestCase):
    async def test_mixed_cluster(self) -> None:
        """B111, B113, B114: a kill during a commit and damaged files lose nothing; all snapshots are equal."""
        await self.run_mixed_cluster(kills=1)

    def test_one_node(self) -> None:
        """B113: namespaces, etcd's API and the offline tools work, and the only voter repairs its engine."""
        node = self.make_node(engine="rocksdb")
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
        self.raftkv("recover", "data/n1", "--force-new-cluster", "--node-id", "n1", "--yes")
        damage_tables(node)
        self.assertIn("checksum mismatch", self.raftkv("wal", "check", "data/n1", status=1))
        restored = self.make_node("m1", engine="rocksdb")
        self.raftkv("snapshot", "restore", "backup", "--config", restored.path.name)
        node.start()
        restored.start()
        self.wait_ready(node, restored)
        self.wait_until(lambda: node.request("GET", "/v1/kv/a").status == 200, "the repair")
        self.assertIn("rebuilt from snapshot and log", node.log())
        for each, values in ((node, [b"committed", b"logged"]), (restored, [b"committed"])):
            found = each.request("POST", "/v3/kv/range", {"key": "AA==", "range_end": "AA=="}).json
            self.assertEqual([base64.b64decode(record["value"]) for record in found["kvs"]], values)
            self.assertEqual(each.control("PUT", "/ns/team/v1/kv/b", b"v").json["error"]["code"], "quota_exceeded")

    def test_missing_package(self) -> None:
        """A start without rocksdict says what to install."""
        (self.folder / "rocksdict.py").write_text("raise ImportError")
        node = self.make_node(engine="rocksdb")
        done = self.run_twistd("-n", "raftkv", f"--config={node.path}", first_path=str(self.folder))
        self.assert_refused(done, "pip install 'raftkv[rocksdb]'")
