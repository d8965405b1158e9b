"""One backup that is restored twice with the same files, and the locks of a restored cluster."""

from __future__ import annotations

import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.request import Request, urlopen

from raftkv.cli.mirror.etcd_endpoint import RemoteEndpoint
from raftkv.client import SemaphoreFull, sync
from tests.functional.backup_test_case import BackupTestCase
from tests.functional.processes import RAFTKV, Node, environment
from tests.support.released.programs import released_program


class RepeatedRestoreTests(BackupTestCase):
    def restore(self, nodes: list[Node], *options: str) -> None:
        """Stop the nodes, and start them from a backup."""
        for node in nodes:
            self.assertEqual(node.stop(), 0)
            shutil.rmtree(node.data_dir)
            self.facts(self.run_command("restore", *options, "--config", node.path.name, "--json"))
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)

    def back_up(self, node: Node, file: str) -> None:
        self.facts(self.run_command("save", file, "--address", node.url, "--json"))

    def test_two_attempts(self) -> None:
        """The second attempt continues above the first, and each one's archive has its own acknowledged writes."""
        (self.folder / "archive").mkdir()
        nodes = self.make_cluster(2, archiveDir="archive")
        nodes[0].set("old", "")
        self.back_up(nodes[0], "backup")
        answers = []
        for attempt in ("first", "second"):
            self.restore(nodes, "backup")
            self.back_up(nodes[0], attempt)
            answers.append(nodes[1].set(attempt, ""))
        first, second = answers
        self.assertGreater(second.json["revision"], first.json["revision"])
        self.assertNotEqual(second.headers["x-raft-history"], first.headers["x-raft-history"])
        self.assertEqual([node.status()["alarms"] for node in nodes], [[], []])
        for attempt, values in (("first", ["", "", None]), ("second", ["", None, ""])):
            self.restore(nodes, attempt, "--archive", "archive")
            self.assertEqual([nodes[0].get(key) for key in ("old", "first", "second")], values)

    def run_released(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        variables = environment(first_path=released_program("0.10.0"))
        return subprocess.run([*RAFTKV, *arguments], cwd=self.folder, env=variables, capture_output=True, text=True)

    def test_beside_a_release(self) -> None:
        """What 0.10.0 has restored keeps its revision and its holders. It refuses what this program has restored."""
        [node] = nodes = self.make_cluster(1)
        token = node.request("POST", "/v1/locks/held", {"ttl": 600}).json["token"]
        self.back_up(node, "backup")
        self.assertEqual(node.stop(), 0)
        shutil.rmtree(node.data_dir)
        self.facts(self.run_released("snapshot", "restore", "backup", "--config", node.path.name, "--json"))
        node.start()
        self.wait_ready(node)
        answer = node.request("PUT", "/v1/kv/k", headers={"X-Lock": f"held={token}"})
        self.assertEqual(answer.json["revision"], token + 10**9 + 1)
        self.assertEqual(node.request("POST", "/v1/locks/new", {}).status, 200)

        self.restore(nodes, "backup")
        self.back_up(node, "later")
        self.assertIn("unknown format version 4", self.run_released("snapshot", "status", "later").stderr)
        self.assertEqual(node.stop(), 0)
        node.start(first_path=released_program("0.10.0"))
        self.wait_until(lambda: not node.is_running, "the refusal")
        self.assertIn("unknown format version 4", node.log())
        node.start()
        self.wait_ready(node)

    def test_locks(self) -> None:
        """No kind of lock is granted within the default time to live. A known one waits for its own, and alone."""
        [node] = nodes = self.make_cluster(1)
        held = node.request("POST", "/v1/locks/long", {"ttl": 600}).json
        self.back_up(node, "backup")
        began = time.monotonic()
        self.restore(nodes, "backup")
        client = self.enterContext(sync.KVClient(node.url))

        def call_etcd(kind: str) -> None:
            with closing(RemoteEndpoint([node.url])) as etcd:
                lease = etcd.call("LeaseGrant", TTL=60).ID
                key = b"%b/%x" % (kind.encode(), lease)
                # As Go's client library sends them.
                put, get = {"request_put": {"key": key, "lease": lease}}, {"request_range": {"key": key}}
                is_new = {"compare": [{"key": key, "target": 1, "create_revision": 0}], "failure": [get]}
                if kind == "service":
                    body = b'{"name": "bG9jaw==", "lease": %d}' % lease
                    urlopen(Request(f"{node.url}/v3/lock/lock", body, {"Content-Type": "application/json"})).close()
                else:
                    etcd.call("Txn", **is_new, success=[put, get] if kind == "mutex" else [put])

        def seconds_until(kind: str) -> float:
            if kind == "lock":
                client.lock("new", wait=60).acquire()
            elif kind == "semaphore":
                client.semaphore("slots", 2, wait=60).acquire()
            else:
                call_etcd(kind)
            return time.monotonic() - began

        if time.monotonic() < began + 5:
            self.assertRaises(SemaphoreFull, client.semaphore("slots", 2, wait=0).acquire)
        kinds = ("lock", "semaphore", "service", "mutex", "campaign")
        with ThreadPoolExecutor(len(kinds)) as threads:
            early = [
                kind for kind, seconds in zip(kinds, threads.map(seconds_until, kinds), strict=True) if seconds < 10
            ]
        self.assertEqual(early, [])
        self.assertEqual(node.request("POST", "/v1/locks/long", {}).status, 409)
        self.assertEqual(node.request("PUT", "/v1/kv/k", headers={"X-Lock": f"long={held['token']}"}).status, 412)
