"""Nodes that share one configuration file, their sources, and clients of all kinds. Everything stays on loopback."""

import asyncio
import json
import shutil
from collections.abc import Sequence
from typing import Any

from twisted.trial.unittest import SkipTest

from raftkv.client import KVClient, NativeClient, aio, sync
from tests.functional.commands import CommandTestCase
from tests.functional.processes import ROOT, Node, free_port
from tests.unit.common.discovery.source_servers import NameServer

SHARED_FILE = """\
httpAddr: 127.0.0.1:${HTTP}
rpcAddr: 127.0.0.1:${RPC}
raft:
  nodeID: ${NODE}
  dataDir: data/${NODE}
  bindAddr: 127.0.0.1:${RAFT}
  logLevel: debug
  electionTimeout: 0.5
  heartbeatInterval: 0.05
"""


class DiscoveryTestCase(CommandTestCase):
    """A test with a name server.

    :ivar ports: of each node, by their names in SRV records.
    """

    timeout = 240

    def setUp(self) -> None:
        super().setUp()
        self.names = NameServer(self)
        self.ports: dict[Node, dict[str, int]] = {}

    def start_etcd(self, *options: str) -> Node:
        """Start a real etcd whose settings have no name to resolve."""
        peer = f"http://127.0.0.1:{free_port()}"
        return super().start_etcd(
            "--initial-advertise-peer-urls", peer, "--initial-cluster", f"default={peer}", *options
        )

    def start_consul(self, **settings: Any) -> Node:
        """Start a real Consul, which contacts no other machine."""
        program = shutil.which("consul") or shutil.which(ROOT / ".components" / "consul" / "bin" / "consul")
        if program is None:
            raise SkipTest("consul is not installed; run make components")
        consul = self.make_node("consul")
        ports = {"http": consul.http_port, "server": free_port(), "serf_lan": free_port()}
        settings |= {"ports": ports | dict.fromkeys(("dns", "grpc", "serf_wan"), -1), "disable_update_check": True}
        (self.folder / "consul.json").write_text(json.dumps(settings))
        consul.command = (str(program), "agent", "-dev", "-bind=127.0.0.1", "-node=test", "-config-file=consul.json")
        consul.start()
        self.wait_until(lambda: "Synced node info" in consul.log(), "Consul")
        return consul

    def make_nodes(self, source: str, count: int = 3, *, tls: bool = False, **discovery: Any) -> list[Node]:
        """Return nodes with the same file, which are not started."""
        path = self.folder / "shared.yaml"
        section = json.dumps({"source": source, "expect": 3, **discovery})
        path.write_text(f"{SHARED_FILE}discovery: {section}\n" + ("tls.dir: certs/${NODE}\n" if tls else ""))
        nodes = [self.make_node(f"n{number}", tls=tls) for number in range(1, count + 1)]
        for node in nodes:
            node.path = path
        self.move(nodes)
        return nodes

    def move(self, nodes: Sequence[Node]) -> None:
        """Give nodes new ports."""
        for node in nodes:
            ports = self.ports[node] = {name: free_port() for name in ("http", "rpc", "raft")}
            node.http_port = ports["http"]
            node.wrapper = ("env", f"NODE={node.name}", *(f"{name.upper()}={port}" for name, port in ports.items()))
        self.publish(nodes)

    def publish(self, nodes: Sequence[Node]) -> None:
        """List only these nodes in DNS."""
        self.names.publish(**{name: [self.ports[node][name] for node in nodes] for name in ("http", "rpc", "raft")})

    def start(self, *nodes: Node) -> None:
        """Start nodes, and wait until they are ready."""
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)

    def wait_for_reason(self, node: Node, reason: str) -> None:
        """Wait until a node reports in its log and in ``/health/ready`` why it waits."""
        self.wait_until(
            lambda: reason in node.log() and reason.encode() in node.request("GET", "/health/ready").body, reason
        )

    async def found_and_move(self, source: str, *, tls: bool = False) -> list[Node]:
        """Found a cluster, kill it, and start it at other addresses. The same clients count before and afterwards."""
        nodes = self.make_nodes(source, tls=tls)
        keywords: dict[str, Any] = {"discover": source, "timeout": 40, "ca": self.certs.authority_path if tls else None}
        twisted, native, blocking, awaiting = (
            kind(**keywords) for kind in (KVClient, NativeClient, sync.KVClient, aio.KVClient)
        )
        for client in (twisted, native, blocking):
            self.addCleanup(client.close)

        async def count(expected: int) -> None:
            await twisted.increment("n")
            await native.increment("n")
            blocking.increment("n")
            asyncio.run(awaiting.increment("n"))
            done = self.raftkv("--discover", source, "incr", "n", *(["--ca", str(keywords["ca"])] if tls else []))
            self.assertEqual(done.stdout, f"{expected}\n", done.stderr)

        self.start(*nodes)
        with blocking.watch("n") as watch:
            await count(5)
            for node in nodes:
                node.kill()
            self.move(nodes)
            self.start(*nodes)
            await count(10)
            self.assertEqual([next(watch).record.text for _ in range(10)], [str(number) for number in range(1, 11)])
        self.assertEqual([node.get("n") for node in nodes], ["10"] * 3)
        self.assertNotIn("Traceback", "".join(node.log() for node in nodes))
        return nodes
