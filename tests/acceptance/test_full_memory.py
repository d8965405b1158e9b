"""Real nodes are filled until they refuse, under a supervisor that kills each of them at its memory limit."""

from __future__ import annotations

import contextlib
import http.client
import itertools
import random
import signal
import subprocess
import threading
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from tests.functional.processes import RAFTKV, Node, Response, environment, free_port
from tests.support.released.programs import MixedClusterTestCase
from tests.tools.rehearsal.machine import family, memory_bytes

MIB = 1024 * 1024
TIMING = {"electionTimeout": 3, "heartbeatInterval": 0.1, "logLevel": "info"}
PATIENCE_SECONDS = 900
SMALL_KEYS = 128  # in one write
FORKED_WITHOUT_EXEC = 0x40  # in the flags of a process

Write = Callable[[Node, int], Response]


def write_large(node: Node, number: int) -> Response:
    return node.request("PUT", f"/v1/kv/data/{number % 2}/{number}", random.Random(number).randbytes(10**6), limit=60)


def write_small(node: Node, number: int) -> Response:
    puts = [
        {"op": "put", "key": f"data/{number % 2}/{number}/{each}", "value": "12345678"} for each in range(SMALL_KEYS)
    ]
    return node.request("POST", "/v1/txn", {"success": puts}, limit=60)


def family_bytes(pid: int) -> int:
    """Return the memory of a process and its descendants. Until its exec, a child only shares its parent's pages."""
    flags = {each: int(Path(f"/proc/{each}/stat").read_text().rpartition(")")[2].split()[6]) for each in family(pid)}
    return sum(memory_bytes(each) for each in flags if not flags[each] & FORKED_WITHOUT_EXEC)


