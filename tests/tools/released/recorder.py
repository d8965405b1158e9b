"""Lets real nodes of a release store some of everything, and writes down what a later program must read from it.

``tests/functional/test_released.py`` reads the files. If a release can store something new, add a request for it here.
"""

import json
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path, PurePath
from typing import Any

from tests.functional.processes import PATIENCE_SECONDS, RAFTKV, Node, Response, environment
from tests.support.released.stored_nodes import PASSWORD, PORTS, StoredNodesTestCase

FEATURES = ("rocksdb", "lmdb", "encrypted", "rocksdb-encrypted", "lmdb-encrypted")
_FEATURE_READS = (
    *("/v1/kv", "/ns/shop/v1/kv", "/v1/kv?revision=30"),
    *("/v1/auth/users", "/v1/auth/roles", "/v1/namespaces", "/v1/locks"),
)
_UNUSUAL = {"Grüße/ключ/鍵": "žluťoučký kůň", "a//b/../c": "", "with space+plus%25": "x" * 3000, "\x01\x7f": "control"}
_BACKUP = "/v1/snapshots/latest?fresh=true"
_DAY = 86400


def _ask(node: Node, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Response:
    response = node.request(method, path, body, headers=headers, limit=PATIENCE_SECONDS)
    if response.status // 100 != 2:
        raise SystemExit(f"{node.name} answers {method} {path} with {response.status}: {response.body!r}")
    return response


def _fill_cluster(node: Node) -> dict[str, Any]:
    """Write keys, leases and locks; return the lock, and the writes whose repetition must get the first answer."""
    for number in range(120):
        _ask(node, "PUT", f"/v1/kv/plain/{number:03}", b"value %d" % number)
    for key, value in _UNUSUAL.items():
        _ask(node, "POST", "/set", {"key": key, "value": value})
    _ask(node, "PUT", "/v1/kv/binary", bytes(range(256)))
    _ask(node, "PUT", "/v1/kv/large", b"0123456789abcdef" * 4096)
    for _ in range(5):
        _ask(node, "POST", "/v1/increment", {"key": "counter", "by": 7})
    _ask(node, "DELETE", "/v1/kv/plain/003")
    _ask(node, "DELETE", "/v1/kv?prefix=plain/01")
    compare = [{"key": "counter", "target": "value", "op": "=", "value": "35"}]
    success = [{"op": "put", "key": "txn/a", "value": "1"}, {"op": "put", "key": "txn/b", "value": "2"}]
    _ask(node, "POST", "/v1/txn", {"compare": compare, "success": success})
    lease = _ask(node, "POST", "/v1/leases", {"ttl": _DAY}).json["lease"]
    _ask(node, "POST", "/set", {"key": "leased/a", "value": "goes with its lease", "lease": lease})
    _ask(node, "PUT", f"/v1/kv/leased/ttl?ttl={_DAY}", b"goes by itself")
    lock = _ask(node, "POST", "/v1/locks/nightly", {"ttl": _DAY, "wait": 1}).json
    _ask(node, "PUT", "/v1/kv/locked", b"with a token", {"X-Lock": f"nightly={lock['token']}"})
    _ask(node, "POST", "/v1/elections/scheduler", {"value": "worker-1", "ttl": _DAY, "wait": 1})
    repeat = []
    for number in (1, 2, 5):
        path, headers = f"/v1/kv/once/{number}", {"X-Client-Id": "old-client", "X-Request-Seq": str(number)}
        answer = _ask(node, "PUT", path, b"once", headers).json
        repeat.append({"path": path, "body": "once", "headers": headers, "answer": answer})
    return {"repeat": repeat, "lock": lock}


def _read_cluster(node: Node) -> dict[str, Any]:
    status, kvs = _ask(node, "GET", "/v1/status").json, _ask(node, "GET", "/v1/kv").json
    revisions = (10, 60, 121, 130, kvs["revision"] - 3)
    leases = _ask(node, "GET", "/v1/leases").json["leases"]
    return {
        "cluster_id": status["cluster_id"],
        "compact_revision": status["compact_revision"],
        "kvs": kvs,
        "past": {str(revision): _ask(node, "GET", f"/v1/kv?revision={revision}").json for revision in revisions},
        "locks": _ask(node, "GET", "/v1/locks").json,
        "leader": _ask(node, "GET", "/v1/elections/scheduler").json,
        "leases": [{"lease": one["lease"], "ttl": one["ttl"]} for one in leases],
    }


def _fill_features(node: Node) -> None:
    """Close a node, and write accounts, namespaces with quotas, a tenant, and keys that engines treat specially."""
    created = node.control("PUT", "/v1/auth/users/operator", {"roles": ["admin"], "password": PASSWORD})
    if created.status != 200:
        raise SystemExit(f"{node.name} refuses the administrator with {created.status}: {created.body!r}")
    _ask(node, "PUT", "/v1/namespaces/shop", {"max_keys": 500})
    _ask(node, "PUT", "/v1/auth/roles/app", {"grants": [{"namespace": "shop", "prefix": "cart/", "rights": ["read"]}]})
    _ask(node, "PUT", "/v1/auth/users/app", {"roles": ["app"], "password": PASSWORD})
    administrator, node.headers = node.headers, {}
    _ask(node, "POST", "/v3/lease/grant", {"ID": 7587848875, "TTL": _DAY})
    _ask(node, "POST", "/v3/kv/put", {"key": "ZXRjZA==", "value": "bGVhc2Vk", "lease": 7587848875})
    node.headers = administrator
    _ask(node, "POST", "/v1/auth/close", {"plaintext": True})
    _ask(node, "PUT", "/v1/kv/plain/1-large", b"a past value that an engine keeps on disk; " * 100)
    for number in range(40):
        _ask(node, "PUT", f"/v1/kv/plain/{number % 30}", b"value %d" % number)
        _ask(node, "PUT", f"/ns/shop/v1/kv/cart/{number}", bytes(range(number, 200)))
    for end in "ab":
        _ask(node, "PUT", f"/v1/kv/{'long' * 200}{end}", b"a key longer than those of LMDB")
    _ask(node, "DELETE", "/v1/kv?prefix=plain/1")
    _ask(node, "POST", "/v1/locks/nightly", {"ttl": _DAY, "wait": 1, "label": "web-1:42"})
    _ask(node, "PUT", "/v1/kv/binary%FE%00%80", b"a key that is not UTF-8")
    quotas = {"max_leases": 5, "max_watches": 7, "max_scan_keys": 2000, "write_bytes_per_second": 100000}
    _ask(node, "PUT", "/v1/namespaces/small", quotas)
    _ask(node, "PUT", "/v1/auth/users/tenant", {"roles": ["app"], "password": PASSWORD, "etcd_namespace": "shop"})


def _stored_file(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Omit the lock of a data directory, RocksDB's diagnostics, and the owner of each file."""
    name = PurePath(member.name).name
    if name == "lock" or name.startswith("LOG"):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


class Recorder(StoredNodesTestCase):
    """Runs the nodes with the means of the functional tests, but is no test.

    :ivar program: the folder with the source of the release.
    """

    program: str

    @classmethod
    @contextmanager
    def running(cls, program: str) -> Iterator[Recorder]:
        """Yield a recorder that works below the current directory, and end its nodes afterwards."""
        with ExitStack() as cleanups:
            recorder = cls()
            recorder.program = program
            recorder.addCleanup = cleanups.callback
            recorder.setUp()
            yield recorder

    def write_cluster(self, target: Path) -> None:
        """Write ``data.tar.gz`` and ``expected.json``: three nodes, their archive and a backup."""
        (self.folder / "data" / "archive").mkdir(parents=True)
        first, *_ = nodes = self.released_nodes()
        self._start(*nodes)
        expected = _fill_cluster(first)
        for node in nodes:
            _ask(node, "POST", "/v1/snapshots")
        for number in range(40):
            _ask(nodes[number % 3], "PUT", f"/v1/kv/after/{number:02}", b"after the snapshot %d" % number)
        _ask(first, "POST", "/v1/archive")
        (self.folder / "data" / "backup.snapshot").write_bytes(_ask(first, "GET", _BACKUP).body)
        _ask(first, "PUT", "/v1/kv/last", b"only in the log")
        expected |= _read_cluster(first)
        _ask(first, "POST", "/v1/archive")
        self.assertEqual([node.stop() for node in nodes], [0, 0, 0], self.logs())
        self._pack(target / "data.tar.gz", *PORTS, "archive", "backup.snapshot")
        (target / "expected.json").write_text(json.dumps(expected, sort_keys=True))

    def write_features(self, target: Path) -> None:
        """Write ``features.tar.gz`` and ``features.json``: a node and its backup for each optional feature."""
        expected = {}
        for feature in FEATURES:
            node = self.node_with(feature, f"data/{feature}")
            self._start(node)
            _fill_features(node)
            _ask(node, "POST", "/v1/snapshots")
            (self.folder / "data" / f"{feature}.snapshot").write_bytes(_ask(node, "GET", _BACKUP).body)
            _ask(node, "PUT", "/v1/kv/last", b"only in the log")
            expected[feature] = {"state": {path: _ask(node, "GET", path).json for path in _FEATURE_READS}}
            node.kill()  # so that the last write is only in the log
        self._pack(target / "features.tar.gz", *FEATURES, *(f"{feature}.snapshot" for feature in FEATURES))
        (target / "features.json").write_text(json.dumps(expected, sort_keys=True))

    def write_restored(self, target: Path) -> None:
        """Write ``restored.tar.gz`` and ``restored.json``: a node that was restored twice, with its first entry."""
        node = self.node_with("", "data/restored")
        node.headers = {}
        self._start(node)
        for life in range(3):
            _ask(node, "PUT", f"/v1/kv/life/{life}?ttl={_DAY}", b"goes by itself")
            _ask(node, "POST", f"/v1/locks/life{life}", {"ttl": _DAY, "wait": 20})
            if life < 2:
                (self.folder / "backup").write_bytes(_ask(node, "GET", _BACKUP).body)
                self.assertEqual(node.stop(), 0, node.log())
                shutil.rmtree(node.data_dir)
                restore = [*RAFTKV, "snapshot", "restore", "backup", "--config", node.path.name]
                variables = environment(first_path=self.program)
                subprocess.run(restore, cwd=self.folder, env=variables, capture_output=True, check=True)
                self._start(node)
        expected = {path: _ask(node, "GET", path).json for path in ("/v1/kv", "/v1/locks")}
        node.kill()  # so that no snapshot replaces the first entry
        self._pack(target / "restored.tar.gz", "restored")
        (target / "restored.json").write_text(json.dumps(expected, sort_keys=True))

    def _start(self, *nodes: Node) -> None:
        for node in nodes:
            node.data_dir = self.folder / node.settings["raft"]["dataDir"]
            node.start(first_path=self.program)
        self.wait_ready(*nodes)

    def _pack(self, archive: Path, *names: str) -> None:
        with tarfile.open(archive, "w:gz") as packed:
            for name in names:
                packed.add(self.folder / "data" / name, name, filter=_stored_file)
