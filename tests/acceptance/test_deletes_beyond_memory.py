"""Real nodes with an engine delete more than their memory holds, under a supervisor that kills each at its limit."""

import contextlib
import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any

from raftkv.client.sync import KVClient
from tests.acceptance.bystander import MOST_KEYS, Bystander
from tests.functional.processes import RAFTKV, Node, environment
from tests.support.released.programs import released_program
from tests.support.supervised_nodes import MIB, SMALL_KEYS, TIMING, SupervisedTestCase, Supervisor
from tests.tools.rehearsal.machine import family

LIMIT_MIB = int(os.environ.get("RAFTKV_LIMIT_MIB", "512"))
VALUE = "v" * 900
WRITES = int(os.environ.get("RAFTKV_DATA_MIB", 2 * LIMIT_MIB)) * MIB // len(VALUE) // SMALL_KEYS
LEASE_SECONDS = 20
UNBOUNDED_RELEASE = "0.5.0"  # the last one that bounds each delete alone


class DeletesTestCase(SupervisedTestCase):
    def supervise(self) -> None:
        self.supervisor = Supervisor(self.nodes)
        self.supervisor.start()
        self.addCleanup(self.supervisor.join)
        self.addCleanup(self.supervisor.ended.set)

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

    def has_large_lease(self, leases: list[int]) -> bool:
        """Return whether any node may still have the keys of one of these leases."""
        paths = [f"/v1/kv/leased/{lease}/000000/000?consistency=stale" for lease in leases]
        return any(node.request("GET", path, limit=60).status != 404 for node in self.nodes for path in paths)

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
        refused = [0]  # the number of attempts that failed in a row, before each write

        def renew() -> None:
            for lease in leases:
                self.call(first, "POST", f"/v1/leases/{lease}/keepalive")

        def write_other() -> None:
            if first.request("PUT", "/ns/other/v1/kv/k", "v", limit=60).status == 200:
                refused.append(0)
            else:
                refused[-1] += 1

        with self.repeating(renew, 2), self.repeating(self.start_mirror, 1):
            writes = 15 * part + singles
            while writes < WRITES or len(leases) < 2:
                writes += self.fill_lease(leases)
            self.wait_until(lambda: first.status(60)["keys"] > writes * SMALL_KEYS, "the mirror's copy")
            self.report(f"filled, with {len(leases)} leases")
            self.assertIn("lease_keys_nearly_full", self.alarms(first))
        time.sleep(LEASE_SECONDS / 2)
        leases_gone: list[float] = []  # the time, once it has come

        def note_end_of_leases() -> None:
            if not leases_gone and not self.has_large_lease(leases):
                leases_gone.append(time.monotonic())
                print("the large leases have ended", flush=True)

        by_leases = dict.fromkeys(
            ("*: RequestTimeout", "*: WriteTimeout"),
            "If several such leases end together, the waits add up, and can exceed a client's `timeout`.",
        )
        by_leases["*: DiskFull"] = "The nodes can also be full for a few seconds, and refuse writes that need space."
        expected = by_leases | {
            "expiry: Late": "the largest size ends, other requests and expiries can wait for several seconds.",
            # A large lease leaves the leader that full until its next commit, which can outlast a call's timeout.
            "delete: OverloadTimeout": "itself is almost full of compacted records, each delete of more than 64 keys",
        }
        with (
            Bystander(self.nodes, expects=expected) as bystander,
            self.repeating(write_other, 0.1),
            self.repeating(note_end_of_leases, 1),
            self.repeating(self.start_mirror, 1),
            ThreadPoolExecutor(8) as pool,
        ):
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
            self.wait_for_keys(2 + MOST_KEYS)
        with self.repeating(self.start_mirror, 1):
            self.wait_for_keys(2)  # the other namespace's, and the mirror's checkpoint
        self.report(f"deleted beside {len(refused) - 1} writes; {sum(refused)} failed, at most {max(refused)} in a row")
        self.assertLess(max(refused), min(100, len(refused)))  # ten seconds of refusals
        timed_out = [harm for harm in bystander.harms if harm.name == "delete: OverloadTimeout"]
        self.assertLessEqual(len(timed_out), len(leases), timed_out)
        note_end_of_leases()  # if they were the last keys to go
        later = [harm for harm in bystander.harms if harm.began > leases_gone[0]]
        self.assertEqual([harm for harm in later if any(fnmatchcase(harm.name, each) for each in by_leases)], [])
        self.assert_same_state(self.nodes)
        logs = "".join(node.log() for node in self.nodes)
        self.assertIn("are compacted early", logs)
        self.assertNotIn("Traceback", logs)


