"""Nodes whose files lack their peers, and clients and commands that get all their addresses."""

import shutil
from dataclasses import dataclass

from raftkv.client import DifferentClusters, KVClient, NativeClient, StaleCache
from raftkv.errors import RaftKVError
from tests.functional.commands import CommandTestCase


@dataclass(frozen=True)
class Switches:
    payments: bool = True


class SeparateStoresTests(CommandTestCase):
    """Two clusters of one. The second has HTTP workers."""

    def setUp(self) -> None:
        super().setUp()
        self.make_node("n1")
        self.make_node("n2", httpWorkers=1)
        for node in self.nodes:
            node.start()
        self.wait_ready(*self.nodes)
        self.urls = [node.url for node in self.nodes]

    async def test_clients(self) -> None:
        """No client gets a lock or writes, whichever address is its first."""
        ports = [node.settings["rpcAddr"] for node in self.nodes]
        codes = []
        for order in (1, -1):
            clients = KVClient(self.urls[::order]), KVClient(self.urls[::order]), NativeClient(ports[::order])
            for call in (clients[0].lock("x").acquire(), clients[1].set("k", "v"), clients[2].set("k", "v")):
                try:
                    await call
                except RaftKVError as error:
                    codes.append(error.code)
            for client in clients:
                await client.close()
        self.assertEqual(codes, ["different_clusters"] * 6)
        self.assertEqual([node.status()["revision"] for node in self.nodes], [0, 0])

    async def test_first_reads(self) -> None:
        """The first read, watch or load of settings is refused, so no default replaces the other node's value."""
        self.nodes[1].set("s/payments", "off")
        clients = [KVClient(self.urls) for _ in range(4)]
        for client in clients:
            self.addCleanup(client.close)
        await self.assertFailure(clients[0].get("s/payments"), DifferentClusters)
        await self.assertFailure(clients[1].watch("s/payments").ready(), DifferentClusters)
        await self.assertFailure(clients[2].settings("s/", Switches, start_within=None).start(), DifferentClusters)
        settings = await clients[3].settings("s/", Switches, start_within=30).start()
        self.assertIn("lead to different clusters", str(self.assertRaises(StaleCache, lambda: settings.current)))

    def test_backups(self) -> None:
        """No backup is saved, and an earlier one stays."""
        self.nodes[1].set("k", "v")
        file = self.folder / "b.snap"
        self.call(f"snapshot save {file} -a {self.urls[1]}")
        saved = file.read_bytes()
        for command in (f"save {file}", f"rotate {self.folder}/backups"):
            self.assertIn("lead to different", self.call(f"snapshot {command} -a {','.join(self.urls)}", status=1))
        self.assertEqual(file.read_bytes(), saved)
        self.assertEqual(list(self.folder.glob("backups/*.snap")), [])

    def test_commands(self) -> None:
        """A command fails and names the addresses, and ``doctor`` runs."""
        self.variables = {"RAFTKV_ADDRESSES": ",".join(self.urls)}
        for command in ("set k v", "get k"):
            self.assertIn(f"{' and '.join(sorted(self.urls))} lead to different", self.call(command, status=1))
        self.assertEqual([node.status()["revision"] for node in self.nodes], [0, 0])
        self.assertIn("each node is a cluster of one", self.call("doctor", status=1))

    async def test_new_history(self) -> None:
        """Clients continue when the other cluster ends, and when their own is replaced at its address."""
        first, second = self.nodes
        clients = KVClient(self.urls), NativeClient([node.settings["rpcAddr"] for node in self.nodes])
        for client in clients:
            self.addCleanup(client.close)
            await self.assertFailure(client.increment("n"), RaftKVError)
        second.stop()
        for _ in range(2):
            self.assertEqual([(await client.increment("n")).value for client in clients], [1, 2])
            first.stop()
            shutil.rmtree(first.data_dir)
            first.start()
            self.wait_ready(first)

    async def test_with_logins(self) -> None:
        """Nodes that require a login are compared too."""
        password = "the same on both nodes"
        for node in self.nodes:
            node.control("PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": password})
            self.assertEqual(node.control("POST", "/v1/auth/close").status, 200)
        for kind, addresses in (KVClient, self.urls), (NativeClient, [node.settings["rpcAddr"] for node in self.nodes]):
            client = kind(addresses, user="alice", password=password)
            self.addCleanup(client.close)
            error = await self.assertFailure(client.set("k", "v"), RaftKVError)
            self.assertEqual(error.code, "different_clusters")