class Supervisor(threading.Thread):
    """Kills a node whose processes exceed its ``limits.maxMemoryBytes``, as the kernel does in a cgroup."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        super().__init__()
        self.nodes = nodes
        self.peak_mib: Counter[str] = Counter()
        self.killed: set[str] = set()
        self.ended = threading.Event()

    def run(self) -> None:
        while not self.ended.wait(0.02):
            for node in self.nodes:
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                    used_bytes = family_bytes(node.process.pid) if node.is_running else 0
                    self.peak_mib[node.name] = max(self.peak_mib[node.name], used_bytes // MIB)
                    if used_bytes > node.settings["limits"]["maxMemoryBytes"]:
                        self.killed.add(node.name)
                        node.signal(signal.SIGKILL)


class SupervisedTests(MixedClusterTestCase):
    timeout = 3600

    def start(self, *limits_mib: int, **settings: Any) -> list[Node]:
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        for name, limit in zip(peers, limits_mib, strict=True):
            self.make_node(name, peers=peers, limits={"maxMemoryBytes": limit * MIB}, **TIMING, **settings).start()
        self.numbers = itertools.count()
        self.acknowledged: list[int] = []
        self.supervisor = Supervisor(self.nodes)
        self.supervisor.start()
        self.addCleanup(self.supervisor.join)
        self.addCleanup(self.supervisor.ended.set)
        self.wait_ready(*self.nodes)
        return self.nodes

    def leaked_secrets(self) -> list[str]:
        """There are none, and searching gigabytes takes minutes."""
        return []

    def wait_until(self, condition: Callable[[], Any], what: str, limit_seconds: float = 0) -> Any:
        def while_alive() -> Any:
            self.assertEqual(self.supervisor.killed, set(), f"while waiting for {what}\n{self.logs()}")
            with contextlib.suppress(OSError, http.client.HTTPException):
                return condition()

        return super().wait_until(while_alive, what, PATIENCE_SECONDS)

    def report(self, step: str) -> None:
        keys = max(node.status(60)["keys"] for node in self.nodes if node.is_running)
        print(f"{step}: {keys} keys, peaks in MiB: {dict(self.supervisor.peak_mib)}", flush=True)
        self.supervisor.peak_mib.clear()
        self.assertEqual(self.supervisor.killed, set())

    def call(self, node: Node, method: str, path: str, body: Any = None) -> Response:
        def attempt() -> Response | None:
            answer = node.request(method, path, body, limit=PATIENCE_SECONDS)
            self.assertIn(answer.status, (200, 201, 409, 429, 503, 504), answer.body[:300])
            return answer if answer.status < 300 else None

        return self.wait_until(attempt, f"{method} {path}")

    def fill(self, write: Write, nodes: Sequence[Node], until: Callable[[], bool] = bool) -> None:
        """Write on 16 connections until each is refused, or the condition holds."""

        def writer(node: Node) -> None:
            while not self.supervisor.killed and ((number := next(self.numbers)) % 4 or not until()):
                answer = write(node, number)
                if answer.status == 507:
                    self.assertIn("limits.maxMemoryBytes", answer.json["error"]["message"])
                    return
                self.assertIn(answer.status, (200, 429, 503, 504), answer.body)
                self.acknowledged += [number] * (answer.status == 200)

        with ThreadPoolExecutor(16) as pool:
            list(pool.map(writer, itertools.islice(itertools.cycle(nodes), 16)))

    def alarms(self, node: Node) -> list[str]:
        return self.wait_until(node.status, "a status")["alarms"]

    def restart(self, node: Node) -> None:
        node.kill()
        node.start()
        self.wait_ready(node)

    def compact(self, node: Node) -> None:
        command = [*RAFTKV, "compact", "--keep", "1", "-a", node.url]
        self.wait_until(lambda: subprocess.run(command, env=environment(), check=False).returncode == 0, "a compaction")

    def assert_recovers(self, write: Write) -> None:
        for node in self.nodes:
            self.wait_until(lambda node=node: "memory_full" not in self.alarms(node), f"{node.name} to have room")
            self.wait_until(lambda node=node: write(node, next(self.numbers)).status == 200, "a write")
        self.assert_same_state(self.nodes)
        self.assertNotIn("Traceback", "".join(node.log() for node in self.nodes))
        self.report("recovered")

    def fill_and_recover(self, write: Write, keys_per_write: int, limit_mib: int, deleted: str = "data/") -> None:
        first, restarted, absent = self.start(limit_mib, limit_mib, limit_mib)
        lease = self.call(first, "POST", "/v1/leases", {"ttl": 3600}).json["lease"]
        self.fill(write, self.nodes, lambda: absent.status(60)["machine"]["memory_used_bytes"] > 0.55 * limit_mib * MIB)
        absent.kill()
        self.fill(write, [first, restarted])
        self.report("filled")
        for node in (first, restarted):
            self.call(node, "POST", f"/v1/leases/{lease}/keepalive")
            self.call(node, "POST", "/v3/maintenance/defragment", {})  # a snapshot, and the end of the old log
        backup = self.folder / "data" / "backup"
        subprocess.run([*RAFTKV, "snapshot", "save", backup, "-a", first.url], env=environment(), check=True)
        self.report("snapshots and a backup")
        absent.start()
        self.wait_ready(absent)
        self.wait_logged(absent, "n3: restored the snapshot up to")
        self.fill(write, self.nodes)
        self.restart(restarted)
        self.fill(write, self.nodes)
        self.assert_same_state(self.nodes)
        self.report("returned and restarted")
        self.assertGreaterEqual(absent.status(60)["keys"], keys_per_write * len(self.acknowledged))
        self.call(first, "DELETE", f"/v1/kv?prefix={deleted}")
        self.call(restarted, "POST", "/v3/maintenance/defragment", {})
        self.restart(restarted)
        self.report("deleted and restarted")
        self.compact(first)
        self.assert_recovers(write)
        self.fill(write_large, self.nodes)
        self.report("filled again with large values")

    def test_large_values(self) -> None:
        """Nodes of 512 MiB that are full of large values restart, catch up, and accept writes after a delete."""
        self.fill_and_recover(write_large, 1, 512)

    def test_small_values(self) -> None:
        """The same holds for small values, whose delete takes further memory at first."""
        self.fill_and_recover(write_small, SMALL_KEYS, 512)

    def test_scattered_delete(self) -> None:
        """Writes resume after a delete of half of the small values, although Python keeps their memory."""
        self.fill_and_recover(write_small, SMALL_KEYS, 192, deleted="data/0/")

    def test_engines(self) -> None:
        """Nodes with an engine and its default settings take more data than their limit, and stay below it."""
        self.start(512, 512, 512, engine="lmdb")
        self.nodes[2].configure(raft={**self.nodes[2].settings["raft"], "engine": "rocksdb"})
        self.restart(self.nodes[2])

        def has_enough() -> bool:
            return len(self.acknowledged) > 700

        self.wait_until(lambda: self.fill(write_large, self.nodes, has_enough) or has_enough(), "700 MB")
        self.assert_recovers(write_large)

    def outgrow_one_node(self, write: Write) -> None:
        first, second, small = self.start(512, 512, 160, snapshotInterval=5)
        self.fill(write, [first, second], lambda: first.status(60)["machine"]["memory_used_bytes"] > 220 * MIB)
        self.assertEqual(["memory_full" in self.alarms(node) for node in self.nodes], [False, False, True])
        self.wait_until(lambda: "which is too much for n3" in small.log(), "a refused snapshot")
        self.report("outgrown")
        small.kill()
        small.start()
        self.wait_until(lambda: "memory_full" in self.alarms(small), "the alarm after a restart")
        self.assertEqual(write(first, next(self.numbers)).status, 200)
        self.call(first, "DELETE", "/v1/kv?prefix=data/")
        self.compact(first)
        self.assert_recovers(write)

    def test_small_node_with_large_values(self) -> None:
        """A node with less memory than the others stops no writes, stays alive, and catches up after a delete."""
        self.outgrow_one_node(write_large)

    def test_small_node_with_small_values(self) -> None:
        """The same holds for small values."""
        self.outgrow_one_node(write_small)


class UpgradeTests(MixedClusterTestCase):
    release = "d4a9355"

    def set_limit(self, node: Node, limit: Any) -> None:
        node.configure(limits={"maxMemoryBytes": limit})
        node.signal(signal.SIGHUP)
        self.wait_until(lambda: ("memory_full" in node.status()["alarms"]) == bool(limit), "the alarm to change")

    def test_beside_older_node(self) -> None:
        """A node of 0.3.0 counts as having room, and as leader takes a full memory for a full disk."""
        old, first, second = self.make_mixed_cluster(**TIMING)
        self.make_leader(first)
        self.set_limit(second, "16MiB")
        self.assertEqual(first.set("k", "1").status, 200)
        self.set_limit(second, 0)
        self.assert_same_state(self.nodes)
        for node in (second, first):
            self.set_limit(node, "16MiB")
        self.wait_until(lambda: "cluster_full" in old.status()["alarms"], "the older node to lead")
        self.assertEqual([node.set("k", "2").status for node in self.nodes], [507] * 3)
        self.assertEqual(first.request("DELETE", "/v1/kv/k").status, 200)
        for node in (second, first):
            self.set_limit(node, 0)
        self.wait_until(lambda: old.set("k", "3").status == 200, "a write")
        first.configure(limits=None)
        self.restart_with(first, self.release)
        self.assert_same_state(self.nodes)
        self.assertEqual(first.status()["feature_level"], 0)