class AmpleMemoryTests(DeletesTestCase):
    """Clients suffer nothing while memory is free. The first node runs the newest release."""

    def start_mixed(self) -> list[Node]:
        self.supervise()
        nodes = self.make_mixed_cluster(limits={"maxMemoryBytes": 512 * MIB}, engine="rocksdb", **TIMING)
        self.make_leader(nodes[1])
        return nodes

    def stall_commit(self, node: Node, until: ExitStack) -> None:
        def resume(pid: int) -> None:
            with contextlib.suppress(ProcessLookupError):  # its node has cancelled it
                os.kill(pid, signal.SIGCONT)

        def stop_child() -> bool:
            for pid in family(node.process.pid):
                if b"rocksdb_engine" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    os.kill(pid, signal.SIGSTOP)
                    until.callback(resume, pid)
                    return True
            return False

        self.wait_until(stop_child, f"a commit of {node.name}")

    def test_watched_delete(self) -> None:
        """A delete that nearly fills the room reaches its watches, and can be undone."""
        _, leader, follower = self.start_mixed()
        self.load("data/", writes := 2188, value="v" * 100)
        with (
            Bystander(self.nodes),
            KVClient(leader.url) as client,
            client.watch(prefix="data/") as of_all,
            client.watch(last := f"data/{writes - 1:06}/000") as of_one,
        ):
            first = 0
            for _ in range(5):  # the room depends on the node's other memory, so a refusal names the size
                answer = leader.request("DELETE", f"/v1/kv?start=data/{first:06}&end=data0", limit=120)
                if not (most := re.search(rb"delete at most (\d+)", answer.body)):
                    break
                first = writes - int(most[1]) * 98 // 100 // SMALL_KEYS
            self.assertIn(answer.status, (200, 504), answer.body)
            events = 0
            while events < (writes - first) * SMALL_KEYS:
                events += len(of_all.next_batch(timeout=120))
            [event] = of_one.next_batch(timeout=120)
            self.call(follower, "POST", "/v1/snapshots")
        for node in self.nodes:
            self.call(node, "GET", f"/v1/kv/{last}?revision={event.revision - 1}")
        self.report(f"watched {events} deletes")

    def test_stalled_commit(self) -> None:
        """Small deletes and leases pass a cleanup and a large lease that wait for a follower's commit."""
        old, leader, follower = self.start_mixed()
        self.load_namespace(2344)
        with ExitStack() as stall:
            self.remove_shop()
            self.stall_commit(follower, stall)
            self.wait_until(lambda: "are compacted early" in leader.log(), "the end of the room")
            with Bystander(self.nodes, leader.url):
                for prefix, writes in (("large/", 8), ("small/", 4)):
                    self.load(prefix, writes, lease=self.call(leader, "POST", "/v1/leases", {"ttl": 15}).json["lease"])
                revision = leader.status(60)["revision"]
                time.sleep(20)
            path = f"/v1/watch?prefix=small/&filter=delete&from_revision={revision}&poll=60"
            events = self.call(old, "GET", path).json["events"]
            self.assertEqual((len(events), len({each["kv"]["mod_revision"] for each in events})), (4 * SMALL_KEYS, 1))
            self.assertEqual(self.call(old, "GET", "/v1/kv?prefix=large/&count_only=true").json["count"], 1024)
            self.report("stalled")
        self.make_leader(old)  # it ends the cleanup, with the reports of this program
        self.wait_for_keys(0)
        self.assert_same_state(self.nodes)
        self.assertNotIn("Traceback", "".join(node.log() for node in self.nodes))
        self.report("deleted")

    def test_sum_of_small_deletes(self) -> None:
        """Small deletes that together exceed the limit pass a follower's stalled commit, and kill no node."""
        old, leader, follower = self.start_mixed()
        self.load("data/", writes := 3600)

        def delete(number: int) -> None:
            self.call(leader, "DELETE", f"/v1/kv?start=data/{number:06}&end=data/{number + 4:06}")

        with ThreadPoolExecutor(8) as pool, ExitStack() as stall, Bystander(self.nodes, leader.url):
            deleted = pool.map(delete, range(0, writes, 4))
            self.stall_commit(follower, stall)
            list(deleted)
        self.wait_for_keys(0)
        self.assert_same_state([old, leader, follower])
        self.report("deleted")


class UpgradeTests(DeletesTestCase):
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
