"""Clusters of the last release are upgraded node by node while clients write, and older nodes do no harm."""

from tests.functional.load_test_case import LoadTestCase
from tests.functional.processes import STEADY, free_port
from tests.support.released.programs import MixedClusterTestCase, released_program


class UpgradeTests(LoadTestCase, MixedClusterTestCase):
    async def replace_programs(self, revision: str | None) -> None:
        """Restart each node with a revision; it then leads, and follows the next one."""
        for position, node in enumerate(self.nodes):
            await self.control(node, "POST", "/v1/snapshots")
            await self.step(self.restart_with, node, revision)
            for leader in (node, self.nodes[(position + 1) % 3]):
                await self.step(self.make_leader, leader)

    def levels(self) -> set[int]:
        return {node.status()["feature_level"] for node in self.nodes}

    async def test_open_cluster(self) -> None:
        """B101: a cluster with all engines loses no write. The release starts on its data."""
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        for name, engine in zip(peers, ("memory", "rocksdb", "lmdb"), strict=True):
            self.make_node(name, peers=peers, engine=engine, **STEADY).start(first_path=released_program())
        self.wait_ready(*self.nodes, limit_seconds=90)
        await self.switch_load()
        await self.loads[0].wait_for_writes(20)
        await self.replace_programs(None)
        self.assertEqual(self.levels(), {7})
        await self.replace_programs(self.release)
        await self.finish()

    async def test_closed_cluster(self) -> None:
        """B101: a closed cluster with TLS loses no write, and stays closed."""
        first, *_ = self.make_mixed_cluster(released=3, tls=True, **STEADY)
        self.assertEqual(first.control("PUT", "/v1/auth/users/alice", {"roles": ["admin"]}).status, 200)
        token = first.control("POST", "/v1/auth/tokens", {"user": "alice"}).json["token"]
        self.assertEqual(first.control("POST", "/v1/auth/close").status, 200)
        for node in self.nodes:
            node.headers = {"Authorization": f"Bearer {token}"}
        await self.switch_load(ca=self.certs.authority_path, token=token)
        await self.replace_programs(None)
        self.assertEqual(self.levels(), {7})
        await self.finish()
        for node in self.nodes:
            node.headers = {}
            self.assertEqual(node.set("k", "v").status, 401)

    def test_skipped_release(self) -> None:
        """Beside nodes of 0.10.0, a request fails or has its right effect, whichever release leads."""
        self.release = "0.10.0"
        old, _, new = nodes = self.make_mixed_cluster(released=2, **STEADY)
        for leader in (old, new):
            self.make_leader(leader)
            for node in (old, new):
                name = f"{leader.name}-{node.name}"
                held = node.request("POST", f"/v1/locks/{name}", {"ttl": 600}, headers={"X-Label": "web:1;default"})
                self.assertEqual(held.status, 200, held.body)
                self.assertEqual([each.request("POST", f"/v1/locks/{name}", {}).status for each in nodes], [409] * 3)
                self.assertEqual(node.request("PUT", f"/v1/kv/%FE{name}", b"value").status, 200)
                self.assertEqual({each.request("GET", f"/v1/kv/%FE{name}").json["value"] for each in nodes}, {"value"})
            path = f"/v1/namespaces/{leader.name}"
            created = new.control("PUT", path, {"max_keys": 5, "replaces": None})
            self.assertEqual(created.status, 400 if leader is old else 200)
            self.assertEqual(old.control("GET", path).status, 404 if leader is old else 200)
        self.assert_same_state(nodes)

    def test_older_release(self) -> None:
        """Beside nodes of 0.7.2, an upgraded node names the cause. After a stop of all nodes, it has all keys."""
        self.release = "0.7.2"
        upgraded, *others = self.make_mixed_cluster(released=3, **STEADY)
        self.make_leader(others[0])
        self.assertEqual(upgraded.stop(), 0)
        upgraded.start()
        for node in (upgraded, *others):
            self.wait_logged(node, "raftkv 0.7.2 or older")
        self.wait_until(lambda: b"0.7.2 or older" in upgraded.request("GET", "/health/ready").body, "the cause")
        self.assertEqual(others[0].set("k", "v").status, 200)
        for node in others:
            self.assertEqual(node.stop(), 0)
        for node in others:
            node.start()
        self.wait_ready(*self.nodes)
        self.assertEqual(upgraded.get("k"), "v")
