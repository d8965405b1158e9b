"""Long tests of nodes with RocksDB: many kills, disks that fill up, and the data of a released revision."""

from __future__ import annotations

import random

from tests.functional import test_released
from tests.functional.processes import Node
from tests.functional.smalldisk import NoSmallDisk, SmallDisk, require_small_disks
from tests.functional.test_engines import OFTEN, EngineNodesTestCase, use_engine


class EngineFaultTests(EngineNodesTestCase):
    timeout = 900

    async def test_kills(self) -> None:
        """B111: many kills during commits lose nothing."""
        await self.run_mixed_cluster(kills=12)

    def test_full_disk(self) -> None:
        """B112: a node fills its disk, serves reads, and resumes its commits when there is space."""
        try:
            require_small_disks(self.folder)
        except NoSmallDisk as reason:
            self.skipTest(str(reason))  # type: ignore[no-untyped-call]
        node, chance, values = self.make_node(engine="rocksdb", diskReserve=2**20, **OFTEN), random.Random(1), {}
        disk = SmallDisk(node, "8m")
        self.addCleanup(disk.remove)
        self.addCleanup(node.kill)

        def write() -> int:
            key, value = f"k{chance.random()}", chance.randbytes(4000).hex()
            if (status := node.set(key, value).status) == 200:
                values[key] = value
            self.assertIn(status, (200, 507), self.logs())
            return status

        node.start()
        self.wait_ready(node)
        self.wait_until(lambda: write() == 507 and "No space left" in node.log(), "a full disk", 300)
        self.assertEqual({key: node.get(key) for key in values}, values)
        disk.resize("64m")
        self.wait_until(lambda: write() == 200 and not node.status()["alarms"], "the end of the alarms", 60)
        self.take_snapshot(node)
        self.assertEqual({key: node.get(key) for key in values}, values)
        self.assertEqual(node.stop(), 0, self.logs())


class ReleasedDataTests(test_released.ReleasedTests):
    def test_conversions(self) -> None:
        """B115: released nodes change to RocksDB one by one, and back; the old program refuses RocksDB's data."""
        old, nodes = str(test_released.unpack_released(self)), self.released_nodes()

        def restart(node: Node, engine: str | None) -> None:
            self.assertEqual(node.stop(), 0, self.logs())
            if engine == "memory":
                use_engine(node, None)
                node.start(first_path=old)
                self.assertNotEqual(node.wait(), 0)
                self.assertIn("format version 3", node.log())
            use_engine(node, engine)
            node.start(first_path=None if engine else old)
            self.wait_ready(*nodes)

        for node in nodes:
            node.start(first_path=old)
        self.wait_ready(*nodes)
        for engine in ("rocksdb", "memory", None):
            for node in nodes:
                restart(node, engine)
                self.assert_holds_all(node)
                self.assertEqual(any(node.data_dir.glob("engine/*")), engine == "rocksdb")
        self.assert_same_state(nodes)
