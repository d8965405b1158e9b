"""gRPC on real nodes, under three implementations of HTTP/2: Go's, gRPC's C core, and nghttp2 (B107)."""

import shutil
import subprocess
import sys
from unittest import skipUnless

from tests.functional.canaries import PASSWORD
from tests.functional.etcdctl import EtcdctlTestCase
from tests.functional.processes import Node, environment
from tests.unit.web.grpc_test_case import PUT, RANGE, message

# In its own process, since grpcio starts threads.
AETCD = """
import asyncio, sys, aetcd

async def main():
    async with aetcd.Client("127.0.0.1", int(sys.argv[1]), options={"enable_http_proxy": 0}) as client:
        watch = await client.watch_prefix(b"k/")
        lease = await client.lease(60, lease_id=7)
        await asyncio.gather(*(client.put(b"k/%d" % n, bytes(2000), lease=lease) for n in range(1200)))
        print(len(await client.get_prefix(b"k/")), (await lease.refresh()).TTL)
        await lease.revoke()
        events = aiter(watch)
        print(len({(event.kind, event.kv.key) for event in [await anext(events) for _ in range(2400)]}))
        async with client.lock(b"lock"):
            print(await client.replace(b"missing", b"a", b"b"))

asyncio.run(main())
"""
RANGE_STREAM = """
import sys, grpc
from raftkv.etcd.etcd_messages import METHODS, RANGE_STREAM

method = METHODS[RANGE_STREAM]
with grpc.insecure_channel(f"127.0.0.1:{sys.argv[1]}", [("grpc.enable_http_proxy", 0)]) as channel:
    read = channel.unary_stream(RANGE_STREAM, method.request.encode, method.response.decode)
    parts = [each.range_response for each in read({"key": b"k", "range_end": b"l"})]
print(sum(len(kv.value) for part in parts for kv in part.kvs), parts[-1].count, parts[-1].header.revision)
"""


class GrpcClientTests(EtcdctlTestCase):
    """One node."""

    def start_node(self, *, tls: bool = False) -> Node:
        node = self.make_node(tls=tls)
        node.start()
        self.wait_ready(node)
        return node

    def run_program(self, *command: str) -> bytes:
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, timeout=90, check=False)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout

    def test_etcdctl(self) -> None:
        """etcdctl locks, writes and reads over TLS, and its watch continues after a restart of the node."""
        node = self.start_node(tls=True)
        self.assertEqual(self.etcdctl([node], "lock", "l", "/bin/echo", "locked"), "locked\n")
        _, watched = self.start_etcdctl([node], "watch", "k", "--rev=1")
        self.assertEqual(self.etcdctl([node], "put", "k", "1"), "OK\n")
        self.assertEqual(self.etcdctl([node], "put", "large", data="v" * 10**6), "OK\n")
        self.assertEqual(self.etcdctl([node], "get", "large"), f"large\n{node.get('large')}\n")
        self.assertIn("etcdserver: requested lease not found", self.etcdctl([node], "put", "k", "x", "--lease=5"))
        self.wait_until(watched, "the first event")
        self.assertEqual(node.stop(), 0)
        self.assertNotIn("still busy", node.log())
        node.start()
        self.wait_ready(node)
        node.set("k", "2")
        self.wait_until(lambda: watched() == "PUT\nk\n1\nPUT\nk\n2\n", "the second event")

    def test_credentials(self) -> None:
        """In a closed cluster, etcdctl needs a password or a certificate, of a user with the right."""
        node = self.start_node(tls=True)
        node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password": PASSWORD})
        node.control("PUT", "/v1/auth/users/guest", {"roles": []})
        self.assertEqual(node.control("POST", "/v1/auth/close", {}).status, 200)

        def certificate(name: str) -> tuple[str, ...]:
            self.certs.add_user(name)
            return f"--cert={self.certs.user_path(name)}", f"--key={self.certs.user_path(name).with_suffix('.key')}"

        for options, expected in [
            ((), "Error: etcdserver: user name is empty"),
            (("--user=root:wrong",), "Error: etcdserver: authentication failed, invalid user ID or password"),
            ((f"--user=root:{PASSWORD}",), "OK\n"),
            (certificate("root"), "OK\n"),
            (certificate("guest"), "Error: etcdserver: permission denied"),
        ]:
            self.assertEqual(self.etcdctl([node], *options, "put", "k", "v"), expected)

    def test_aetcd(self) -> None:
        """aetcd has more calls at once than a connection has streams, and reads its watch late."""
        output = self.run_program(sys.executable, "-c", AETCD, str(self.start_node().http_port))
        self.assertEqual(output.split(), [b"1200", b"60", b"2400", b"False"])

    def test_range_stream(self) -> None:
        """grpcio gets a range that exceeds both its limit for a message and the node's memory for responses."""
        node = self.make_node(limits={"maxUnreadBytes": "1MiB"})
        node.start()
        self.wait_ready(node)
        for number in range(25):
            node.set(f"k{number}", "v" * 200_000)
        output = self.run_program(sys.executable, "-c", RANGE_STREAM, str(node.http_port))
        self.assertEqual(output.split(), [b"5000000", b"25", b"25"])

    @skipUnless(shutil.which("nghttp"), "nghttp2's clients are not installed")
    def test_nghttp2(self) -> None:
        """nghttp2 is served with many streams, and with small windows, padding, CONTINUATION and no header table."""
        node, value = self.start_node(), b"v" * 30_000
        (self.folder / "put").write_bytes(message(PUT, key=b"k", value=value))
        (self.folder / "range").write_bytes(message(RANGE, key=b"k"))
        grpc = ("-H", "content-type: application/grpc")
        self.assertIn(b"200 succeeded", self.run_program("h2load", "-n200", "-m50", "-dput", *grpc, node.url + PUT))
        self.assertEqual(node.status()["revision"], 201)
        unusual = ("--window-bits=10", "--padding=100", "--continuation", "--header-table-size=0", "--trailer=a: b")
        self.assertIn(value, self.run_program("nghttp", *unusual, "-drange", *grpc, node.url + RANGE))
