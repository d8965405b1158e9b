"""Clusters of the last release are upgraded node by node while clients write, and older nodes are refused."""

import subprocess
import sys

from tests.functional.load_test_case import LoadTestCase
from tests.functional.processes import STEADY, environment, free_port
from tests.support.released.programs import MixedClusterTestCase, released_program

OLD_CLIENTS = """
import sys
from twisted.internet.task import react
from raftkv import __version__
from raftkv.client import NativeClient, sync

async def main(reactor):
    native = NativeClient(sys.argv[1])
    await native.set("k", "native")
    await native.close()
    with sync.KVClient(f"http://{sys.argv[2]}") as client, client.lock("job"):
        print(__version__, client.get("k"))
        client.set("k", "fenced")

react(main)
"""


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

    def test_older_clients(self) -> None:
        """The native and the blocking client of 0.11.0 work, although its nodes are refused."""
        [node] = self.make_cluster(1)
        command = [sys.executable, "-c", OLD_CLIENTS, f"127.0.0.1:{node.rpc_port}", f"127.0.0.1:{node.http_port}"]
        variables = environment(first_path=released_program("0.11.0"))
        done = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, timeout=90)
        self.assertEqual(done.stdout, "0.11.0 native\n", done.stderr)
        self.assertEqual(node.get("k"), "fenced")

    def test_older_node_joins(self) -> None:
        """A node of 0.11.0 asks to join as a client does. It is refused before it becomes a member."""
        [first] = self.make_cluster(1)
        joiner = self.make_node("joiner", join=[f"127.0.0.1:{first.rpc_port}"])
        joiner.start(first_path=released_program("0.11.0"))
        self.wait_logged(joiner, "raftkv 0.11.0 or older cannot join")
        self.assertEqual(len(first.request("GET", "/v1/cluster").json["members"]), 1)
        joiner.wait()
        joiner.start(first_path=released_program())
        self.wait_ready(joiner)

    def test_older_release(self) -> None:
        """Beside nodes of 0.11.0, an upgraded node names the cause. After a stop of all nodes, it has all keys."""
        self.release = "0.11.0"
        upgraded, *others = self.make_mixed_cluster(released=3, **STEADY)
        self.make_leader(others[0])
        self.assertEqual(upgraded.stop(), 0)
        upgraded.start()
        for node in (upgraded, *others):
            self.wait_logged(node, "raftkv 0.11.0 or older")
        self.wait_until(lambda: b"0.11.0 or older" in upgraded.request("GET", "/health/ready").body, "the cause")
        self.assertEqual(others[0].set("k", "v").status, 200)
        for node in others:
            self.assertEqual(node.stop(), 0)
        for node in others:
            node.start()
        self.wait_ready(*self.nodes)
        self.assertEqual(upgraded.get("k"), "v")
