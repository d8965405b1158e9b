"""The answers that sessions keep, on real nodes."""

from __future__ import annotations

from typing import Any

from tests.acceptance.bystander import Bystander
from tests.functional.processes import Node
from tests.support.released.programs import MixedClusterTestCase

LIMITS = {"maxMemoryBytes": "160MiB"}
READING = {"success": [{"op": "get", "key": "config"}, {"op": "delete", "key": "job"}]}


class KeptAnswerTests(MixedClusterTestCase):
    timeout = 900

    def prepare(self, node: Node) -> None:
        for namespace in ("blue", "db"):
            self.assertEqual(node.control("PUT", f"/v1/namespaces/{namespace}", {"max_bytes": 2**20}).status, 200)
            self.assertEqual(node.request("PUT", f"/ns/{namespace}/v1/kv/config", b"v" * 15_000).status, 200)

    def send(self, node: Node, number: int, namespace: str = "blue") -> Any:
        """Send the transaction with a number, as one of twenty clients."""
        headers = {"X-Client-Id": f"client-{number % 20}", "X-Request-Seq": str(number // 20)}
        return node.request("POST", f"/ns/{namespace}/v1/txn", READING, headers=headers)

    def test_new_cluster(self) -> None:
        """A node refuses no such write, and needs no operator."""
        node = self.make_node(limits=LIMITS)
        node.start()
        self.wait_ready(node)
        self.prepare(node)
        self.enterContext(Bystander([node]))
        self.assertEqual({self.send(node, number).status for number in range(3000)}, {200})
        self.assertEqual(node.status()["alarms"], [])
