"""Logs with a flipped bit: the node repairs its log from the others, or reports the damaged file."""

import shutil
from pathlib import Path
from typing import Any

from tests import marks
from tests.functional.canaries import PASSWORD
from tests.functional.processes import FunctionalTestCase, Node


class DamageTests(FunctionalTestCase):
    """Nodes whose log files are changed while they are down."""

    def make_node(self, *arguments: Any, **settings: Any) -> Node:
        """Return a node with small segments, since both the test and the repair read and write whole ones."""
        return super().make_node(*arguments, **settings, logSegmentBytes="1MiB")

    def damage(self, node: Node, value: bytes) -> tuple[Path, int]:
        """Flip a bit in the middle of a value in the log of a stopped node; return the file and the offset."""
        for path in sorted((node.data_dir / "log").glob("*.segment")):
            image = bytearray(path.read_bytes())
            offset = image.find(value)
            if offset >= 0:
                offset += len(value) // 2
                image[offset] ^= 0x10
                path.write_bytes(image)
                return path, offset
        raise AssertionError(f"{value!r} is not in the log of {node.name}")

    def test_repaired_from_the_others(self) -> None:
        """B41, B42: a node with a damaged log repairs it from the others, and serves all data."""
        nodes = self.make_cluster()
        for number in range(30):
            self.assertEqual(nodes[number % 3].set(f"key-{number}", f"value-{number:04}").status, 200)
        damaged = nodes[1]
        self.assertEqual(damaged.stop(), 0)
        self.assertEqual(nodes[0].set("meanwhile", "1").status, 200)
        path, _ = self.damage(damaged, b"value-0007")
        damaged.start()
        self.wait_ready(damaged)
        self.wait_logged(damaged, "is damaged")
        self.wait_logged(damaged, "the log is whole again")
        self.assertFalse(path.exists())
        self.assertEqual(damaged.get("key-7", "stale"), "value-0007")
        self.assertEqual(damaged.get("meanwhile"), "1")
        self.assertEqual(damaged.stop(), 0)
        damaged.start()
        self.wait_ready(damaged)
        self.assertEqual(damaged.log().count("is whole again"), 1)

    @marks.more_variants
    def test_all_damaged(self) -> None:
        """B41: three nodes whose logs are damaged in different places repair each other without a leader."""
        nodes = self.make_cluster()
        for number in range(30):
            self.assertEqual(nodes[number % 3].set(f"key-{number}", f"value-{number:04}").status, 200)
        for node in nodes:
            node.stop()
        for number, node in enumerate(nodes, 5):
            self.damage(node, b"value-%04d" % number)
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        for node in nodes:
            for number in (5, 6, 7):
                self.assertEqual(node.get(f"key-{number}"), f"value-{number:04}")

    @marks.more_variants
    def test_damaged_and_wiped(self) -> None:
        """B41, B42: a node with a damaged log and one with an empty disk wait for the third, which repairs the first;
        together they admit the second.
        """
        intact, damaged, wiped = nodes = self.make_cluster()
        for number in range(10):
            self.assertEqual(nodes[number % 3].set(f"key-{number}", f"value-{number:04}").status, 200)
        for node in nodes:
            node.stop()
        self.damage(damaged, b"value-0005")
        shutil.rmtree(wiped.data_dir)
        damaged.start()
        wiped.start()
        told = f"127.0.0.1:{damaged.rpc_port}: "
        self.wait_until(lambda: f"will try again: {told}" in wiped.log(), "the empty node to be told to ask again")
        self.assertEqual([damaged.status()["role"], wiped.status()["role"]], ["repairing", "joining"])
        self.assertIn("its log is damaged", damaged.request("GET", "/health/ready").json["error"]["message"])
        self.assertEqual(damaged.set("key-5", "x").status, 503)
        intact.start()
        self.wait_ready(*nodes)
        for node in nodes:
            self.assertEqual(node.get("key-5", "stale"), "value-0005")

    @marks.more_variants
    def test_closed_cluster(self) -> None:
        """A node that repairs data with accounts, or joins with auth.initial, serves only its control socket."""
        with_log, with_snapshot, wiped = nodes = self.make_cluster()
        with_log.control("PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
        self.assertEqual(with_log.control("POST", "/v1/auth/close", {"plaintext": True}).status, 200)
        self.assertEqual(with_snapshot.control("POST", "/v1/snapshots").status, 200)
        for value in (b"damaged-value", b"later-value"):
            with_log.control("PUT", "/v1/kv/key", value)
            for node in nodes:
                self.assertEqual(node.control("GET", "/v1/kv/key").status, 200)
        for node in nodes:
            node.stop()
        self.damage(with_log, b"damaged-value")
        self.damage(with_snapshot, b"damaged-value")
        shutil.rmtree(wiped.data_dir)
        wiped.configure(auth={"initial": "accounts.yaml"})
        for node in nodes:
            node.start()
        for node, role in zip(nodes, ("repairing", "repairing", "joining"), strict=True):
            self.wait_until((node.data_dir / "control.sock").exists, "the control socket")
            for line in ("GET /v1/status", "GET /metrics", "GET /health/ready", "GET /v1/kv/key", "POST /v1/reload"):
                response = node.request(*line.split())
                self.assertEqual(response.status, 503, line)
                self.assertNotRegex(response.body, rb"damaged|127\.0")
            self.assertEqual(node.control("GET", "/v1/status").json["role"], role)

    def test_alone(self) -> None:
        """B41, B42: a single node with a damaged log does not start, and reports the file and the offset."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        for number in range(5):
            self.assertEqual(node.set(f"key-{number}", f"value-{number:04}").status, 200)
        self.assertEqual(node.stop(), 0)
        path, _ = self.damage(node, b"value-0002")
        node.start()
        self.assertNotEqual(node.wait(), 0)
        last_line = node.log().splitlines()[-1]
        self.assertIn(str(path), last_line)
        self.assertIn("at offset", last_line)
