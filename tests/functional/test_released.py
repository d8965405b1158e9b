"""Data of a released revision can be opened, and a cluster of the last one can be upgraded node by node.

``tests/support/released/VERSION`` has the data directories of three nodes, an archive and a backup, and everything
that must be readable from them. ``features.*`` has the same for single nodes with optional features, and
``restored.*`` for a restored one. ``make released FLAGS=--data`` writes them.
"""

import json
import tarfile
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests import marks
from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.commands import run_here
from tests.functional.processes import Node
from tests.support.released.catalogue import RELEASED, STORED, identifier
from tests.support.released.programs import released_program
from tests.support.released.stored_nodes import StoredNodesTestCase, login


def unpack(archive: Path, folder: Path) -> None:
    """Extract the files of a release."""
    with tarfile.open(archive) as stored:
        stored.extractall(folder)


def without_clocks(value: Any) -> Any:
    """Return a document without the times of leases and locks."""
    if isinstance(value, dict):
        clocks = ("remaining", "held", "held_is_minimum")
        return {key: without_clocks(one) for key, one in value.items() if key not in clocks}
    return [without_clocks(one) for one in value] if isinstance(value, list) else value


def start_restored(case: ClusterTestCase, node: Node, backup: str) -> None:
    """Restore a backup for a node, and start it."""
    done = run_here(case.folder, "snapshot", "restore", backup, "--config", node.path.name)
    case.assertEqual(done.returncode, 0, done.stderr)
    node.start()
    case.wait_ready(node)


class ReleasedTests(StoredNodesTestCase):
    """One cluster at a time, on the ports in the stored data."""

    revision = "0.1.0-early"

    def setUp(self) -> None:
        super().setUp()
        self.expected: dict[str, Any] = json.loads((RELEASED / self.revision / "expected.json").read_text())
        unpack(RELEASED / self.revision / "data.tar.gz", self.folder / "data")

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

    @marks.more_releases.only_in("ReleasedTests")
    def test_backup(self) -> None:
        """A backup of the revision is restored into a new cluster."""
        node = self.make_node("m1")
        start_restored(self, node, "data/backup.snapshot")
        wanted = {one["key"]: (one.get("value"), one.get("value_base64")) for one in self.expected["kvs"]["kvs"]}
        del wanted["last"]  # written after the backup
        found = {one["key"]: (one.get("value"), one.get("value_base64")) for one in self.read(node, "/v1/kv")["kvs"]}
        self.assertEqual(found, wanted)


class NewestReleaseTests(ReleasedTests):
    revision = STORED[-1]

    def test_upgrade(self) -> None:
        """Nodes of the last release are replaced one by one, and each mixture takes writes through every node.

        The newest data is also that of the newest release, which therefore runs on it.
        """
        old = released_program()
        nodes = self.released_nodes()
        for node in nodes:
            node.start(first_path=old)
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


class ReleasedFeatureTests(StoredNodesTestCase):
    """Closed nodes with accounts and a namespace, whose last write is only in the log."""

    revision = "0.1.0"

    def check(self, feature: str) -> None:
        """Check the state and the rights of the stored node, and the keys of its backup."""
        expected = json.loads((RELEASED / self.revision / "features.json").read_text())[feature]
        unpack(RELEASED / self.revision / "features.tar.gz", self.folder / "data")
        node = self.node_with(feature, f"data/{feature}")
        node.start()
        self.wait_ready(node)
        for path, document in expected["state"].items():
            self.assert_includes(node.request("GET", path).json, without_clocks(document), path)
        for path, status in (("/ns/shop/v1/kv/cart/1", 200), ("/v1/kv/last", 403)):
            self.assertEqual(node.request("GET", path, headers=login("app")).status, status)
        node.headers = {}
        self.assertEqual(node.request("GET", "/v1/kv/last").status, 401)
        self.assertEqual(node.stop(), 0, node.log())

        node = self.node_with(feature, "data/restored")
        start_restored(self, node, f"data/{feature}.snapshot")
        for path in ("/v1/kv", "/ns/shop/v1/kv"):
            found, wanted = (
                {one["key"]: (one.get("value"), one.get("value_base64")) for one in document["kvs"]}
                for document in (node.request("GET", path).json, expected["state"][path])
            )
            wanted.pop("last", None)  # written after the backup
            self.assertEqual(found, wanted)

    def assert_includes(self, found: Any, released: Any, path: str) -> None:
        """Check that a document is the released one, except for fields that were added since."""
        if isinstance(released, dict):
            for name, value in released.items():
                self.assert_includes(found[name], value, f"{path}.{name}")
        elif isinstance(released, list):
            for one, value in zip(found, released, strict=True):
                self.assert_includes(one, value, path)
        else:
            self.assertEqual(found, released, path)

    def test_rocksdb(self) -> None:
        """The commits of RocksDB are opened."""
        self.check("rocksdb")

    @marks.more_releases.only_in("ReleasedFeatureTests")
    def test_lmdb(self) -> None:
        """The commits of LMDB are opened."""
        self.check("lmdb")

    def test_encrypted(self) -> None:
        """Encrypted files are opened."""
        self.check("encrypted")


class NewestFeatureTests(ReleasedFeatureTests):
    """The same with encrypted engines and a tenant of etcd's API, which the data has from 0.4.0 on."""

    revision = STORED[-1]

    def test_encrypted_rocksdb(self) -> None:
        """The encrypted commits of RocksDB are opened."""
        self.check("rocksdb-encrypted")

    @marks.more_releases
    def test_encrypted_lmdb(self) -> None:
        """The encrypted commits of LMDB are opened."""
        self.check("lmdb-encrypted")


class RestoredNodeTests(StoredNodesTestCase):
    def test_first_entry(self) -> None:
        """A node that 0.11.0 has restored replays its first entry with the same revisions, leases and tokens."""
        expected = without_clocks(json.loads((RELEASED / "0.11.0" / "restored.json").read_text()))
        unpack(RELEASED / "0.11.0" / "restored.tar.gz", self.folder / "data")
        node = self.node_with("", "data/restored")
        node.headers = {}
        node.start()
        self.wait_ready(node)
        self.assertEqual({path: without_clocks(node.request("GET", path).json) for path in expected}, expected)


def _add_class(kind: str, base: type, version: str) -> None:
    name = f"{kind}_{identifier(version)}_Tests"
    globals()[name] = marks.more_releases(type(name, (base,), {"__module__": __name__, "revision": version}))


for _version in STORED[1:-1]:
    _add_class("Release", ReleasedTests, _version)
for _version in STORED[2:-1]:
    _add_class("Feature", ReleasedFeatureTests if _version in ("0.2.0", "0.3.0") else NewestFeatureTests, _version)
