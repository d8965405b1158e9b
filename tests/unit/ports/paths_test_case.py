"""The cluster for tests that send their requests through all paths."""

import traceback
from dataclasses import replace
from pathlib import Path

from raftkv.access.caller_access import Access
from raftkv.kvstore.callers import NODE, Caller
from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.ports.request_paths import PATHS, put

HARMLESS = put("app/a")
USER_RATE = "/v1/auth/users/ann", {"requests_per_second": 1}
NAMESPACE_RATE = "/v1/namespaces/default", {"requests_per_second": 1}


class PathsTestCase(ServedClusterTestCase):
    """A closed cluster, with a user for the keys below ``app/``."""

    def _compose(self, config, environment):
        return super()._compose(replace(config, disk_reserve_bytes=32_768), environment)

    def setUp(self):
        super().setUp()
        self.header = self.user("ann")
        for key in "abc":
            self.expect(200, f"PUT /v1/kv/app/{key}", self.header, body=b"v")

    def limit(self, node, **limits):
        for name, value in limits.items():
            for each in (node.config.limits, node.api.limits):
                object.__setattr__(each, name, value)  # as a reload does

    def write(self, sent, namespace="default", user=None):
        """Return the results or the error of commands that go to the leader without a port."""
        outcomes, replica = [], self.leader.replica
        caller = Caller(replica.state().accounts.user(user).number) if user else NODE
        self.leader.clock.callLater(
            0, replica.write, [*sent], outcomes.append, caller=caller._replace(namespace=namespace)
        )
        self.wait(lambda: outcomes)
        return outcomes[0]

    def fill_disks(self):
        for node in self.cluster.nodes.values():
            node.disk.capacity_bytes = node.disk.used_bytes()
        statuses = (self.ask("PUT /v1/kv/app/c", self.header, body=bytes(900)).status for _ in range(200))
        self.assertIn(507, statuses)
        self.leader = self.nodes[self.cluster.leader()]
        self.node = next(node for node in self.nodes.values() if node is not self.leader)

    def paths(self):
        """Yield each path of the leader and of a follower, which have admitted the user."""
        for node in (self.leader, self.node):
            self.ask("GET /v1/kv/app/a", self.header, node=node)
            for path in PATHS:
                yield path(self, node, self.header)

    def record_writes(self):
        """Return a list that gets the number of commands and the calling modules of each write of a client."""
        writes, write = [], Access.write

        def recorded(access, sent, done):
            writes.append((len(sent), {Path(frame.filename).stem for frame in traceback.extract_stack()}))
            write(access, sent, done)

        self.patch(Access, "write", recorded)
        return writes
