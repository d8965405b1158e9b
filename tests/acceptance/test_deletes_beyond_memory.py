"""Real nodes with an engine delete more than their memory holds, under a supervisor that kills each at its limit."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

from tests.functional.processes import RAFTKV, Node, environment
from tests.support.released.programs import released_program
from tests.support.supervised_nodes import MIB, SMALL_KEYS, TIMING, SupervisedTestCase, Supervisor

LIMIT_MIB = int(os.environ.get("RAFTKV_LIMIT_MIB", "512"))
VALUE = "v" * 900
WRITES = int(os.environ.get("RAFTKV_DATA_MIB", 2 * LIMIT_MIB)) * MIB // len(VALUE) // SMALL_KEYS
LEASE_SECONDS = 20
UNBOUNDED_RELEASE = "5b46097"  # the last one that bounds each delete alone


class DeletesTestCase(SupervisedTestCase):
    def add_namespace(self, name: str) -> None:
        self.wait_until(lambda: self.nodes[0].control("PUT", f"/v1/namespaces/{name}", {}).status < 300, name)

    def remove_shop(self) -> None:
        """An attempt with an unknown outcome may have removed the namespace."""
        attempt = partial(self.nodes[0].control, "DELETE", "/v1/namespaces/shop?force=true")
        self.wait_until(lambda: attempt().status in (200, 404), "the removal")

    def write(self, prefix: str, number: int, *, path: str = "", lease: int = 0, value: str = VALUE) -> bool:
        """Write some keys; return false if their lease is full."""
        keys = [f"{prefix}{number:06}/{each:03}" for each in range(SMALL_KEYS)]
        body = {"success": [{"op": "put", "key": key, "value": value, "lease": lease} for key in keys]}

        def attempt() -> Any:
            answer = self.nodes[0].request("POST", f"{path}/v1/txn", body, limit=60)
            return answer if answer.status == 200 or b"use several leases" in answer.body else None

        return self.wait_until(attempt, "a write").status == 200

    def load(self, prefix: str, writes: int, **options: Any) -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(partial(self.write, prefix, **options), range(writes)))

    def load_namespace(self, writes: int, **options: Any) -> None:
        self.add_namespace("shop")
        self.load("", writes, path="/ns/shop", **options)

    def wait_for_keys(self, count: int) -> None:
        def has_deleted(node: Node) -> bool:
            status = node.status(60)
            return bool(status and status.get("revision") and status["keys"] <= count)

        for node in self.nodes:
            self.wait_until(partial(has_deleted, node), f"{node.name} to have {count} keys")


class AllWaysTests(DeletesTestCase):
    mirror: subprocess.Popen[bytes] | None = None

    @contextmanager
    def repeating(self, work: Callable[[], object], seconds: float) -> Iterator[None]:
        ended = threading.Event()

        def repeat() -> None:
            while not ended.wait(seconds):
                work()

        with ThreadPoolExecutor(1) as pool:
            repeated = pool.submit(repeat)
            try:
                yield
            finally:
                ended.set()
                repeated.result()

    def fill_lease(self, leases: list[int]) -> int:
        """Add a lease with as many keys as it may have; return the number of writes."""
        ttl = LEASE_SECONDS if leases else 3600  # the first one is revoked
        leases.append(lease := self.call(self.nodes[0], "POST", "/v1/leases", {"ttl": ttl}).json["lease"])
        return next(number for number in range(WRITES) if not self.write(f"leased/{lease}/", number, lease=lease))

    def start_mirror(self) -> None:
        url = self.nodes[0].url
        command = [*RAFTKV, "mirror", "--from", url, "--to", url, "--prefix", "source/", "--dest-prefix", "copy/"]
        if self.mirror is None or self.mirror.poll() is not None:  # it ends if the cluster is full for a moment
            self.mirror = subprocess.Popen(command, env=environment(), stdout=subprocess.DEVNULL)
            self.addCleanup(self.mirror.wait)
            self.addCleanup(self.mirror.kill)

    def revoke(self, lease: int) -> None:
        """An attempt with an unknown outcome may have ended the lease."""
        attempt = partial(self.nodes[0].request, "DELETE", f"/v1/leases/{lease}", limit=60)
        self.wait_until(lambda: attempt().status in (200, 404), "the revocation")

    def delete_in_parts(self, prefix: str) -> None:
        command = [*RAFTKV, "delete", "--prefix", "--in-parts", prefix, "--timeout", "60", "-a", self.nodes[1].url]
        subprocess.run(command, env=environment(), check=True)

    def delete_in_transactions(self, writes: int) -> None:
        for number in range(writes):
            deletes = [{"op": "delete", "key": f"txn/{number:06}/{each:03}"} for each in range(SMALL_KEYS)]
            self.call(self.nodes[2], "POST", "/v1/txn", {"success": deletes})

    def delete_single_keys(self, number: int) -> None:
        for each in range(SMALL_KEYS):
            self.call(self.nodes[0], "DELETE", f"/v1/kv/single/{number:06}/{each:03}")

    def test_together(self) -> None:
        """Twice the limit is removed in all ways at once, and another namespace can write meanwhile."""
        first, _, _ = self.start(*[LIMIT_MIB] * 3, engine="rocksdb", own={"n3": {"engine": "lmdb"}})
        self.add_namespace("other")
        part, singles = WRITES // 20, 16
        self.start_mirror()
        for prefix, writes in (("source/", part), ("ranges/", 4 * part), ("txn/", 2 * part), ("single/", singles)):
            self.load(prefix, writes)
        self.load_namespace(7 * part)
        leases: list[int] = []
        written = [time.monotonic()]

        def renew() -> None:
            for lease in leases:
                self.call(first, "POST", f"/v1/leases/{lease}/keepalive")

        def write_other() -> None:
            if first.request("PUT", "/ns/other/v1/kv/k", "v", limit=60).status == 200:
                written.append(time.monotonic())

        with self.repeating(renew, 2), self.repeating(self.start_mirror, 1):
            writes = 15 * part + singles
            while writes < WRITES or len(leases) < 2:
                writes += self.fill_lease(leases)
            self.wait_until(lambda: first.status(60)["keys"] > writes * SMALL_KEYS, "the mirror's copy")
            self.report(f"filled, with {len(leases)} leases")
            self.assertIn("lease_keys_nearly_full", self.alarms(first))
        time.sleep(LEASE_SECONDS / 2)
        written[0] = time.monotonic()
        with self.repeating(write_other, 0.1), self.repeating(self.start_mirror, 1), ThreadPoolExecutor(8) as pool:
            ways = [
                pool.submit(self.revoke, leases[0]),
                pool.submit(self.remove_shop),
                pool.submit(self.delete_in_parts, "source/"),
                pool.submit(self.delete_in_parts, "ranges/"),
                pool.submit(self.delete_in_transactions, 2 * part),
                *(pool.submit(self.delete_single_keys, number) for number in range(singles)),
            ]
            for way in ways:
                way.result()
            self.wait_for_keys(2)  # the other namespace's, and the mirror's checkpoint
        longest = max(later - earlier for earlier, later in zip(written, [*written[1:], time.monotonic()], strict=True))
        self.report(f"deleted in {written[-1] - written[0]:.0f} s; longest time without a write: {longest:.1f} s")
        self.assertLess(longest, 10)
        self.assert_same_state(self.nodes)
        logs = "".join(node.log() for node in self.nodes)
        self.assertIn("are compacted early", logs)
        self.assertNotIn("Traceback", logs)


class UpgradeTests(DeletesTestCase):
    def supervise(self) -> None:
        self.supervisor = Supervisor(self.nodes)
        self.supervisor.start()
        self.addCleanup(self.supervisor.join)
        self.addCleanup(self.supervisor.ended.set)

    def test_left_dying(self) -> None:
        """A node that the earlier release kills at each start, by the keys of a removed namespace, survives."""
        node = self.make_node(limits={"maxMemoryBytes": LIMIT_MIB * MIB}, engine="rocksdb", **TIMING)
        node.configure(history={"maxBytes": "4MiB"})  # that release's default would fill a small node
        self.supervise()
        node.start(first_path=released_program(UNBOUNDED_RELEASE))
        self.wait_ready(node)
        self.load_namespace(WRITES // 2)
        self.remove_shop()
        for _ in range(2):
            node.wait(300)
            self.assertEqual(self.supervisor.killed, {node.name})
            self.supervisor.killed.clear()
            node.start(first_path=released_program(UNBOUNDED_RELEASE))
        node.wait(300)
        self.supervisor.killed.clear()
        self.supervisor.peak_mib.clear()
        node.start()
        self.wait_for_keys(0)
        self.call(node, "PUT", "/v1/kv/k", "v")
        self.report("started and deleted")

    def test_beside_earlier_release(self) -> None:
        """An earlier leader declines the reports, an earlier follower applies the early compactions, and back."""
        self.release = UNBOUNDED_RELEASE
        self.supervise()
        old, new, _ = self.make_mixed_cluster(limits={"maxMemoryBytes": 256 * MIB}, engine="lmdb", **TIMING)
        self.make_leader(old)
        self.load_namespace(500)
        self.make_leader(new)
        self.remove_shop()
        self.wait_for_keys(0)
        self.assertIn("are compacted early", new.log())
        self.restart_with(new, UNBOUNDED_RELEASE)
        self.assert_same_state(self.nodes)
        self.assertNotIn("Traceback", "".join(node.log() for node in self.nodes))
        self.report("deleted")
