"""``raftkv bench`` against real clusters."""

import json
import signal
import subprocess
from collections.abc import Callable
from typing import Any

from tests import marks
from tests.functional.commands import run_here
from tests.functional.processes import RAFTKV, STEADY, FunctionalTestCase, Node, environment, free_port


class BenchTests(FunctionalTestCase):
    """``raftkv bench``."""

    def bench(self, node: Node, *more: str) -> subprocess.CompletedProcess[str]:
        """Run the command."""
        return run_here(self.folder, "bench", "-a", node.url, *more)

    def keys(self, node: Node) -> int:
        """Return the number of keys."""
        return int(node.request("GET", "/v1/kv?prefix=&count_only=true").json["count"])

    def said(self) -> str:
        """Return the output so far."""
        return (self.folder / "bench.out").read_text()

    def begin(self, node: Node, *more: str) -> subprocess.Popen[str]:
        """Start the command with a terminal, whose output goes to a file."""
        return subprocess.Popen(
            [*RAFTKV, "bench", "-a", node.url, *more],
            cwd=self.folder,
            env=environment({"FORCE_COLOR": "1", "NO_COLOR": "1"}),
            stdin=subprocess.DEVNULL,
            stdout=(self.folder / "bench.out").open("w"),
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def test_every_way(self) -> None:
        """Each interface and kind of request gives results without errors, and leaves no keys."""
        nodes = self.make_cluster(**STEADY)
        leader = self.leader(nodes)
        other = next(node for node in nodes if node is not leader)
        other.set("mine", "precious")
        for via, work in (("native", "put"), ("http", "mixed"), ("client", "get"), ("native", "get-stale")):
            done = self.bench(
                *(other, "--via", via, "--work", work, "--requests", "300", "--keys", "1200"),
                *("--prefix", "b ä/", "--json"),
            )
            self.assertEqual((done.returncode, "Traceback" in done.stderr), (0, False), done)
            told: dict[str, Any] = json.loads(done.stdout)
            self.assertEqual((told["leader"], told["via"], told["work"]), (leader.name, via, work))
            self.assertGreater(told["requests"], 0)
            self.assertEqual((told["errors"], told["leader_changes"], told["interrupted"]), ({}, [], False))
            self.assertTrue(0 < told["p50_ms"] <= told["p90_ms"] <= told["p99_ms"] <= told["p999_ms"] <= told["max_ms"])
            self.assertEqual(sum(bar["count"] for bar in told["histogram"]), told["requests"])
            self.assertGreater(told["deleted_keys"], 0)
            self.assertIn(f"{leader.name} in term", done.stderr)
            self.assertEqual((self.keys(other), other.get("mine")), (1, "precious"))

    def test_rate_and_counted_requests(self) -> None:
        """A fixed rate and a number of requests are respected, on sockets and with the client."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        for via in ("native", "client"):
            done = self.bench(node, "--via", via, "--requests", "60", "--rate", "100", "--json")
            told = json.loads(done.stdout)
            self.assertEqual((told["requests"], told["error_count"], told["unsent"]), (60, 0, 0), done)
            self.assertTrue(told["seconds"] > 0.55, told)  # the last one is due after 0.59 s
        self.assertEqual(self.keys(node), 0)

    @marks.more_commands
    def test_keys_that_exist(self) -> None:
        """Existing keys are refused; ``--overwrite`` deletes only its own names, and ``--clean`` sends no load."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        quick = ("--requests", "50", "--keys", "10")
        self.assertEqual(self.bench(node, *quick, "--keep").returncode, 0)
        self.assertEqual(self.keys(node), 10)
        node.set("raftkv-bench/notes", "mine")
        refused = self.bench(node, *quick)
        self.assertEqual((refused.returncode, refused.stdout), (1, ""))
        self.assertIn("11 keys exist with the prefix 'raftkv-bench/'", refused.stderr)
        self.assertEqual(self.keys(node), 11)
        self.assertEqual(self.bench(node, *quick, "--overwrite", "--keep").returncode, 0)
        cleaned = self.bench(node, "--clean")
        self.assertEqual((cleaned.returncode, cleaned.stdout), (0, "10 keys deleted\n"))
        cleaned = self.bench(node, "--clean", "--json")
        self.assertEqual((cleaned.returncode, json.loads(cleaned.stdout)), (0, {"deleted_keys": 0}))
        self.assertEqual((self.keys(node), node.get("raftkv-bench/notes")), (1, "mine"))

    @marks.more_commands
    def test_refused_by_the_cluster(self) -> None:
        """A value that is too large is reported with its limit, a missing cluster in one line."""
        node = self.make_node(limits={"maxValueBytes": 1000})
        node.start()
        self.wait_ready(node)
        done = self.bench(node, "--value-bytes", "1001")
        self.assertEqual(done.returncode, 1)
        self.assertIn("limits.maxValueBytes", done.stderr)
        done = self.bench(node, "--prefix", "p" * 4090)
        self.assertEqual(done.returncode, 1)
        self.assertIn("--prefix of 4090 bytes: key", done.stderr)
        self.assertIn("limits.maxKeyBytes", done.stderr)
        self.assertEqual(self.keys(node), 0)
        stopped = self.make_node("n2")
        stopped.http_port = free_port()
        done = self.bench(stopped, "--timeout", "0.5")
        self.assertEqual((done.returncode, len(done.stderr.splitlines())), (1, 1), done)
        self.assertIn(f"no node answers at 127.0.0.1:{stopped.http_port} ", done.stderr)

    @marks.more_commands
    def test_interrupted(self) -> None:
        """Ctrl-C ends the load, shows the results, and deletes the keys."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        command = self.begin(node, "--seconds", "600", "--warmup", "0")
        self.wait_until(lambda: self.keys(node) > 100, "the load to write")
        command.send_signal(signal.SIGINT)
        self.assertEqual(command.wait(60), 128 + signal.SIGINT)
        self.assertIn("interrupted", self.said())
        self.assertRegex(self.said(), r"[\d,]+ keys deleted")
        self.assertEqual(self.keys(node), 0)

    def load_over_a_change(self, end: Callable[[Node], object], *options: str) -> dict[str, Any]:
        """Load a cluster, end its leader, wait for the next one, and interrupt; return the results.

        :param end: ends the leader.
        """
        nodes = self.make_cluster()
        leader = self.leader(nodes)
        rest = [node for node in nodes if node is not leader]
        command = self.begin(leader, "--seconds", "600", "--warmup", "0", "--json", *options)
        self.wait_until(lambda: self.keys(rest[0]) > 100, "the load to write")
        end(leader)
        next_leader = self.leader(rest)
        self.wait_until(lambda: f"{next_leader.name} leads in term" in self.said(), "the change to be told")
        before = next_leader.status()["revision"]
        self.wait_until(lambda: next_leader.status()["revision"] > before + 100, "the load to go on")
        command.send_signal(signal.SIGINT)
        self.assertEqual(command.wait(60), 128 + signal.SIGINT)
        self.assertNotIn("Traceback", self.said())
        told: dict[str, Any] = json.loads(self.said()[self.said().index("\n{") :])
        self.assertEqual(told["leader_changes"][-1]["leader"], next_leader.name)
        self.assertGreater(told["requests"], 100)
        self.assertEqual(self.keys(next_leader), 0)
        return told

    @marks.more_commands
    def test_leader_dies(self) -> None:
        """The load continues with the next leader; lost requests have their own error code, and the change is
        reported."""
        self.assertIn("connection_lost", self.load_over_a_change(Node.kill)["errors"])

    @marks.more_commands
    def test_leader_dies_over_http(self) -> None:
        """Over HTTP, only the outstanding requests are lost, and those after one reconnect."""
        told = self.load_over_a_change(Node.kill, "--via", "http", "--outstanding", "16")
        self.assertIn(told["errors"]["connection_lost"], range(1, 33))

    @marks.more_commands
    def test_leader_dies_over_http_at_a_rate(self) -> None:
        """At a fixed rate, the load continues, and each lost connection fails at most the outstanding requests."""
        told = self.load_over_a_change(Node.kill, "--via", "http", "--outstanding", "16", "--rate", "400")
        # The kernel may close the connections of a killed process before its port, so each can be lost twice.
        # After each loss, overdue requests go to the other connections, whose end may not have been noticed yet.
        self.assertLessEqual(told["errors"].get("connection_lost", 0), 2 * 16 * 16)
        self.assertNotIn(0, told["errors"].values())

    @marks.more_commands
    def test_leader_stops_over_http(self) -> None:
        """A leader that is stopped loses no requests: it responds, and announces the end of each connection."""
        told = self.load_over_a_change(Node.stop, "--via", "http", "--outstanding", "16")
        self.assertNotIn("connection_lost", told["errors"])
