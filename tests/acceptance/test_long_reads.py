"""Long reads on real nodes: beside the last release, by a slow client, and as JSON."""

import base64
import time
from contextlib import nullcontext
from urllib.parse import quote

import grpc

from raftkv.etcd.etcd_messages import METHODS, RANGE_STREAM
from tests.acceptance.bystander import Bystander
from tests.functional.processes import Node
from tests.support.released.programs import MixedClusterTestCase

HISTORY = 100


class LongReadTests(MixedClusterTestCase):
    timeout = 600

    def put_many(self, node: Node, count: int, size_bytes: int) -> None:
        for start in range(0, count, 100):
            puts = [{"op": "put", "key": f"k{start + each:06}", "value": "v" * size_bytes} for each in range(100)]
            self.assertEqual(node.request("POST", "/v1/txn", {"success": puts}).status, 200)

    def read_pages(self, node: Node, writes: int) -> int:
        """Read two pages with writes in between, and return the status of the second one."""
        path = "/v1/kv?prefix=k&limit=1"
        token = node.request("GET", path).json["continue"]
        time.sleep(1.5)  # for the report
        for _ in range(writes):
            self.assertEqual(node.request("PUT", "/v1/kv/other", b"").status, 200)
        time.sleep(1.5)  # for a compaction
        return node.request("GET", f"{path}&continue={quote(token)}").status

    def test_beside_release(self) -> None:
        """The leader keeps the history for a follower's reader, whichever program leads."""
        old, new, other = nodes = self.make_mixed_cluster(history={"maxRevisions": HISTORY})
        self.put_many(new, 100, 1)
        cases = ((old, new, 3 * HISTORY), (new, old, 3 * HISTORY), (new, other, 3 * HISTORY))
        for company in (nullcontext(), Bystander(nodes)):  # first alone, since its pages keep history too
            with company:
                for leader, follower, writes in cases:
                    self.make_leader(leader)
                    self.assertEqual(self.read_pages(follower, writes), 200)
        self.restart_with(other, self.release)
        self.assert_same_state(nodes)
        self.assertNotRegex("".join(node.log() for node in nodes), "keep_revision|Traceback")

    def test_steady_reader(self) -> None:
        """grpcio gets all records, although it opens its window less often than ``limits.idleTimeout``."""
        node = self.make_node(limits={"idleTimeout": 1})
        node.start()
        self.wait_ready(node)
        self.put_many(node, 2000, 10_000)
        self.enterContext(Bystander([node]))
        method, count = METHODS[RANGE_STREAM], 0
        with grpc.insecure_channel(f"127.0.0.1:{node.http_port}", [("grpc.enable_http_proxy", 0)]) as channel:
            stream = channel.unary_stream(RANGE_STREAM, method.request.encode, method.response.decode)
            for number, part in enumerate(stream({"key": b"k", "range_end": b"l"})):
                count += len(part.range_response.kvs)
                time.sleep(0.5 if number < 12 else 0)
        self.assertEqual(count, 2000)

    def test_json(self) -> None:
        """A node of 512 MiB sends 50 MB of values as JSON, without an alarm."""
        node = self.make_node(limits={"maxMemoryBytes": "512MiB"})
        node.start()
        self.wait_ready(node)
        self.put_many(node, 5000, 10_000)
        self.enterContext(Bystander([node]))
        bounds = {"key": base64.b64encode(b"k").decode(), "range_end": base64.b64encode(b"l").decode()}
        response = node.request("POST", "/v3/kv/range", bounds, limit=120)
        self.assertEqual(response.status, 200, response.body[:200])
        self.assertEqual((len(response.json["kvs"]), node.status()["alarms"]), (5000, []))
