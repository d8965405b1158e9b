"""Large values on real nodes: deletes that end a full disk, and states that stopped revision ad3ab6f."""

import random
import socket
from contextlib import closing
from typing import Any

from raftkv.errors import NoRoom
from raftkv.persistence.disk import LocalDisk
from raftkv.snapshot.snapshot_directory import snapshot_name
from raftkv.snapshot.snapshot_file import SnapshotReader, open_reader
from tests.acceptance.bystander import Bystander
from tests.functional.processes import Node, free_port
from tests.functional.smalldisk import NoSmallDisk, SmallDisk, require_small_disks
from tests.support.released.programs import MixedClusterTestCase, released_program
from tests.unit.engine.engine_stores import real_engine

MIB = 1024 * 1024
#: Each of these activities begins with a put or a new lease.
FULL_DISK = dict.fromkeys(
    [f"{activity}: DiskFull" for activity in ("expiry", "delete", "queue", "large put")],
    "Too many nodes have a full disk. Reads, deletes and keepalives still work.",
)


def value_of(number: int, size_bytes: int) -> bytes:
    return random.Random(number).randbytes(size_bytes)


class LargeValuesTestCase(MixedClusterTestCase):
    timeout = 900

    def call(self, node: Node, method: str, path: str, body: Any = None, **options: Any) -> Any:
        """Return the first response with status 200."""

        def attempt() -> Any:
            answer = node.request(method, path, body, limit=120, **options)
            self.assertIn(answer.status, (200, 409, 429, 503, 504, 507), answer.body[:300])
            return answer if answer.status == 200 else None

        return self.wait_until(attempt, f"{method} {path}", 120)

    def load(self, node: Node, keys: int, size_bytes: int) -> int:
        for number in range(keys):
            answer = self.call(node, "PUT", f"/v1/kv/big/{number:04d}", value_of(number, size_bytes))
        return int(answer.json["revision"])

    def assert_past(self, node: Node, revision: int, keys: int, size_bytes: int) -> None:
        for number in range(0, keys, 7):
            path = f"/v1/kv/big/{number:04d}?revision={revision}"
            answer = self.call(node, "GET", path, headers={"Accept": "application/octet-stream"})
            self.assertTrue(answer.body == value_of(number, size_bytes), path)

    def deletes_from(self, node: Node, revision: int) -> int:
        path = f"/v1/watch?prefix=big/&filter=delete&from_revision={revision}&poll=0"
        return len(self.call(node, "GET", path).json["events"])


class FullDiskTests(LargeValuesTestCase):
    def remedy(self, engine: str) -> None:
        try:
            require_small_disks(self.folder)
        except NoSmallDisk as reason:
            self.skipTest(str(reason))  # type: ignore[no-untyped-call]
        node = self.make_node(engine=engine, diskReserve=16 * MIB, logSegmentBytes=4 * MIB)
        disk = SmallDisk(node, "128m")
        self.addCleanup(disk.remove)
        self.addCleanup(node.kill)
        node.start()
        self.wait_ready(node)
        written: list[int] = []

        def write() -> bool:
            answer = node.request("PUT", f"/v1/kv/big/{len(written):04d}", value_of(len(written), 500_000), limit=60)
            self.assertIn(answer.status, (200, 507), self.logs())
            written.extend([1] * (answer.status == 200))
            return answer.status == 200

        def is_stuck() -> bool:
            return not write() and {"disk_full", "snapshot_failed"} <= set(node.status()["alarms"])

        with Bystander([node], expects=FULL_DISK):
            self.wait_until(is_stuck, "a disk without room for a snapshot", 300)
            keys = len(written)
            revision = self.call(node, "DELETE", "/v1/kv?prefix=big/").json["revision"]
            self.call(node, "POST", "/v1/compact", {"revision": revision})
            self.wait_until(lambda: not node.status()["alarms"] and write(), "a write", 60)
        self.assertEqual(self.deletes_from(node, revision), keys)
        node.kill()
        if not node.wrapper:  # otherwise the disk has ended with the process
            node.start()
            self.wait_ready(node)
            self.assertEqual(self.deletes_from(node, revision), keys)

    def test_memory(self) -> None:
        """After deleting all keys and compacting, a full disk takes writes, and a watch gets the deletes."""
        self.remedy("memory")

    def test_rocksdb(self) -> None:
        """Likewise with RocksDB."""
        self.remedy("rocksdb")

    def test_lmdb(self) -> None:
        """Likewise with LMDB."""
        self.remedy("lmdb")

    def test_defragment_without_space(self) -> None:
        """RocksDB's compaction fails if the disk cannot hold its output, and succeeds once it can."""
        node = self.make_node()
        disk = SmallDisk(node, "12m")
        self.addCleanup(disk.remove)
        engine = real_engine("rocksdb", str(node.data_dir))
        engine.disk.make_folder("engine")
        items = [(b"%03d" % number, value_of(number, 50_000)) for number in range(200)]
        engine.write("a", "", items)
        self.assertRaises(NoRoom, engine.write, "b", "a", items[:1], defragment=True)
        disk.resize("256m")
        engine.write("c", "a", items[:1], defragment=True)
        self.assertTrue([*engine.open("c").items(b"", None)] == items)


