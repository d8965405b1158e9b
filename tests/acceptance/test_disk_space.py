"""Deleted values give their disk space back, on real file systems and with all engines."""

import os
import re
import shutil
import subprocess
import sys
import time

from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import FunctionalTestCase, Node, environment
from tests.functional.smalldisk import SmallDisk

ONLY_NODES = True

MIB = 1024 * 1024
VALUE_BYTES = 200_000

# Fills RocksDB's buffers faster than it can write them.
_LARGE_TABLE = """
import os, sys
from raftkv.engine.rocksdb_engine import RocksEngine

os.makedirs(sys.argv[1] + "/engine", exist_ok=True)
value = os.urandom(200_000)
RocksEngine(sys.argv[1]).write("table", "", ((b"%08d" % number, value) for number in range(2000)))
"""


class MemorySpaceTests(EtcdctlTestCase):
    """One node on a file system of 200 MiB."""

    engine = "memory"
    timeout = 600

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node(
            engine=self.engine, logSegmentBytes=4 * MIB, diskReserve=16 * MIB, snapshotThreshold=8 * MIB
        )
        self.disk = SmallDisk(self.node, "200m")
        self.node.start()
        self.wait_ready(self.node)

    def _kill_all(self) -> None:
        super()._kill_all()
        self.disk.remove()

    def put(self, key: str) -> int:
        return self.node.request("PUT", f"/v1/kv/{key}", os.urandom(VALUE_BYTES), limit=60).status

    def fill(self, count: int) -> None:
        for number in range(count):
            self.wait_until(lambda number=number: self.put(f"{number % 4}/{number:04}") == 200, "a write", 60)

    def delete_and_compact(self, *prefixes: str) -> None:
        for prefix in prefixes:
            revision = self.node.request("DELETE", f"/v1/kv?prefix={prefix}", limit=60).json["revision"]
        self.assertEqual(self.node.request("POST", "/v1/compact", {"revision": revision}, limit=60).status, 200)

    def used_mib(self, node: Node) -> float:
        return shutil.disk_usage(node.data_dir).used / MIB

    def test_full_disk(self) -> None:
        """After a delete and a compaction that leave what fits into the reserve, a full disk takes writes."""
        refused_since, count = 0.0, 0
        while not refused_since or time.monotonic() < refused_since + 12:  # until the node finds no more space itself
            status = self.put(f"{count % 20 // 19}/{count:04}")
            count += status == 200
            refused_since = 0.0 if status == 200 else refused_since or time.monotonic()
            time.sleep(0.0 if status == 200 else 0.5)
        self.delete_and_compact("0/")
        began = time.monotonic()
        self.wait_until(lambda: self.put("new") == 200, "a write", 120)
        print(f"\n      {count} values; writes after {time.monotonic() - began:.1f} s ", end="")
        self.wait_until(lambda: not self.node.status()["alarms"], "the end of the alarms", 120)
        self.node.kill()
        self.node.start()
        self.wait_ready(self.node)
        self.assertEqual(len(self.node.request("GET", "/v1/kv?prefix=1/&keys_only=true").json["kvs"]), count // 20)

    def test_defragment(self) -> None:
        """``etcdctl defrag`` leaves the reserve, the log's segments, and the state, with an engine twice."""
        self.fill(120)
        self.delete_and_compact("0/")
        before = self.used_mib(self.node)
        self.assertIn("Finished defragmenting", self.etcdctl([self.node], "defrag"))
        print(f"\n      {before:.0f} MiB before, {self.used_mib(self.node):.0f} after ", end="")
        copies = 1 if self.engine == "memory" else 2
        self.assertLess(self.used_mib(self.node), 16 + 2 * 4 + copies * 1.1 * 90 * VALUE_BYTES / MIB)
        self.assertEqual(self.node.request("GET", "/v1/kv/1/0001").status, 200)

    def test_defragment_lacks_space(self) -> None:
        """Without space for it, the error names the bytes with which it succeeds."""
        self.fill(120)
        self.assertIn("Finished", self.etcdctl([self.node], "defrag"))
        self.assertEqual(self.node.set("small", "change").status, 200)
        size_mib = int(self.used_mib(self.node)) + 4
        self.disk.resize(f"{size_mib}m")
        error = self.etcdctl([self.node], "defrag")
        missing = re.search(r"needs about (\d+) more bytes", error)
        self.assertTrue(missing, error)
        self.disk.resize(f"{size_mib + int(missing[1]) // MIB + 1}m")
        self.wait_until(lambda: "Finished" in self.etcdctl([self.node], "defrag"), "a defragmentation")


class RocksSpaceTests(MemorySpaceTests):
    engine = "rocksdb"

    def test_idle_node(self) -> None:
        """Without further writes, the engine and the snapshot lose the deleted values."""
        self.fill(120)
        self.assertEqual(self.node.request("POST", "/v1/snapshots", limit=60).status, 200)
        self.delete_and_compact("0/", "1/", "2/", "3/")
        self.wait_until(lambda: self.node.status()["engine"]["disk_bytes"] < 2 * MIB, "a small engine", 120)
        self.wait_until(lambda: self.used_mib(self.node) < 32, "a small snapshot", 120)


class LmdbSpaceTests(RocksSpaceTests):
    engine = "lmdb"


class LargeTableTests(FunctionalTestCase):
    def test_no_room(self) -> None:
        """A table that fills the disk fails, also if RocksDB's next buffer is full before its first one is written."""
        node = self.make_node()
        self.addCleanup(SmallDisk(node, "60m").remove)
        command = [sys.executable, "-c", _LARGE_TABLE, str(node.data_dir)]
        done = subprocess.run(command, env=environment({}), capture_output=True, text=True, timeout=30, check=False)
        self.assertIn("NoRoom", done.stderr)
