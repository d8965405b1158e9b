"""Idle clients, malformed input, and nodes of other clusters on the ports of a cluster."""

import contextlib
import http.client
import re
import resource
import socket
from pathlib import Path
from random import Random

import grpc
import msgpack

from tests import marks
from tests.functional.processes import STEADY, FunctionalTestCase, Node, free_port
from tests.functional.raw_connections import hello as hello_of


def send_bytes(port: int, data: bytes, limit_seconds: float = 15) -> bytes:
    """Send bytes to a port, and return the response up to the end of the connection."""
    received = b""
    address = ("127.0.0.1", port)
    with socket.create_connection(address, timeout=limit_seconds) as connection, contextlib.suppress(OSError):
        connection.sendall(data)
        while chunk := connection.recv(65536):
            received += chunk
    return received


@marks.more_variants
class IdleClientTests(FunctionalTestCase):
    """Clients that connect and send nothing."""

    def test_few_descriptors(self) -> None:
        """Idle clients cannot use up the file descriptors of nodes that may open 256 files; the nodes accept
        writes and begin segments.
        """
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        nodes = [self.make_node(name, peers=peers, logSegmentBytes=1024 * 1024) for name in peers]
        for node in nodes:
            node.wrapper = ("sh", "-c", 'ulimit -n 256; exec "$0" "$@"')
            node.start()
        self.wait_ready(*nodes)
        self.wait_logged(nodes[0], "less than limits.maxConnections (12000)")
        hello = msgpack.packb((0, "raftkv", 5, 5, "client", "", "", "", "", "", "")) + b"\n"
        for node in nodes:
            ports = ((node.rpc_port, hello, 150), (node.http_port, b"", 260), (node.raft_port, b"", 50))
            for port, first, count in ports:
                for _ in range(count):
                    connection = socket.create_connection(("127.0.0.1", port), timeout=15)
                    self.addCleanup(connection.close)
                    with contextlib.suppress(OSError):  # refused
                        connection.sendall(first)
        for number in range(40):
            node = nodes[number % 3]
            self.wait_until(lambda node=node, key=f"k{number}": _is_set(node, key, "x" * 100_000), "a write")
        for node in nodes:
            self.assertTrue(node.is_running, node.log())
            self.assertGreater(len(list((node.data_dir / "log").glob("*.segment"))), 1)
            self.assertNotIn("Too many open files", node.log())


def _is_set(node: Node, key: str, value: str) -> bool:
    """Return whether a write has succeeded; temporary errors are retried."""
    try:
        return node.set(key, value).status == 200
    except OSError, http.client.HTTPException:
        return False


