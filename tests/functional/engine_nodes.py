"""Real processes with storage engines, and damage to their tables."""

from typing import Any

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.commands import run_here
from tests.functional.processes import Node


def damage_tables(node: Node) -> None:
    """Overwrite some bytes of the first records in each file of RocksDB, or the end of each page of LMDB."""
    for path in node.data_dir.glob("engine/*/data.mdb"):
        with path.open("r+b") as file:
            for end in range(3 * 4096, path.stat().st_size + 1, 4096):
                file.seek(end - 3)
                file.write(b"bad")
    for path in node.data_dir.glob("engine/*/*.sst"):
        with path.open("r+b") as file:
            file.seek(8)
            file.write(b"damage")


class EngineNodesTestCase(ClusterTestCase):
    engine, package = "rocksdb", "rocksdict"

    def raftkv(self, *arguments: str, status: int = 0) -> str:
        """Run a command, and return its output."""
        done = run_here(self.folder, *arguments)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout

    def take_snapshot(self, node: Node) -> Any:
        answer = node.request("POST", "/v1/snapshots", limit=60)
        self.assertEqual(answer.status, 200, (answer.body, self.logs()))
        return answer.json
