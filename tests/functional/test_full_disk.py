"""Nodes on file systems of a few MiB that fill up (B50)."""

import contextlib
import random
import socket
import time
from collections.abc import Iterable

from tests import marks
from tests.functional.processes import FunctionalTestCase, Node, free_port
from tests.functional.smalldisk import NoSmallDisk, SmallDisk, btrfs, require_small_disks

KIB = 1024
VALUE_BYTES = 8 * KIB  # of chance, so that no snapshot gets any smaller than the state
SETTINGS = {"logSegmentBytes": 256 * KIB, "diskReserve": 1024 * KIB, "snapshotInterval": 1.0}


def delete(case: FunctionalTestCase, node: Node, key: str) -> None:
    """Delete a key on a full disk. Like the clients, repeat that while the node checks its disk again."""

    def is_answered() -> bool:
        answer = node.request("DELETE", f"/v1/kv/{key}")
        if answer.status != 429:
            case.assertEqual((answer.status, answer.json.get("deleted")), (200, True), answer.body)
        return answer.status != 429

    case.wait_until(is_answered, "the delete")


class FullDiskTests(FunctionalTestCase):
    """Three nodes with segments of 256 KiB and a reserve of 1 MiB."""

    def setUp(self) -> None:
        super().setUp()
        self.disks: dict[str, SmallDisk] = {}
        self.acknowledged: dict[str, str] = {}
        self.refused: set[str] = set()
        self.chance = random.Random(1)
        try:
            require_small_disks(self.folder)
        except NoSmallDisk as reason:
            print(f"no file system that fills up: {reason}")
            self.skipTest(f"no small file system can be had: {reason}")  # type: ignore[no-untyped-call]

    def _kill_all(self) -> None:
        super()._kill_all()
        for disk in self.disks.values():
            disk.remove()

    def start(self, small: Iterable[str]) -> list[Node]:
        """Start three nodes; those that are named have disks of 3 MiB."""
        nodes = self.make_cluster_on(small, **SETTINGS)
        self.wait_ready(*nodes)
        return nodes

    def make_cluster_on(self, small: Iterable[str], **more: object) -> list[Node]:
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [self.make_node(name, peers=peers, **more) for name in peers]
        for node in nodes:
            if node.name in small:
                self.disks[node.name] = SmallDisk(node, "3m")
            node.start()
        return nodes

    def put(self, node: Node, key: str) -> tuple[int, str]:
        """Write a value; return the status, and the code of the error."""
        value = self.chance.randbytes(VALUE_BYTES // 2).hex()
        answer = node.request("PUT", f"/v1/kv/{key}", value.encode())
        if answer.status == 200:
            self.acknowledged[key] = value
            return 200, ""
        error = answer.json["error"]
        if error["outcome"] == "not_applied":
            self.refused.add(key)
        if error["code"] == "disk_full":
            self.assertEqual((answer.status, error["outcome"]), (507, "not_applied"))
            self.assertIn("retry-after", answer.headers)
        return answer.status, error["code"]

    def fill(self, nodes: list[Node], count: int) -> list[str]:
        """Write new keys through some nodes in turn until a disk is full; return the codes of the errors."""
        codes = []
        for number in range(count):
            status, code = self.put(nodes[number % len(nodes)], f"fill-{len(self.acknowledged)}-{number}")
            codes += [code] if status != 200 else []
            if code == "disk_full":
                break
        return codes

    def assert_whole(self, nodes: list[Node]) -> None:
        """Check that all nodes have exactly the acknowledged writes, and that all processes run."""
        for node in nodes:
            self.assertTrue(node.is_running, node.log()[-2000:])
            self.assertNotIn("Traceback", node.log())
            for key in list(self.acknowledged)[:: max(1, len(self.acknowledged) // 40)]:
                self.assertEqual(node.get(key), self.acknowledged[key])
            for key in sorted(self.refused - set(self.acknowledged)):
                self.assertIsNone(node.get(key))
        self.assertEqual(len({node.status()["digest"] for node in nodes}), 1)

    def has(self, node: Node, alarm: str) -> bool:
        status = node.status()
        return status is not None and alarm in status["alarms"]

    def shows_full(self, node: Node) -> bool:
        """Return whether a node reports a full disk, in its status and in its metrics."""
        metrics = node.request("GET", "/metrics").body
        return self.has(node, "disk_full") and b'raftkv_alarm{alarm="disk_full"} 1.0' in metrics

    def is_full_for_all(self, nodes: list[Node]) -> bool:
        """Write through each node until it refuses; return whether the alarms of two nodes and of the cluster are on.

        Sometimes another snapshot still fits and frees space, so that more writes succeed.
        """
        for node in nodes:
            codes = self.fill([node], 500)
            self.assertEqual(codes[-1:], ["disk_full"], codes)
        return sum(map(self.shows_full, nodes)) >= 2 and self.has(self.leader(nodes), "cluster_full")

    def test_pipelined_reads_on_lagging_follower(self) -> None:
        """A stale read that starts when the read before it is refused does not stop the node."""
        *others, full = self.start(["n3"])
        while "disk_full" not in full.status()["alarms"]:
            self.assertLess(len(self.acknowledged), 2000)
            self.fill(others, 20)
        self.wait_until(lambda: full.status()["role"] == "follower" and self.put(full, "a")[0] == 200, "a write")
        self.assertEqual(self.put(others[0], "b"), (200, ""))
        with socket.create_connection(("127.0.0.1", full.http_port), 30) as connection:
            connection.sendall(
                b"GET /get?key=a HTTP/1.1\r\nHost: localhost\r\n\r\n"
                b"GET /get?key=a&consistency=stale HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
            )
            responses = connection.makefile("rb").read()
        self.assertEqual(responses.count(b"HTTP/1.1 "), 2, responses)
        self.assertEqual(full.stop(), 0, full.log()[-2000:])

    def test_all(self) -> None:
        """B50: with three full disks, writes are refused as not applied, reads and deletes succeed, and with larger
        disks writes continue. No acknowledged write is lost, and no process ends.
        """
        nodes = self.start(["n1", "n2", "n3"])
        codes = self.fill(nodes, 2000)
        self.assertEqual(codes[-1:], ["disk_full"], codes)
        print(f"refused after {len(self.acknowledged)} writes of {VALUE_BYTES} bytes on disks of 3 MiB")
        key, value = next(iter(self.acknowledged.items()))
        self.wait_until(lambda: self.is_full_for_all(nodes), "all to refuse, and the alarms", 60)
        # If a snapshot has freed space on only two disks, the third node lacks the last writes.
        reads = [node.request("GET", f"/get?key={key}").json for node in nodes]
        self.assertIn([read["error"]["code"] for read in reads if read.get("value") != value], ([], ["behind"]))
        delete(self, self.leader(nodes), key)
        del self.acknowledged[key]
        time.sleep(3)  # some snapshots are tried meanwhile, and some looks taken
        for node in nodes:
            self.assertTrue(node.is_running, node.log()[-2000:])
            self.disks[node.name].resize("32m")
        for node in nodes:
            self.wait_until(lambda node=node: not self.has(node, "disk_full"), f"the end of {node.name}'s alarm")
        self.wait_until(lambda: self.put(nodes[0], "again")[0] == 200, "writes to go on")
        self.assertEqual(self.fill(nodes, 30), [])
        self.assert_whole(nodes)
        for node in nodes:
            self.assertEqual(node.stop(), 0)

    @marks.more_variants
    def test_leader(self) -> None:
        """B50: if only the leader's disk is full, another node leads, no write is lost, and with a larger disk the node
        catches up.
        """
        nodes = self.start(["n1"])
        full = nodes[0]
        self.wait_until(
            lambda: full.request("POST", "/v1/cluster/transfer-leadership", {"to": "n1"}).status == 200, "n1 to lead"
        )
        codes = []
        self.wait_until(lambda: codes.extend(self.fill(nodes[1:], 100)) or len(self.acknowledged) >= 600, "600 writes")
        self.assertEqual(set(codes) - {"disk_full"}, set())
        self.assertIsNot(self.leader(nodes), full)
        self.wait_until(lambda: self.has(full, "disk_full"), "the alarm")
        key, value = next(iter(self.acknowledged.items()))
        self.assertEqual(full.get(key, "stale"), value)
        behind = full.request("GET", f"/get?key={key}")
        self.assertEqual((behind.status, behind.json["error"]["code"]), (503, "behind"))
        self.assertEqual(self.put(full, "forwarded")[0], 200)
        lacking = full.request("GET", "/get?key=forwarded&consistency=stale")
        self.assertEqual((lacking.status, lacking.json["error"]["code"]), (503, "behind"))
        self.assertGreater(self.leader(nodes).status()["applied_index"], full.status()["last_index"])
        self.disks["n1"].resize("64m")
        self.wait_until(lambda: not self.has(full, "disk_full"), "the end of the alarm")
        last = self.leader(nodes).status()["commit_index"]
        self.wait_until(lambda: full.status()["applied_index"] >= last, "n1 to catch up")
        self.assert_whole(nodes)


@marks.more_variants
class CopyOnWriteTests(FunctionalTestCase):
    """One node on a copy-on-write file system."""

    def test_btrfs(self) -> None:
        """On a full btrfs, a node writes to its reserve, refuses further writes, and accepts deletes."""
        try:
            self.disk = self.enterContext(btrfs(self.folder))
        except NoSmallDisk as reason:
            self.skipTest(f"no btrfs can be had: {reason}")  # type: ignore[no-untyped-call]
        node = self.make_node(dataDir=str(self.disk / "data"), **SETTINGS)
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertNotIn("copies what is overwritten", node.log())
        self.fill()
        codes = (node.request("PUT", f"/v1/kv/{n}", bytes(VALUE_BYTES)).status for n in range(2000))
        self.assertEqual(next(codes), 200)
        # Writes after the first refusal may succeed again, since a snapshot frees the log.
        self.assertEqual(next((code for code in codes if code != 200), 200), 507)
        delete(self, node, "k")
        self.assertEqual(node.stop(), 0, node.log()[-2000:])

    def fill(self) -> None:
        """Take all the space that is left."""
        with (self.disk / "filler").open("wb", buffering=0) as filler, contextlib.suppress(OSError):
            while True:
                filler.write(bytes(64 * KIB))
