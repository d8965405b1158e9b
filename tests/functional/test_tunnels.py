"""A node whose advertised addresses lead to another cluster, as they can behind a forwarded port."""

import json

from raftkv.client import KVClient, NativeClient
from tests.functional.commands import CommandTestCase


class TunnelTests(CommandTestCase):
    """Two single nodes with the same name."""

    def start_both(self) -> None:
        self.local = self.make_node("local", nodeID="n1")
        ports = self.local.settings
        self.remote = self.make_node(
            "remote", nodeID="n1", httpAdvertisedAddr=ports["httpAddr"], rpcAdvertisedAddr=ports["rpcAddr"]
        )
        for node in self.nodes:
            node.start()
        self.wait_ready(*self.nodes)
        self.variables = {"RAFTKV_ADDRESSES": self.remote.url}

    async def use_remote(self) -> None:
        """Write with the clients and the commands, and check that the local cluster stays untouched."""
        for client in (KVClient(self.remote.url), NativeClient(self.remote.settings["rpcAddr"])):
            for _ in range(3):
                await client.increment("n")
            await client.close()
        self.call("import -", data="".join(json.dumps({"key": f"k{n}", "value": "v"}) + "\n" for n in range(3000)))
        self.assertEqual(self.raftkv("lock", "x", "--", "true").returncode, 0)
        self.assertIn(f"through {self.remote.settings['httpAddr']}", self.call("bench --requests 10 --keys 5"))
        self.assertIn("belongs to this cluster", self.call("bench --requests 10 --via native", status=1))
        local, remote = self.local.status(), self.remote.status()
        self.assertEqual((local["revision"], local["snapshot_index"]), (0, 0))
        self.assertEqual((self.remote.get("n"), remote["keys"]), ("6", 3001))

    async def test_this_program(self) -> None:
        """All writes reach the given node, and commands refuse the addresses of both."""
        self.start_both()
        await self.use_remote()
        mirror = f"mirror --check --from {self.remote.url} --to {self.local.url},{self.remote.url}"
        self.assertIn("lead to different clusters", self.call(mirror, status=1))
        both = f"{self.remote.url},{self.local.url}"
        for command in ("get n", "member list", "bench --requests 1 --keys 1"):
            self.assertIn("lead to different clusters", self.call(f"{command} -a {both}", status=1))
