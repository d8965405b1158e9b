"""The answers that sessions keep, on real nodes: their memory, and feature level 7 beside a release."""

from __future__ import annotations

import subprocess
from typing import Any

from tests.acceptance.bystander import Bystander
from tests.functional.processes import RAFTKV, Node, environment
from tests.support.released.programs import MixedClusterTestCase, released_program

LIMITS = {"maxMemoryBytes": "160MiB"}
UPGRADED_LIMITS = {"maxMemoryBytes": 224 * 2**20}
READING = {"success": [{"op": "get", "key": "config"}, {"op": "delete", "key": "job"}]}


class KeptAnswerTests(MixedClusterTestCase):
    release = "0.4.0"
    timeout = 900

    def prepare(self, node: Node) -> None:
        for namespace in ("blue", "db"):
            self.assertEqual(node.control("PUT", f"/v1/namespaces/{namespace}", {"max_bytes": 2**20}).status, 200)
            self.assertEqual(node.request("PUT", f"/ns/{namespace}/v1/kv/config", b"v" * 15_000).status, 200)

    def send(self, node: Node, number: int, namespace: str = "blue") -> Any:
        """Send the transaction with a number, as one of twenty clients."""
        headers = {"X-Client-Id": f"client-{number % 20}", "X-Request-Seq": str(number // 20)}
        return node.request("POST", f"/ns/{namespace}/v1/txn", READING, headers=headers)

    def raftkv(self, node: Node, words: str) -> str:
        command = [*RAFTKV, *words.split(), "-a", node.url]
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def test_new_cluster(self) -> None:
        """A node that was founded with this program refuses no such write, and needs no operator."""
        node = self.make_node(limits=LIMITS)
        node.start()
        self.wait_ready(node)
        self.prepare(node)
        self.enterContext(Bystander([node]))
        self.assertEqual({self.send(node, number).status for number in range(3000)}, {200})
        self.assertEqual((node.status()["feature_level"], node.status()["alarms"]), (7, []))

    def test_tenant_within_its_quota(self) -> None:
        """After an upgrade, a tenant with 15 kB of data does not fill a node, and is refused only after an alarm.

        At level 7 it continues, and its removal frees all.
        """
        node = self.make_node(limits=UPGRADED_LIMITS)
        node.start(first_path=released_program("0.5.0"))
        self.wait_ready(node)
        self.prepare(node)
        self.restart_with(node, None)
        self.assertEqual(node.control("PUT", "/v1/namespaces/shop", {}).status, 200)
        with Bystander([node], namespace="shop") as bystander:
            self.fill_and_raise_level(node, bystander)
        for namespace in ("blue", "shop"):
            self.assertEqual(node.control("DELETE", f"/v1/namespaces/{namespace}?force=true").status, 200)
        self.wait_until(lambda: node.status()["machine"]["memory_session_bytes"] < 20_000, "the end of the sessions")

    def fill_and_raise_level(self, node: Node, bystander: Bystander) -> None:
        self.assertEqual({self.send(node, number).status for number in range(1500)}, {200})
        self.assertRegex(self.raftkv(node, "doctor"), r"run\s+'raftkv\s+feature-level\s+7'")
        # Only this response is certain to be a refusal, since the measured memory can fall again.
        responses = ((number, self.send(node, number)) for number in range(1500, 12_000))
        refused, refusal = next((number, response) for number, response in responses if response.status != 200)
        self.assertIn("session_memory_nearly_full", node.status()["alarms"])
        self.assertGreater(node.status()["machine"]["memory_used_bytes"], 0.58 * UPGRADED_LIMITS["maxMemoryBytes"])
        self.assertEqual(node.request("PUT", "/ns/db/v1/kv/k", b"v").status, 200)
        self.assertEqual(self.send(node, 0, "db").status, 200)
        self.assertIn("raftkv feature-level 7", refusal.json["error"]["message"])
        self.assertRegex(self.raftkv(node, "doctor"), r"records\s+1,\s+history\s+\d,.*\s+sessions\s+\d\d,")
        puts = bystander.rounds["large put"]
        self.wait_until(lambda: bystander.rounds["large put"] > puts or bystander.harms, "a large put meanwhile")

        self.assertIn("uses feature level 7", self.raftkv(node, "feature-level 7"))
        self.wait_until(lambda: node.status()["machine"]["memory_session_bytes"] < 16 * 2**20, "the cleanup")
        self.assertEqual(self.send(node, refused).status, 200)

    def test_beside_release(self) -> None:
        """Level 7 needs all members. The release returns after it is lowered, and applies no forgotten write again."""
        old, new, other = nodes = self.make_mixed_cluster(limits=LIMITS)
        self.prepare(new)
        self.enterContext(Bystander(nodes))
        level = self.leader(nodes).status()["feature_level"]  # with the label of its lock
        for first, leader in ((0, old), (400, new)):
            self.make_leader(leader)
            for number in range(first, first + 400):
                self.assertEqual(self.send(nodes[number % 3], number).status, 200)
            self.assertIn("feature level 7 is not supported by n1", self.raftkv(other, "feature-level 7"))
            self.assertEqual(other.control("PUT", "/v1/namespaces/gone", {}).status, 200)
            self.assertEqual(self.send(other, first, "gone").status, 200)
            self.assertEqual(other.control("DELETE", "/v1/namespaces/gone").status, 200)
            self.assert_same_state(nodes)
        self.restart_with(old, None)
        self.assertEqual((self.send(old, 0).status, old.status()["feature_level"]), (200, level))

        self.wait_until(lambda: "uses feature level 7" in self.raftkv(other, "feature-level 7"), "level 7")
        self.wait_until(lambda: any(self.send(new, number).status == 409 for number in range(20)), "the cleanup")
        forgotten = next(number for number in range(20) if self.send(new, number).status == 409)
        self.assertEqual(other.control("POST", "/v1/snapshots").status, 200)
        self.restart_with(other, None)
        self.assert_same_state(nodes)

        self.assertIn("can be downgraded", self.raftkv(new, "feature-level 6"))
        self.restart_with(old, self.release)
        self.make_leader(old)
        self.assertEqual(old.request("PUT", "/ns/blue/v1/kv/job", b"v").status, 200)
        self.assertEqual(self.send(old, forgotten).json["error"]["code"], "answer_not_kept")
        self.assertEqual((self.send(old, 799).status, old.request("GET", "/ns/blue/v1/kv/job").status), (200, 200))
        self.assert_same_state(nodes)
