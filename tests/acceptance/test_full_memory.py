"""Real nodes are filled until they refuse, under a supervisor that kills each of them at its memory limit."""

import subprocess
from typing import Any

from tests.functional.processes import RAFTKV, environment
from tests.support.supervised_nodes import (
    MIB,
    SMALL_KEYS,
    SupervisedTestCase,
    Write,
    overwrite,
    write_large,
    write_small,
)


class SupervisedTests(SupervisedTestCase):
    def fill_and_recover(self, write: Write, keys_per_write: int, limit_mib: int, deleted: str = "data/") -> None:
        first, restarted, absent = self.start(limit_mib, limit_mib, limit_mib)
        lease = self.call(first, "POST", "/v1/leases", {"ttl": 3600}).json["lease"]
        self.fill(write, self.nodes, lambda: absent.status(60)["machine"]["memory_used_bytes"] > 0.55 * limit_mib * MIB)
        absent.kill()
        self.fill(write, [first, restarted])
        self.report("filled")
        for node in (first, restarted):
            self.call(node, "POST", f"/v1/leases/{lease}/keepalive")
            self.call(node, "POST", "/v3/maintenance/defragment", {})  # a snapshot, and the end of the old log
        backup = self.folder / "data" / "backup"
        subprocess.run([*RAFTKV, "snapshot", "save", backup, "-a", first.url], env=environment(), check=True)
        self.report("snapshots and a backup")
        absent.start()
        self.wait_ready(absent)
        self.wait_logged(absent, "n3: restored the snapshot up to")
        self.fill(write, self.nodes)
        self.restart(restarted)
        self.fill(write, self.nodes)
        self.assert_same_state(self.nodes)
        self.report("returned and restarted")
        self.assertGreaterEqual(absent.status(60)["keys"], keys_per_write * len(self.acknowledged))
        self.call(first, "DELETE", f"/v1/kv?prefix={deleted}")
        self.call(restarted, "POST", "/v3/maintenance/defragment", {})
        self.restart(restarted)
        self.report("deleted and restarted")
        self.compact(first)
        self.assert_recovers(write)
        self.fill(write_large, self.nodes)
        self.report("filled again with large values")

    def test_large_values(self) -> None:
        """Nodes of 512 MiB that are full of large values restart, catch up, and accept writes after a delete."""
        self.fill_and_recover(write_large, 1, 512)

    def test_small_values(self) -> None:
        """The same holds for small values, whose delete takes further memory at first."""
        self.fill_and_recover(write_small, SMALL_KEYS, 512)

    def test_scattered_delete(self) -> None:
        """Writes resume after a delete of half of the small values, although Python keeps their memory."""
        self.fill_and_recover(write_small, SMALL_KEYS, 192, deleted="data/0/")

    def test_engines(self) -> None:
        """Nodes with an engine and its default settings take more data than their limit, and stay below it."""
        self.start(512, 512, 512, engine="lmdb", own={"n3": {"engine": "rocksdb"}})

        def has_enough() -> bool:
            return len(self.acknowledged) > 700

        self.wait_until(lambda: self.fill(write_large, self.nodes, has_enough) or has_enough(), "700 MB")
        self.assert_recovers(write_large)

    def test_history_of_engines(self) -> None:
        """Nodes with an engine that are full of their history restart, and catch up from a snapshot."""
        first, restarted, absent = self.start(
            512, 512, 512, engine="lmdb", own={"n2": {"engine": "rocksdb"}}, history={"maxBytes": 0}
        )
        self.fill(overwrite, self.nodes, lambda: absent.status(60)["machine"]["memory_used_bytes"] > 280 * MIB, 2)
        absent.kill()
        for _ in range(2):
            self.fill(overwrite, [first, restarted], connections=2)
            for node in (first, restarted):
                self.call(node, "POST", "/v3/maintenance/defragment", {})
        self.report("filled")
        absent.start()
        self.wait_ready(absent, limit_seconds=300)
        self.wait_logged(absent, "n3: restored the snapshot up to")
        self.restart(restarted)
        self.assert_same_state(self.nodes)
        self.report("returned and restarted")
        self.compact(first)
        self.assert_recovers(overwrite)

    def outgrow_one_node(self, write: Write, small_mib: int = 160, **settings: Any) -> None:
        first, second, small = self.start(512, 512, small_mib, snapshotInterval=5, **settings)
        enough_bytes = max(220, small_mib) * MIB
        self.fill(write, [first, second], lambda: first.status(60)["machine"]["memory_used_bytes"] > enough_bytes)
        self.assertEqual(["memory_full" in self.alarms(node) for node in self.nodes], [False, False, True])
        self.wait_until(lambda: "which is too much for n3" in small.log(), "a refused snapshot")
        self.report("outgrown")
        small.kill()
        small.start()
        self.wait_until(lambda: "memory_full" in self.alarms(small), "the alarm after a restart")
        self.assertEqual(write(first, next(self.numbers)).status, 200)
        self.call(first, "DELETE", "/v1/kv?prefix=data/")
        self.compact(first)
        self.assert_recovers(write)

    def test_small_node_with_large_values(self) -> None:
        """A node with less memory than the others stops no writes, stays alive, and catches up after a delete."""
        self.outgrow_one_node(write_large)

    def test_small_node_with_small_values(self) -> None:
        """The same holds for small values."""
        self.outgrow_one_node(write_small)

    def test_small_node_with_an_engine(self) -> None:
        """The same holds for the history of nodes with an engine, which need more room for their commits."""
        self.outgrow_one_node(overwrite, 320, engine="lmdb", history={"maxBytes": 0})
