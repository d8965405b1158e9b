"""An upgrade from a released revision, and the way back."""

from __future__ import annotations

import subprocess

from tests.acceptance.bystander import Bystander
from tests.functional.canaries import PASSWORD
from tests.functional.load_test_case import LoadTestCase
from tests.functional.processes import RAFTKV, environment, free_port
from tests.support.released.catalogue import identifier, releases_from
from tests.support.released.programs import MixedClusterTestCase, released_program


class WayBackTestCase(LoadTestCase, MixedClusterTestCase):
    async def upgrade_and_return(self) -> None:
        """Nodes with all engines are upgraded and downgraded one by one under load, with each program as the leader."""
        nodes = self.make_mixed_cluster(released=3)
        for node, engine in zip(nodes, ("rocksdb", "lmdb"), strict=False):
            node.configure(raft={**node.settings["raft"], "engine": engine})
            self.restart_with(node, self.release)
        self.enterContext(Bystander(nodes))
        level = self.leader(nodes).status()["feature_level"]  # with the label of its lock
        await self.switch_load()
        for revision in (None, self.release):
            for position, node in enumerate(nodes):
                await self.control(node, "POST", "/v1/snapshots")
                await self.step(self.restart_with, node, revision)
                for leader in (node, nodes[(position + 1) % 3]):
                    await self.step(self.make_leader, leader)
            self.assertEqual([node.status()["feature_level"] for node in nodes], [level] * 3)
        await self.finish()
        self.assert_same_state(nodes)


for _version in releases_from("0.1.0"):
    _name = f"Release_{identifier(_version)}_Tests"
    _members = {"__module__": __name__, "release": _version, "test_way_back": WayBackTestCase.upgrade_and_return}
    globals()[_name] = type(_name, (WayBackTestCase,), _members)


class DowngradeTests(LoadTestCase, MixedClusterTestCase):
    """Three nodes."""

    release = "0.1.0"

    def test_closed_cluster(self) -> None:
        """An upgraded leader protects leases at level 2. Only a new field raises the level, and it can be lowered."""
        _, second, third = nodes = self.make_mixed_cluster(released=3)

        def change(method: str, path: str, body: object = None) -> dict:
            response = second.control(method, path, body)
            self.assertEqual(response.status, 200, response.body)
            return response.json

        def check_leases(*, level: int) -> None:
            for node in nodes:
                path = f"/v1/leases/{node.request('PUT', '/v1/kv/prod/k?ttl=600', b'v').json['lease']}"
                for method, ending in (("POST", "/keepalive"), ("DELETE", "")):
                    self.assertEqual(node.request(method, path + ending, headers=limited).status, 403)
                    self.assertEqual(node.request(method, path + ending).status, 200)
            self.assert_same_state(nodes)
            self.assertEqual([node.status()["feature_level"] for node in nodes], [level] * 3)

        change("PUT", "/v1/auth/roles/ci", {"grants": [{"prefix": "ci/", "rights": ["write"]}]})
        change("PUT", "/v1/auth/users/bob", {"roles": ["admin", "ci"]})
        full, limited = (
            {"Authorization": "Bearer " + change("POST", "/v1/auth/tokens", {"user": "bob", **roles})["token"]}
            for roles in ({}, {"roles": ["ci"]})
        )
        for node in nodes:
            node.headers.update(full)
        change("POST", "/v1/auth/close", {"plaintext": True})
        for node in nodes:
            self.restart_with(node, None)
            self.make_leader(node)
            check_leases(level=2)

        self.wait_until(lambda: second.control("PUT", "/v1/namespaces/a", {"max_locks": 1}).status == 200, "a quota")
        check_leases(level=4)
        change("PUT", "/v1/namespaces/a", {"max_locks": None})
        token = {"RAFTKV_TOKEN": full["Authorization"].split()[1]}
        subprocess.run(
            [*RAFTKV, "feature-level", "2", "-a", third.url], env=environment(token), capture_output=True, check=True
        )
        for node in nodes:
            self.restart_with(node, self.release)
            self.make_leader(node)
            self.assertEqual(node.request("PUT", "/v1/kv/back", b"v").status, 200)
        self.assert_same_state(nodes)

    async def test_b101_upgrade_and_downgrade(self) -> None:
        """Released nodes are replaced one by one, use TLS, accounts and keys, and are downgraded, under load (B101)."""
        old, peers = released_program("0.1.0-early"), {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = first, _, last = [self.make_node(name, peers=peers) for name in peers]
        for node in nodes:
            node.start(first_path=old)
        self.wait_ready(*nodes, limit_seconds=90)
        await self.switch_load()
        alice = {"roles": ["admin"], "password": PASSWORD}
        for node in nodes:
            self.use_tls(node, mode="migrating")
            node.tls = None
            await self.step(self.restart_with, node, None)
            if node is not last:
                await self.control(first, "PUT", "/v1/auth/users/alice", alice, status=409)
        await self.control(first, "PUT", "/v1/auth/users/alice", alice)
        await self.control(first, "PUT", "/v1/namespaces/shop", {})
        await self.control(last, "POST", "/ns/shop/set", {"key": "k", "value": "v"})
        await self.switch_load(user="alice", password=PASSWORD)
        await self.control(first, "POST", "/v1/auth/close", {"plaintext": True})
        keys = self.folder / "keys"
        await self.change_keys(keys, "create", in_use="k1")
        self.assertEqual(await self.step(last.stop), 0)
        settings = last.settings
        last.configure(tls=None, encryption=None)
        refused = await self.step(lambda: self.run_twistd("-n", "raftkv", "--config", last.path.name, first_path=old))
        self.assert_refused(refused, "meta is of format version 2")
        last.configure(**settings)
        last.start()
        await self.step(self.wait_ready, last)

        await self.control(first, "POST", "/v1/cluster/feature-level", {"level": 0}, status=409)
        await self.control(first, "POST", "/v1/auth/open")
        await self.switch_load()
        await self.control(first, "DELETE", "/v1/namespaces/shop?force=true")
        await self.control(first, "DELETE", "/v1/auth/users/alice")
        refusal = await self.control(first, "POST", "/v1/cluster/feature-level", {"level": 0}, status=409)
        self.assertIn("encryption on n1", refusal["error"]["message"])
        await self.change_keys(keys, "use none", in_use="none")
        done = await self.step(self.raftkv, "feature-level", "0", "-a", first.url)
        self.assertEqual(done.returncode, 0, done.stderr)
        for node in nodes:
            node.configure(tls=None, encryption=None)
            await self.step(self.restart_with, node, "0.1.0-early")
            self.assertNotIn("feature_level", node.status())
        await self.finish()