class ReleasedTests(LargeValuesTestCase):
    def test_delete_above_memory(self) -> None:
        """A node starts whose log has a delete for which ad3ab6f lacked the memory."""
        node = self.make_node(engine="lmdb", engineOverlayBytes=32 * MIB, history={"maxBytes": MIB})
        node.wrapper = ("prlimit", f"--data={350 * MIB}")
        node.start(first_path=released_program("0.1.0"))
        self.wait_ready(node)
        revision = self.load(node, 400, 1_000_000)
        with socket.create_connection(("127.0.0.1", node.http_port)) as connection:
            connection.sendall(b"DELETE /v1/kv?prefix=big/ HTTP/1.1\r\nHost: localhost\r\n\r\n")
            self.assertEqual(node.wait(120), 70, self.logs())
        node.start()
        self.wait_ready(node, limit_seconds=120)
        self.assertEqual(self.call(node, "GET", "/v1/kv?prefix=big/&count_only=true").json["count"], 0)
        self.call(node, "POST", "/v1/snapshots")
        self.assert_past(node, revision, 400, 1_000_000)

    def test_waiting_candidates(self) -> None:
        """A node starts and takes snapshots whose waiting candidates have stopped ad3ab6f."""
        node = self.make_node(snapshotInterval=3600)
        node.start(first_path=released_program("0.1.0"))
        self.wait_ready(node)
        self.call(node, "POST", "/v1/elections/e", {"value": "first", "ttl": 3000})
        body = b'{"value":"%b","ttl":3000,"wait":3000}' % (b"v" * 1_000_000)
        head = b"POST /v1/elections/e HTTP/1.1\r\nHost: localhost\r\n"
        head += b"Content-Type: application/json\r\nContent-Length: %d\r\n\r\n"
        for number in range(1, 71):
            connection = socket.create_connection(("127.0.0.1", node.http_port))
            self.addCleanup(connection.close)
            connection.sendall(head % len(body) + body)
            self.wait_until(
                lambda n=number: self.call(node, "GET", "/v1/elections/e").json["candidates"] == n, "one more"
            )
        with socket.create_connection(("127.0.0.1", node.http_port)) as connection:
            connection.sendall(b"POST /v1/snapshots HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")
            self.assertEqual(node.wait(120), 70, self.logs())
        for _ in range(2):
            node.start()
            self.wait_ready(node, limit_seconds=120)
            self.call(node, "PUT", "/v1/kv/k", b"v")
            self.assertGreater(self.call(node, "POST", "/v1/snapshots").json["index"], 70)
            self.assertEqual(self.call(node, "GET", "/v1/elections/e").json["candidates"], 70)
            node.kill()

    def test_beside_the_release(self) -> None:
        """All engines have the snapshots of the last release after a large delete; each opens the other's files."""
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        engines = zip(peers, ("rocksdb", "rocksdb", "lmdb"), strict=True)
        old, *new = nodes = [self.make_node(name, peers=peers, engine=engine) for name, engine in engines]
        for node in nodes:
            node.start(first_path=released_program() if node is old else None)
        self.wait_ready(*nodes, limit_seconds=90)
        self.make_leader(old)

        def content(node: Node) -> tuple[int, int, bytes]:
            """Take a snapshot, and return it without its head, which differs between releases."""
            taken = self.call(node, "POST", "/v1/snapshots").json
            name = f"snapshots/{snapshot_name(taken['index'], taken['term'])}"
            with closing(open_reader(SnapshotReader, LocalDisk(str(node.data_dir)), name)) as reader:
                return taken["index"], taken["term"], b"".join(reader.chunks())

        def contents() -> set[tuple[int, int, bytes]]:
            self.assert_same_state(nodes)
            return set(map(content, nodes))

        before = self.load(old, 50, 200_000)
        contents()
        with Bystander(nodes):
            self.call(old, "DELETE", "/v1/kv?prefix=big/")
        self.wait_until(lambda: len(contents()) == 1, "equal snapshots", 120)
        for programs in ((None, self.release, self.release), (self.release, None, None)):
            for node, program in zip(nodes, programs, strict=True):
                self.restart_with(node, program)
                self.assert_past(node, before, 50, 200_000)
            self.call(old, "PUT", "/v1/kv/k", b"v")
            self.wait_until(lambda: len(contents()) == 1, "equal snapshots", 120)
        self.make_leader(new[0])
        self.call(new[0], "POST", "/v1/compact", {"revision": before + 1})
        contents()
        self.restart_with(new[1], self.release)
        self.assert_same_state(nodes)
        self.assertEqual([self.deletes_from(node, before + 1) for node in nodes], [50] * 3)
