"""One short case for each source; ``tests/acceptance/test_discovery_matrix.py`` has all combinations."""

import asyncio
import pickle

from twisted.internet.threads import deferToThread

from raftkv.client import KVClient, NativeClient, RequestTimeout, aio, sync
from raftkv.client.routing.discovered_route import client_source
from tests import marks
from tests.functional.discovering import DiscoveryTestCase
from tests.functional.processes import free_port
from tests.unit.common.discovery.source_servers import serve_tcp


class SourceTests(DiscoveryTestCase):
    """Nodes, clients and the command."""

    async def test_dns(self) -> None:
        """B94, B85: a cluster with TLS is founded through DNS; it and its clients survive a change of all addresses."""
        await self.found_and_move(self.names.source, tls=True)

    @marks.more_programs
    def test_etcd(self) -> None:
        """A node is found in a real etcd while it runs."""
        self.check_registration(f"etcd:{self.start_etcd().url}/kv/test")

    @marks.more_programs
    def test_consul(self) -> None:
        """A node is found in a real Consul while it runs."""
        self.check_registration(f"consul:{self.start_consul().url}/kv")

    def test_consul_with_client_certificates(self) -> None:
        """Consul's check, which has no certificate, passes for a node that requires one."""
        consul = self.start_consul()
        [node] = self.make_nodes(f"consul:{consul.url}/kv", 1, tls=True, expect=1)
        node.path.write_text(f"{node.path.read_text()}tls.requireClientCert: true\n")
        node.start()

        def finished_checks() -> list[str]:
            checks = consul.request("GET", "/v1/agent/checks").json.values()
            return [check["Status"] for check in checks if check["Output"]]

        # The first check can fail, since a founder opens its ports again.
        self.wait_until(lambda: finished_checks() == ["passing"], "a check to pass")

    def check_registration(self, source: str) -> None:
        """Found a cluster of one, and stop it."""
        [node] = self.make_nodes(source, 1, expect=1)
        self.start(node)
        self.variables = {"RAFTKV_DISCOVER": source}
        # A node registers in the background, and Consul's catalogue follows its agent later still.
        done = self.raftkv("incr", "n", "--timeout", "40")
        self.assertEqual(done.stdout, "1\n", done.stderr)
        self.assertEqual(node.stop(), 0)
        self.wait_until(lambda: "it lists no nodes" in self.raftkv("get", "n").stderr, "the node's removal")


class ClientTests(DiscoveryTestCase):
    """Sources that do not lead to a cluster."""

    async def test_empty_source(self) -> None:
        """B95: a write fails with the source's problem and a certain outcome; so does a watch of a pickled client."""
        for kind in (KVClient, NativeClient):
            client = kind(discover=self.names.source, timeout=0.2)
            self.addCleanup(client.close)
            error = await self.assertFailure(client.set("k", "v"), RequestTimeout)
            self.assertEqual(error.outcome, "not_applied")
            self.assertIn(f"no addresses from {self.names.source}", str(error))
        with pickle.loads(pickle.dumps(sync.KVClient(discover=self.names.source, timeout=0.2))) as blocking:
            self.assertRaisesRegex(RequestTimeout, "no addresses", blocking.watch("k", max_outage=1).ready)

    async def test_no_plain_text(self) -> None:
        """B83: with TLS, nodes, clients and the command send only a TLS handshake to a discovered address."""
        [node] = self.make_nodes(self.names.source, 1, tls=True)
        received: dict[str, set[bytes]] = {"raft": set(), "rpc": set(), "http": set()}
        ports = {name: [serve_tcp(self, lambda peer, name=name: received[name].add(peer.recv(1)))] for name in received}
        self.names.publish(**ports)
        node.start()
        for kind, port in ((KVClient, "http"), (NativeClient, "rpc")):
            client = kind(discover=self.names.source, ca=self.certs.authority_path, timeout=0.2)
            self.addCleanup(client.close)
            while not any(received[port]):
                await self.assertFailure(client.get("k"), RequestTimeout)
        self.call(f"get k --discover {self.names.source} --ca {self.certs.authority_path}", status=1)
        self.wait_for_reason(node, "TLS")
        self.assertEqual([first - {b""} for first in received.values()], [{b"\x16"}] * 3)

    @marks.more_variants
    async def test_host_name_in_certificate(self) -> None:
        """Clients and the command dial the address from the source's name server, and verify the host name."""
        self.certs.create_authority()
        self.certs.add_node("n1", ["host.kv.test"])
        node = self.make_node(
            tls=True, httpAddr=f"127.0.0.2:{(http := free_port())}", rpcAddr=f"127.0.0.2:{(rpc := free_port())}"
        )
        node.start()
        self.wait_until(lambda: "has caught up" in node.log(), "the node")
        self.names.publish(http=[http], rpc=[rpc])
        self.names.records["host.kv.test. A"] = ["127.0.0.2"]
        settings = {"discover": self.names.source, "ca": self.certs.authority_path}
        self.call(f"set k v --discover {self.names.source} --ca {self.certs.authority_path}")
        for kind in (KVClient, NativeClient):
            client = kind(**settings)
            self.addCleanup(client.close)
            self.assertEqual(await client.get("k"), "v")

        async def with_asyncio() -> str | None:
            async with aio.KVClient(**settings) as client:
                return await client.get("k")

        self.assertEqual(await deferToThread(asyncio.run, with_asyncio()), "v")

    def test_prefix_for_tls(self) -> None:
        """B83: ``https+``, or a given address with TLS, gives URLs with TLS and with names of the domain."""
        self.names.publish(http=[1])
        plain, secure = (client_source(prefix + self.names.source, has_tls=False, ca=None) for prefix in ("", "https+"))
        for source in (secure, plain.with_tls()):
            self.assertEqual(source.looking_up("http")(), ["https://host.kv.test:1"])

    def test_invalid(self) -> None:
        """A client needs an address or a valid source, and the command only one of them."""
        for kind in (sync.KVClient, NativeClient):
            self.assertRaisesRegex(ValueError, "no address", kind)
            self.assertRaisesRegex(ValueError, "dns:NAME", kind, discover="kv.test")
        self.assertIn("dns:NAME", self.call("get k --discover kv.test", status=2))
        self.assertIn(
            "not both", self.call(f"--discover {self.names.source} get k -a {self.make_node().url}", status=2)
        )
