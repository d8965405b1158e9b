"""Long tests of nodes with each engine: many kills, disks that fill up, and the data of a released revision."""

import os
import random
import signal
from base64 import b64encode
from typing import Any

from tests.functional import test_released
from tests.functional.engine_nodes import EngineNodesTestCase, damage_tables
from tests.functional.load import Load
from tests.functional.processes import Node, free_port, sleep
from tests.functional.smalldisk import NoSmallDisk, SmallDisk, require_small_disks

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
            use_engine(node, "memory" if node.name == "n3" else self.engine)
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
        if "fetched from the leader" not in damaged.log():  # else the start has read a damaged page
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
        node, chance, values = self.make_node(engine=self.engine, diskReserve=2**20, **OFTEN), random.Random(1), {}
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

    def test_accounts(self) -> None:
        """Users, rights, quotas, leases and past revisions hold after a start from a commit, also in etcd's API."""
        node = self.make_node(engine=self.engine)
        node.start()
        self.wait_ready(node)
        grant = {"prefix": "app/", "rights": ["read", "write"]}
        for path, body in (
            ("/v1/namespaces/default", {"max_keys": 2}),
            ("/v1/namespaces/team", {}),
            ("/ns/team/v1/kv/app/a", b"of the team"),
            ("/v1/auth/roles/app", {"grants": [grant]}),
            ("/v1/auth/users/root", {"roles": ["admin"], "password": "correct horse"}),
            ("/v1/auth/users/app", {"roles": ["app"], "password": "battery staple"}),
        ):
            self.assertEqual(node.control("PUT", path, body).status // 100, 2, path)
        self.assertEqual(node.control("POST", "/v1/auth/close").status, 200)

        def etcd(call: str, **fields: Any) -> Any:
            body = {name: b64encode(each).decode() if type(each) is bytes else each for name, each in fields.items()}
            login = node.request("POST", "/v3/auth/authenticate", {"name": "app", "password": "battery staple"}).json
            return node.request("POST", f"/v3/{call}", body, headers={"Authorization": login["token"]}).json

        lease = etcd("lease/grant", TTL=600)["ID"]
        revision = etcd("kv/put", key=b"app/a", value=b"old")["header"]["revision"]
        etcd("kv/put", key=b"app/a", value=b"new")
        etcd("kv/put", key=b"app/" + b"long" * 200, value=b"leased", lease=lease)
        self.assertEqual(node.control("POST", "/v1/snapshots").status, 200)
        node.kill()
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.control("GET", "/v1/status").json["engine"]["overlay_bytes"], 0)
        self.assertEqual(node.request("GET", "/ns/team/v1/kv/app/a").status, 401)
        self.assertEqual(node.control("GET", "/ns/team/v1/kv/app/a").json["value"], "of the team")
        self.assertIn("permission denied", etcd("kv/range", key=b"other")["message"])
        self.assertEqual(etcd("kv/range", key=b"app/a", revision=revision)["kvs"][0]["value"], "b2xk")
        self.assertEqual(etcd("kv/put", key=b"app/third")["code"], 8)
        etcd("lease/revoke", ID=lease)
        self.assertEqual(etcd("kv/range", key=b"app/", range_end=b"app0")["count"], "1")
        self.assertIn("header", etcd("kv/put", key=b"app/third"))


class LmdbFaultTests(EngineFaultTests):
    engine = "lmdb"

    def test_space_is_reused(self) -> None:
        """A node keeps no old transaction open, which would let its file grow with each commit."""
        node, sizes = self.make_node(engine="lmdb"), []
        for commits in (1, 12):
            node.start()
            self.wait_ready(node)
            for _ in range(commits):
                for number in range(50):
                    node.set(f"k{number}", "v" * 3000)
                self.assertEqual(node.request("GET", "/v1/kv?limit=3").status, 200)
                self.take_snapshot(node)
                sizes.append(max(node.data_dir.glob("engine/*/data.mdb")).stat().st_size)
            node.kill()
        self.assertLess(sizes[-1], 1.2 * sizes[6], sizes)

    def test_fatal_page(self) -> None:
        """B113: after a page has killed the node, the next start replaces the database."""
        node = self.make_node(engine="lmdb")
        node.start()
        self.wait_ready(node)
        node.set("key", "value")
        self.take_snapshot(node)
        [path] = node.data_dir.glob("engine/*/data.mdb")
        data = path.read_bytes()
        os.truncate(path, 8192)  # has the effect of an unreadable sector
        self.assertRaises(OSError, node.get, "key")
        self.assertEqual(node.wait(), -signal.SIGBUS)
        path.write_bytes(data)
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.get("key"), "value")
        self.wait_logged(node, "has killed a process; the state is rebuilt")


class ReleasedDataTests(test_released.ReleasedTests):
    def test_conversions(self) -> None:
        """B115: nodes with the data of the first release change among all engines one by one, and back."""
        nodes = self.released_nodes()

        def restart(node: Node, engine: str) -> None:
            self.assertEqual(node.stop(), 0, self.logs())
            use_engine(node, engine)
            node.start()
            self.wait_ready(*nodes)

        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        for engines in (("rocksdb", "lmdb", "lmdb"), ("lmdb", "rocksdb", "memory"), ("memory",) * 3):
            for node, engine in zip(nodes, engines, strict=True):
                restart(node, engine)
                self.assert_holds_all(node)
                self.assertEqual(any(node.data_dir.glob("engine/*/*.sst")), engine == "rocksdb")
                self.assertEqual(any(node.data_dir.glob("engine/*/*.mdb")), engine == "lmdb")
        self.assert_same_state(nodes)
