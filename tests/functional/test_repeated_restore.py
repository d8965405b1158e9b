"""One backup that is restored twice with the same files, and the locks of a restored cluster."""

import shutil
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from urllib.request import Request, urlopen

from raftkv.cli.mirror.etcd_endpoint import RemoteEndpoint
from raftkv.client import SemaphoreFull, sync
from raftkv.errors import LeaseNotFound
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

    def test_going_back(self) -> None:
        """Revisions rise if the first backup is restored again after that of the restored cluster."""
        [node] = nodes = self.make_cluster(1)
        revisions = [node.set("k", "").json["revision"]]
        self.back_up(node, "first")
        for backup in ("first", "latest", "first"):
            self.restore(nodes, backup)
            revisions.append(node.set("k", "").json["revision"])
            self.back_up(node, "latest")
        self.assertEqual(revisions, sorted(set(revisions)))

    def test_lease_from_before_the_backup(self) -> None:
        """A client learns that it has lost a lock which it acquired after the backup, with a lease from before it."""
        [node] = nodes = self.make_cluster(1, engine="lmdb")
        client = self.enterContext(sync.KVClient(node.url))
        of_key = client.set("own", "", ttl=600).lease
        with self.assertRaises(LeaseNotFound), client.lease(ttl=10) as lease:
            client.set("leased", "value", lease=lease)
            self.back_up(node, "backup")
            held = client.lock("late", lease=lease).acquire()
            self.restore(nodes, "backup")
            self.assertEqual(node.request("POST", f"/v1/leases/{of_key}/keepalive").status, 404)
            self.wait_until(lambda: held.lost and lease.lost, "the loss")
        self.wait_until(lambda: node.get("leased") is None, "the end of the lease's key")
        self.assertEqual(node.get("own"), "")

    def run_released(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        variables = environment(first_path=released_program("0.11.0"))
        return subprocess.run([*RAFTKV, *arguments], cwd=self.folder, env=variables, capture_output=True, text=True)

    def test_beside_a_release(self) -> None:
        """A restore begins above two of 0.11.0. That release stops at the first entry, and leaves the data intact."""
        [node] = nodes = self.make_cluster(1)
        node.set("k", "value")
        self.back_up(node, "first")
        for backup in ("first", "latest"):
            self.assertEqual(node.stop(), 0)
            shutil.rmtree(node.data_dir)
            self.facts(self.run_released("snapshot", "restore", backup, "--config", node.path.name, "--json"))
            node.start(first_path=released_program("0.11.0"))
            self.wait_ready(node)
            self.back_up(node, "latest")
        ahead = node.set("k", "lost").json["revision"]
        self.restore(nodes, "first")
        self.assertGreater(node.set("new", "value").json["revision"], ahead)

        node.kill()
        node.start(first_path=released_program("0.11.0"))
        self.wait_until(lambda: not node.is_running, "the refusal")
        self.assertIn("cannot be applied", node.log())
        node.start()
        self.wait_ready(node)
        self.assertEqual([node.get("k"), node.get("new")], ["value", "value"])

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
