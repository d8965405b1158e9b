"""Long tests of nodes with RocksDB: many kills, disks that fill up, and the data of a released revision."""

from __future__ import annotations

import random
from typing import Any

from tests.functional import test_released
from tests.functional.load import Load
from tests.functional.processes import Node, free_port, sleep
from tests.functional.smalldisk import NoSmallDisk, SmallDisk, require_small_disks
from tests.functional.test_engines import EngineNodesTestCase, damage_tables

OFTEN: dict[str, Any] = {"snapshotInterval": 0.3, "snapshotThreshold": 4096, "logSegmentBytes": 65536}


def use_engine(node: Node, engine: str | None, **more: Any) -> None:
    """Configure the engine of a node's next start; ``None`` removes the setting."""
    settings = {**node.settings["raft"], "engine": engine, **more}
    node.configure(raft={key: value for key, value in settings.items() if value is not None})


class EngineFaultTests(EngineNodesTestCase):
    timeout = 900

    async def test_mixed_cluster(self) -> None:
        """B111, B113, B114: kills during commits and damaged files lose nothing; all snapshots are equal."""
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [self.make_node(name, peers=peers, **OFTEN) for name in peers]
        for node in nodes:
            use_engine(node, "memory" if node.name == "n3" else "rocksdb")
            node.start()
        self.wait_ready(*nodes)
        load, chance = Load(nodes), random.Random(1)
        for _ in range(8):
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
