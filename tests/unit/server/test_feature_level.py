"""A leader runs all writes at the highest feature level, whatever the stored data has."""

from dataclasses import replace

from raftkv.kvstore.commands import OK, delete_range, lock, put, set_feature_level, transaction, with_label
from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.persistence.sample_keys import keys
from tests.unit.server.trio import NAMES, TrioTestCase


class NewClusterTests(ServedClusterTestCase):
    is_closed = False

    def test_audit_trail(self):
        """The audit trail has the first write of a cluster."""
        revision = self.expect(200, "PUT /v1/kv/first", body=b"v")["revision"]
        self.assertEqual([each["revision"] for each in self.control("GET /v1/audit")["entries"]], [revision])

    def test_majority(self):
        """A majority serves all kinds of writes, although its leader has never met the third member."""
        for name in [*self.nodes]:
            self.cluster.crash(name, power_loss=True)
        for name in ("n1", "n2"):
            self.cluster.start(name)
        self.wait(lambda: self.nodes["n1"].replica.is_ready()[0])
        self.node = self.leader = self.nodes["n1"]
        self.expect(200, "POST /v3/lease/grant", body={"TTL": 60})
        self.expect(200, "PUT /v1/kv/%FD", body=b"v")
        self.control("PUT /v1/namespaces/first", {})


class LaggingFollowerTests(TrioTestCase):
    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3)

    def test_encryption(self):
        """A follower that begins to encrypt while it catches up leaves the labels of locks alone."""
        leader = self.stabilize()
        follower = next(name for name in NAMES if name != leader)
        self.write(leader, transaction([], [put(b"%d" % number, b"") for number in range(20)]))
        self.run_for(10)
        self.cluster.crash(follower, power_loss=False)
        for command in (delete_range(b"", b""), with_label(lock(b"job", ttl_ms=600_000), b"me")):
            self.write(leader, command)
            self.run_for(10)
        self.cluster.nodes[follower].keys = keys("k1")
        self.cluster.start(follower)
        self.run_for(20)
        self.assertEqual(self.replica(follower).state().lock(b"job").label, b"me")


class LoweredLevelTests(TrioTestCase):
    """The log of a cluster of 0.10.0 can lower the level. The RPC port refuses the command that stands for that."""

    settings = replace(TrioTestCase.settings, step_keys=2, step_seconds=0.3)

    def levels(self):
        self.run_for(1)
        return {self.replica(name).state().feature_level for name in NAMES}

    def test_raised_again(self):
        """The next write raises it again, even if it arrives in the same turn."""
        leader = self.stabilize()
        self.write(leader, put(b"k", b""))
        self.assertEqual(self.levels(), {7})
        self.write(leader, set_feature_level(0))
        answers = self.write(leader, put(b"later", b""))
        self.assertEqual(self.levels(), {7})
        self.assertEqual(answers[0][0][0], OK)

    def test_not_applied_yet(self):
        """A new leader does not rely on its level while its log has an entry that lowers it."""
        leader = self.stabilize()
        successor = next(name for name in NAMES if name != leader)
        self.write(leader, transaction([], [put(b"%d" % number, b"") for number in range(20)]))
        self.run_for(10)
        for command in (delete_range(b"", b""), set_feature_level(0)):
            self.write(leader, command)
            self.run_for(0.2)
        self.cluster.transfer_leadership(successor)
        self.run_for(0.3)
        self.assertEqual(self.cluster.leader(), successor)
        self.assertEqual(self.replica(successor).state().feature_level, 7)
        for number in range(20):  # the cluster's checks fail if one of these is applied at level 0
            answers = self.write(successor, put(b"k", b"%d" % number))
            self.run_for(1)
        self.assertEqual(answers[0][0][0], OK)
        self.assertEqual(self.levels(), {7})