class InvalidInputTests(FunctionalTestCase):
    """Malformed and oversized input, and a node of another cluster."""

    forks_nodes = False

    def test_malformed_input_on_the_msgpack_ports(self) -> None:
        """Malformed input closes the connection, is logged at a limited rate, and does not affect the cluster."""
        nodes = self.make_cluster(limits={"headerTimeout": 3}, **STEADY)
        node = nodes[0]
        hello = msgpack.packb((0, "raftkv", 5, 5, "raft", "f" * 32, "stranger", "e" * 32, "h:1", "h:2", "h:3")) + b"\n"
        offers = [
            Random(1).randbytes(4096),
            b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
            b"\xc6\xff\xff\xff\xff" + bytes(1000),  # a byte string that would have 4 GiB
            b"\xdd\xff\xff\xff\xff" * 1000,  # arrays of 4 billion elements in each other
            msgpack.packb({"a": 1}) + b"\n",
            msgpack.packb(list(range(5))) + b"x",
            hello,  # well-formed, of another cluster
        ]
        for port in (node.raft_port, node.rpc_port):
            for offer in offers:
                send_bytes(port, offer)
        for each in nodes:
            self.assertEqual(each.set("k", each.name).status, 200)
            self.assertTrue(each.is_running)
            self.assertNotIn("Traceback", each.log())
        self.assertLess(len(node.log().splitlines()), 100)
        self.assertEqual(len({each.status()["term"] for each in nodes}), 1)

    def test_malformed_input_on_the_http_port(self) -> None:
        """A request that cannot be parsed closes its connection, and an invalid one gets a 4xx status (B70)."""
        node = self.make_node(limits={"headerTimeout": 1, "maxHeaderBytes": 4096})
        node.start()
        self.wait_ready(node)
        send_bytes(node.http_port, Random(1).randbytes(4096))
        request = b"POST /set HTTP/1.1\r\nHost: x\r\nContent-Length: x\r\n\r\n"
        self.assertIn(b" 400 ", send_bytes(node.http_port, request))
        send_bytes(node.http_port, b"GET / HTTP/1.1\r\nX: " + b"x" * 1_000_000)
        send_bytes(node.http_port, b"GET /get?key=")  # incomplete, until the time limit
        self.assertEqual(node.request("POST", "/set", b"{").status, 400)
        self.assertEqual(node.request("POST", "/set", {"key": "k"}).status, 400)
        self.assertEqual(node.request("PUT", "/v1/kv/k", b"x" * 1_572_865).status, 413)
        self.assertEqual(node.request("GET", "/nowhere").status, 404)
        self.assertEqual(node.request("POST", "/get").status, 405)
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertNotIn("Traceback", node.log())

    def test_capped_memory(self) -> None:
        """Every port refuses input that would unpack to several times the memory that the node has left."""
        if not hasattr(resource, "prlimit"):
            self.skipTest("needs prlimit")
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        (used_kib,) = re.findall(r"VmData:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())
        resource.prlimit(node.process.pid, resource.RLIMIT_DATA, (int(used_kib) * 1024 + 160 * 2**20,) * 2)

        body = b'{"key":"YQ==","x":[%b]}' % b",".join([b"[" * 250 + b"]" * 250] * 14_000)
        for path in (b"/v1/txn", b"/set", b"/v1/auth/login", b"/v3/kv/range", b"/v3/watch", b"/v3/auth/authenticate"):
            head = b"POST %b HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: %d\r\n\r\n"
            self.assertRegex(send_bytes(node.http_port, head % (path, len(body)) + body), b"too.large", path)
        with grpc.insecure_channel(f"127.0.0.1:{node.http_port}", [("grpc.enable_http_proxy", 0)]) as channel:
            for compares in (800_000, 3_500_000):
                call = channel.unary_unary("/etcdserverpb.KV/Txn")
                error = self.assertRaises(grpc.RpcError, call, b"\x0a\x00" * compares, timeout=60)
                self.assertEqual(error.details(), "etcdserver: request is too large")
        arrays = b"\x94\x02\x01\x9f" + (b"\xdc\x03\xe8" + (b"\x91" * 500 + b"\x90") * 1000) * 15
        for port, first in ((node.raft_port, b""), (node.rpc_port, b""), (node.rpc_port, hello_of("client"))):
            send_bytes(port, first + arrays + b"\x00\n", limit_seconds=1)
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertNotRegex(node.log(), "Traceback|MemoryError")

    def test_node_of_another_cluster(self) -> None:
        """A node of another cluster at a member's address neither joins nor affects the cluster."""
        nodes = self.make_cluster(**STEADY)
        term = nodes[0].status()["term"]
        ours = nodes[0].settings["raft"]["peers"]
        stranger = self.make_node("n4", peers={**ours, "n4": f"127.0.0.1:{free_port()}"})
        stranger.start()
        self.wait_until(lambda: stranger.status(), "the stranger to answer")
        self.wait_until(lambda: "refuse" in stranger.log() or "cluster" in stranger.log(), "the refusal to be logged")
        self.assertEqual(nodes[1].set("k", "v").status, 200)
        self.assertEqual(nodes[0].status()["term"], term)
        self.assertEqual(stranger.request("GET", "/health/ready").status, 503)
