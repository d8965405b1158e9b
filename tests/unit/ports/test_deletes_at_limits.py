"""Writes that only delete pass on every path while a disk, the memory or a quota is full."""

import json

from raftkv import errors
from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests import marks
from tests.simulator.features.memory_limits import SimulatedMemory
from tests.unit.ports.paths_test_case import PathsTestCase
from tests.unit.ports.request_paths import KV, OK, Request, delete, put

TIER = marks.long

KEY, PREFIX, END = "app/a", b"app/b", b"app/c"
DELETES = (
    delete(KEY),
    Request(
        ("DELETE", "/v1/kv?prefix=app/b", None),
        (WRITE, (commands.delete_range(PREFIX, END),), 0),
        (KV + "DeleteRange", {"key": PREFIX, "range_end": END, "prev_kv": True}),
    ),
    Request(
        ("POST", "/v1/txn", json.dumps({"success": [{"op": "delete", "key": KEY}]}).encode()),
        (WRITE, (commands.transaction([], [commands.delete(KEY.encode())]),), 0),
        (
            KV + "Txn",  # as Kubernetes deletes
            {
                "compare": [{"key": KEY.encode(), "target": 2, "result": 0, "mod_revision": 1}],
                "success": [{"request_delete_range": {"key": KEY.encode()}}],
                "failure": [{"request_range": {"key": KEY.encode()}}],
            },
        ),
    ),
)


class DeleteTests(PathsTestCase):
    def _compose(self, config, environment):
        return SimulatedMemory(size_bytes=0).compose(super()._compose, config, environment)

    def check(self, error):
        refused = put("app/new")
        for path in self.paths():
            self.assertEqual(path.outcomes(refused, *DELETES), [path.expected(refused, error), OK, OK, OK], path.module)
        self.assertEqual(self.leader.replica.state().count(b"app/a", END), 0)

    def test_disk(self):
        """Deletes of keys, of ranges and in transactions pass beside a put that a full disk refuses."""
        self.fill_disks()
        self.check(errors.DiskFull())

    def test_memory(self):
        """The same holds for a full memory."""
        for node in (*(node for node in self.nodes.values() if node is not self.leader), self.leader):
            self.limit(node, max_memory_bytes=1000)
            self.advance(1.5)
        self.check(errors.DiskFull())

    def test_quota(self):
        """The same holds for a namespace that exceeds its quotas."""
        self.control("PUT /v1/namespaces/default", {"max_keys": 1, "max_bytes": 1})
        self.check(errors.QuotaExceeded())
