"""The ways back of the release notes, with real wheels, for a cluster under load that uses all that a release lacks."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from raftkv.client import sync
from tests.functional.cluster_test_case import metrics_of
from tests.functional.load import Load
from tests.functional.operator_shell import OperatorTestCase, commands_in, release_notes, section
from tests.functional.processes import ROOT, Node, free_port
from tests.support.released.catalogue import COMMITS, identifier, releases_from
from tests.support.released.new_settings import NEW_SETTINGS, settings_unknown_to
from tests.support.released.programs import released_program
from tests.unit.discovery.source_servers import NameServer


def members(node: Node) -> list[dict]:
    return node.request("GET", "/v1/cluster").json.get("members", [])


def publish(names: NameServer, nodes: list[Node]) -> None:
    names.publish(**{port: [getattr(node, f"{port}_port") for node in nodes] for port in ("http", "rpc", "raft")})


def steps_back_to(version: str) -> list[str]:
    return re.split(r"\n\d\. ", release_notes(f"Going back to {version}"))[1:]


class DowngradeGuideTests(OperatorTestCase):
    timeout = 1200

    async def go_back_unchanged(self, version: str) -> None:
        """The cluster keeps its level, its settings, its encrypted engines, its backups and its newer clients."""
        async with self.going_back(version, level=7) as nodes:
            await self.type("raftkv feature-level 7 -a node1.example", "raftkv snapshot save backup -a node1.example")
            for step in steps_back_to(version):
                for node in nodes:
                    node.configure(**{key: None for key in settings_unknown_to(version) if f"`{key}`" in step})
                await self.type(*commands_in(step))
            released = Path(released_program(version), "raftkv/__init__.py").read_text()
            for node in nodes:
                installed = self.folder / node.name / "installed"
                self.assertFalse(installed.samefile(ROOT))
                self.assertEqual((installed / "raftkv/__init__.py").read_text(), released)
                self.assertEqual((node.status()["feature_level"], node.status()["encryption"]["in_use"]), (7, ["k1"]))
            with sync.KVClient(nodes[0].url, token=self.variables["RAFTKV_TOKEN"]) as client:
                self.assertEqual(client.election("job").lead(lambda leadership: "done"), "done")
            await self.type("raftkv member remove node0 -a node1.example")
            restore = "raftkv snapshot restore backup --config node0.yaml"
            await self.type(f"rm -r data/node0; PYTHONPATH=node1/installed {restore}")
            await self.type("raftkv user set blue --etcd-namespace default -a node1.example")

    async def test_back_to_0_6(self) -> None:
        """The cluster keeps its level, its settings, its encrypted engines, its backups and its newer clients."""
        async with self.going_back("0.6.0", level=7) as nodes:
            await self.type("raftkv feature-level 7 -a node1.example", "raftkv snapshot save backup -a node1.example")
            self.assertIn("early_compactions", metrics_of(nodes[0]))
            for step in steps_back_to("0.6.0"):
                await self.type(*commands_in(step))
            for node in nodes:
                self.assertNotIn("early_compactions", metrics_of(node))
                self.assertEqual((node.status()["feature_level"], node.status()["encryption"]["in_use"]), (7, ["k1"]))
            with (
                sync.KVClient(nodes[0].url, token=self.variables["RAFTKV_TOKEN"]) as client,
                client.election("job").run(lambda leadership: leadership.wait_for_stop()) as candidate,
            ):
                self.wait_until(lambda: candidate.is_leader, "the election")
            self.assertEqual([each["id"] for each in members(nodes[0]) if each.get("former")], ["node0"])
            await self.type("raftkv member remove node0 -a node1.example")
            restore = "raftkv snapshot restore backup --config node0.yaml"
            await self.type(f"rm -r data/node0; PYTHONPATH=node1/installed {restore}")
            await self.type("raftkv user set blue --etcd-namespace default -a node1.example")

    async def test_back_to_0_5(self) -> None:
        """A new cluster with standbys keeps level 7, its settings, its encrypted engines and its newer clients."""
        async with self.going_back("0.5.0", level=7, has_standbys=True) as nodes:
            first = nodes[0]
            await self.type("raftkv feature-level 7 -a node1.example", "raftkv snapshot save backup -a node1.example")
            self.assertEqual(first.request("PUT", "/v1/kv/old/k", b"v").status // 100, 2)
            self.assertIn("_fill_ratio", metrics_of(first))
            for step in steps_back_to("0.5.0"):
                await self.type(*commands_in(step))
            for node in nodes:
                self.assertNotIn("_fill_ratio", metrics_of(node))
                self.assertEqual((node.status()["feature_level"], node.status()["encryption"]["in_use"]), (7, ["k1"]))
            with sync.KVClient(first.url, token=self.variables["RAFTKV_TOKEN"]) as client:
                with client.cache("old/", start_within=60, fallback={}) as cache:
                    self.assertEqual((cache.get("k"), cache.is_current), ("v", True))
                await self.type("raftkv delete old/ --prefix --in-parts -a node1.example")
                self.assertIsNone(client.get("old/k"))
            restore = "raftkv snapshot restore backup --config node4.yaml"
            await self.type(f"rm -r data/node4; PYTHONPATH=node1/installed {restore}")
            await self.type("raftkv user set blue --etcd-namespace default -a node1.example")

    async def test_back_to_0_4(self) -> None:
        """The cluster leaves level 7, and keeps its settings, its encrypted engines and its tenant."""
        async with self.going_back("0.4.0", level=6) as nodes:
            await self.type(
                "raftkv namespace set blue --max-scan-keys 1000 --write-bytes-per-second 1000000 -a node1.example"
            )
            self.wait_until(lambda: nodes[0].status()["feature_level"] == 7, "level 7")
            self.assertEqual(nodes[0].request("POST", "/v1/snapshots", limit=60).status, 200)
            for step in steps_back_to("0.4.0"):
                await self.type(*commands_in(step))
            for node in nodes:
                self.assertEqual(node.request("POST", "/v3/kv/range", {"key": "aw=="}).json["kvs"][0]["value"], "dg==")
                self.assertEqual(node.status()["encryption"]["in_use"], ["k1"])
            # The last checks open the cluster, which is refused while it has a tenant.
            await self.type("raftkv user set blue --etcd-namespace default -a node1.example")

    async def test_keeping_encryption(self) -> None:
        """The nodes change to the engine ``memory``, and stay encrypted."""
        for node in await self.go_back_to_0_3(keeps_engines=False):
            self.assertEqual(node.status()["encryption"]["in_use"], ["k1"])

    async def test_keeping_engines(self) -> None:
        """The nodes turn encryption off, and keep RocksDB and LMDB."""
        for node in await self.go_back_to_0_3(keeps_engines=True):
            self.assertIn(node.status()["engine"]["name"], ("rocksdb", "lmdb"))

    async def go_back_to_0_3(self, *, keeps_engines: bool) -> list[Node]:
        former, tenants, encryption, level, settings, wheel = steps_back_to("0.3.0")
        async with self.going_back("0.3.0", level=5) as nodes:
            await self.type(*commands_in(former), *commands_in(tenants))
            if keeps_engines:
                await self.type(*commands_in(encryption))
            else:
                for node in nodes:
                    node.configure(raft={**node.settings["raft"], "engine": "memory"})
                await self.type(*commands_in(section("Restart")))
            await self.type(*commands_in(level))
            names = re.findall(r"`(.*?)`", settings if keeps_engines else settings.partition("With RocksDB")[0])
            for node in nodes:
                node.configure(**dict.fromkeys(names))
            await self.type(*commands_in(wheel))
        return nodes

    @asynccontextmanager
    async def going_back(self, version: str, *, level: int, has_standbys: bool = False) -> AsyncIterator[list[Node]]:
        """Build the wheel of a release, and yield a cluster under load; then check that the release has all data."""
        (self.folder / "raftkv").symlink_to(ROOT)
        build = re.sub(r"-w raftkv-\S+", f"-w raftkv-{version}", commands_in(section("Releases"))[1])
        await self.type(re.sub(r"@[\w.]+", f"@{COMMITS[version]}", build))
        # A way back begins at the next release, so the settings of later ones are already gone.
        gone = {key for later in releases_from(version)[1:2] for key in settings_unknown_to(later)}
        self.new_settings = {key: value for key, value in NEW_SETTINGS.items() if key not in gone}
        nodes = await (self.start_with_standbys() if has_standbys else self.start_with_former_member())
        load = Load(nodes, writers=2, pause_seconds=0.1, token=self.add_tenant(nodes))
        try:
            await load.wait_for_writes(10)
            yield nodes
            await load.wait_for_writes(10)
        finally:
            await load.stop()
        self.assertEqual([each["feature_level"] for each in members(nodes[0])], [level] * 3)
        self.assertEqual(nodes[0].control("POST", "/v1/auth/open").status, 200)
        for node in nodes:
            self.assertEqual(node.request("GET", "/ns/blue/v1/kv/k").json["value"], "v")
            await self.verify(node, load)
            self.assertNotIn("Traceback", node.log())
        self.assert_same_state(nodes)

    async def make_machines(self, names: NameServer, peers: dict[str, str], engines: dict[str, str]) -> None:
        """Configure nodes with encrypted engines and the new settings. Those that are not among the peers join."""
        await self.type("raftkv keys create keys", *(f"install -D -m 600 keys {name}/raftkv.keys" for name in engines))
        for name, engine in engines.items():
            place = {"peers": peers, "foundingNeedsAllPeers": True} if name in peers else {}
            node = self.make_node(name, engine=engine, electionTimeout=2, heartbeatInterval=0.2, **place)
            keys = str(self.folder / name / "raftkv.keys")
            node.configure(**self.new_settings, **{"discovery.source": names.source, "encryption.keyFile": keys})

    async def start_with_former_member(self) -> list[Node]:
        """Start four nodes, and let discovery drop ``node0``; return the others."""
        names = NameServer(self)
        peers = {f"node{number}": f"127.0.0.1:{free_port()}" for number in range(4)}
        await self.make_machines(names, peers, dict(zip(peers, ("memory", "rocksdb", "lmdb", "rocksdb"), strict=True)))
        gone, *nodes = self.nodes
        publish(names, nodes)
        self.start_machines(str(ROOT))
        self.assertEqual(gone.stop(), 0)
        self.wait_until(lambda: any(each.get("former") for each in members(nodes[0])), "a former member", 120)
        return nodes

    async def start_with_standbys(self) -> list[Node]:
        """Let ``node1`` to ``node3`` replace the three founders, which keep running; return the new nodes."""
        names = NameServer(self)
        peers = {f"node{number}": f"127.0.0.1:{free_port()}" for number in (4, 5, 6)}
        engines = {"node1": "rocksdb", "node2": "lmdb", "node3": "memory"} | dict.fromkeys(peers, "memory")
        await self.make_machines(names, peers, engines)
        publish(names, self.nodes)
        self.start_machines(str(ROOT))
        nodes = self.nodes[:3]
        self.wait_until(lambda: sum("standby" in each for each in members(nodes[0])) == 3, "three standbys", 120)
        return nodes

    def add_tenant(self, nodes: list[Node]) -> str:
        """Close the cluster, and write a key as the tenant ``blue``; return its token, which has all rights."""
        first = nodes[0]
        first.control("PUT", "/v1/auth/users/blue", {"roles": ["admin"]})
        token = first.control("POST", "/v1/auth/tokens", {"user": "blue"}).json["token"]
        self.variables = {"RAFTKV_TOKEN": token}
        for node in nodes:
            node.headers = {"Authorization": f"Bearer {token}"}
        for request in (
            ("PUT", "/v1/namespaces/blue", {}),
            ("POST", "/v1/auth/close", {"plaintext": True}),
            ("PUT", "/v1/auth/users/blue", {"etcd_namespace": "blue"}),
            ("POST", "/v3/kv/put", {"key": "aw==", "value": "dg=="}),
            ("POST", "/v1/snapshots"),
        ):
            response = first.request(*request, limit=60)
            self.assertEqual(response.status, 200, response.body)
        self.assertEqual(first.status()["feature_level"], 6)
        return token


def _test_back_to(version: str) -> Callable[[DowngradeGuideTests], Awaitable[None]]:
    async def test(self: DowngradeGuideTests) -> None:
        """The commands of the release notes lead back to the release."""
        await self.go_back_unchanged(version)

    return test


# If a way back needs more than its commands, give the class a test of this name.
for _version in releases_from("0.7.0"):
    if not hasattr(DowngradeGuideTests, _name := f"test_back_to_{identifier(_version)}"):
        setattr(DowngradeGuideTests, _name, _test_back_to(_version))
