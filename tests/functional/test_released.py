"""Data of a released revision can be opened, and a cluster of that revision can be upgraded node by node.

``tests/released/REVISION`` has the data directories of three nodes, an archive and a backup, and everything that must
be readable from them.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import subprocess
import tarfile
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.functional.processes import RAFTKV, ROOT, Node, environment
from tests.functional.test_cluster import ClusterTestCase

REVISION = "61d546c"
RELEASED = ROOT / "tests" / "released" / REVISION


def without_clocks(value: Any) -> Any:
    """Return a document without the times of leases and locks."""
    if isinstance(value, dict):
        return {key: without_clocks(one) for key, one in value.items() if key not in ("remaining", "held")}
    return [without_clocks(one) for one in value] if isinstance(value, list) else value


def unpack_released(case: ClusterTestCase) -> Path:
    """Return a folder with the source of the released revision, taken from the history of the repository."""
    folder = case.folder / REVISION
    folder.mkdir()
    archive = subprocess.run(
        ["git", "archive", REVISION, "raftkv", "twisted"], cwd=ROOT, capture_output=True, check=False
    )
    case.assertEqual(archive.returncode, 0, f"the history is needed: {archive.stderr.decode()}")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    case.addCleanup(shutil.rmtree, folder)
    return folder


class ReleasedTests(ClusterTestCase):
    """One cluster at a time, on the ports in the stored data."""

    def setUp(self) -> None:
        super().setUp()
        self.expected: dict[str, Any] = json.loads((RELEASED / "expected.json").read_text())
        self.addCleanup(self.wait_until(self._claim_ports, "the ports", 100).close)
        with tarfile.open(RELEASED / "data.tar.gz") as stored:
            stored.extractall(self.folder / "data", filter="data")

    def _claim_ports(self) -> socket.socket | None:
        """Keep other processes that run these tests away from the ports."""
        with contextlib.suppress(OSError):
            return socket.create_server(("127.0.0.1", 21079))
        return None

    def released_nodes(self) -> list[Node]:
        """Return the three nodes with the stored data, not started."""
        ports = self.expected["ports"]
        peers = {name: f"127.0.0.1:{raft}" for name, (_, _, raft) in ports.items()}
        nodes = []
        for name, (http, rpc, _) in ports.items():
            node = self.make_node(
                name,
                peers=peers,
                httpAddr=f"127.0.0.1:{http}",
                rpcAddr=f"127.0.0.1:{rpc}",
                archiveDir="data/archive",
                archiveInterval=1,
                logSegmentBytes=65536,
                diskReserve=0,
            )
            node.http_port = http
            nodes.append(node)
        return nodes

    def read(self, node: Node, path: str) -> Any:
        """Return the document at a path, without clocks."""
        answer = node.request("GET", path)
        self.assertEqual(answer.status, 200, f"{path} on {node.name}: {answer.body!r}")
        return without_clocks(answer.json)

    def assert_holds_all(self, node: Node) -> None:
        """Check keys, past revisions, leases, locks and the leader of an election."""
        expected = without_clocks(self.expected)
        self.assertEqual(self.read(node, "/v1/kv"), expected["kvs"])
        for revision, kvs in expected["past"].items():
            self.assertEqual(self.read(node, f"/v1/kv?revision={revision}"), kvs, revision)
        leases = self.read(node, "/v1/leases")["leases"]
        self.assertEqual([{"lease": one["lease"], "ttl": one["ttl"]} for one in leases], expected["leases"])
        self.assertEqual(self.read(node, "/v1/locks"), expected["locks"])
        self.assertEqual(self.read(node, "/v1/elections/scheduler"), expected["leader"])
        status = self.read(node, "/v1/status")
        for name in ("cluster_id", "compact_revision"):
            self.assertEqual(status[name], expected[name])

    def test_data_directories(self) -> None:
        """Nodes open what the revision stored; repeated writes get their first answer, and locks still fence."""
        nodes = self.released_nodes()
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        for node in nodes:
            self.assert_holds_all(node)
        for repeated in self.expected["repeat"]:
            answer = nodes[0].request("PUT", repeated["path"], repeated["body"].encode(), headers=repeated["headers"])
            self.assertEqual(answer.json, repeated["answer"])
        for token, status in ((self.expected["lock"]["token"], 200), (self.expected["lock"]["token"] - 1, 412)):
            answer = nodes[1].request("PUT", "/v1/kv/locked", b"again", headers={"X-Lock": f"nightly={token}"})
            self.assertEqual(answer.status, status, answer.body)
        self.assertEqual(nodes[2].set("new", "value").json["revision"], self.expected["kvs"]["revision"] + 2)
        self.assertEqual([node.stop() for node in nodes], [0, 0, 0], self.logs())

    def test_backup(self) -> None:
        """A backup of the revision is restored into a new cluster."""
        node = self.make_node("m1")
        done = subprocess.run(
            [*RAFTKV, "snapshot", "restore", "data/backup.snapshot", "--config", node.path.name],
            cwd=self.folder,
            env=environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        node.start()
        self.wait_ready(node)
        wanted = {one["key"]: (one.get("value"), one.get("value_base64")) for one in self.expected["kvs"]["kvs"]}
        del wanted["last"]  # written after the backup
        found = {one["key"]: (one.get("value"), one.get("value_base64")) for one in self.read(node, "/v1/kv")["kvs"]}
        self.assertEqual(found, wanted)

    def test_upgrade(self) -> None:
        """Nodes of the revision are replaced one by one, and each mixture takes writes through every node."""
        old = unpack_released(self)
        nodes = self.released_nodes()
        for node in nodes:
            node.start(first_path=str(old))
        self.wait_ready(*nodes)
        written = []
        for upgraded in nodes:
            self.assertEqual(upgraded.stop(), 0, self.logs())
            upgraded.start()
            self.wait_ready(upgraded)
            for node in nodes:
                written.append(f"upgrade/{upgraded.name}/{node.name}")
                answer = self.wait_until(lambda node=node: self._written(node, written[-1]), f"a write by {node.name}")
                self.assertEqual(answer.status, 200)
        for node in nodes:
            kvs = self.read(node, "/v1/kv")["kvs"]
            new = [one["key"] for one in kvs if one["key"].startswith("upgrade/")]
            self.assertEqual(new, sorted(written))
            self.assertEqual([one for one in kvs if one["key"] not in new], self.expected["kvs"]["kvs"])
        self.assert_same_state(nodes)

    def _written(self, node: Node, key: str) -> Any:
        """Write a key; ``None`` during the election after a node was stopped."""
        answer = node.request("PUT", f"/v1/kv/{quote(key, safe='')}", b"here")
        return None if answer.status == 503 else answer
