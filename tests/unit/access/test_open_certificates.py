"""Clients with certificates while a cluster is being closed."""

from dataclasses import replace

from raftkv.kvstore.account_commands import set_user
from raftkv.kvstore.commands import FEATURES_IN_USE, OK, pack_batch, put, set_feature_level
from raftkv.kvstore.store import Store
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests import marks
from tests.support.served_cluster import REMOTE, RpcPeer, ServedClusterTestCase

TIER = marks.long

UNASSIGNED = replace(REMOTE, user_names=("dns:job.example",))
COMMON = replace(REMOTE, user_names=("cn:ann",))
AMBIGUOUS = replace(REMOTE, user_names=("uri:raftkv:user:ann", "uri:raftkv:user:bob"))


class OpenClusterTests(ServedClusterTestCase):
    """An open cluster that has got users."""

    is_closed = False

    def setUp(self):
        super().setUp()
        self.user("ann")
        self.user("bob")

    def test_anonymous_until_closed(self):
        """A certificate that names no single user is anonymous on all ports; the later refusal has its names."""
        for peer in (UNASSIGNED, AMBIGUOUS, COMMON, replace(REMOTE, user_names=("dns:", "cn:ann"))):
            self.expect(200, "PUT /v1/kv/a", body=b"1", peer=peer)
            self.expect(200, "POST /v3/kv/put", body={"key": "YQ=="}, peer=peer)
            self.assertEqual(RpcPeer(self, peer).ask(WRITE, (put(b"a", b"1"),), 0)[0][0], 0)
            self.assertEqual(self.expect(200, "GET /v1/auth/self", peer=peer)["user"], "anonymous")
        (caller,) = [each for each in self.node.authorizer._journal.callers("anonymous") if each["how"] != "anonymous"]
        self.assertEqual((caller["how"], caller["refused"]), ("certificate", 0))
        self.close()
        self.assertIn("dns:job.example", self.expect(401, "GET /v1/kv/a", peer=UNASSIGNED)["error"]["message"])
        self.expect(401, "PUT /v1/kv/a", body=b"1", peer=UNASSIGNED)

    def test_common_name(self):
        """A common name identifies only the user that lists it. Another one stays anonymous in a closed cluster."""
        self.close()
        self.assertIn("cn:ann", self.expect(401, "GET /v1/kv/app/a", peer=COMMON)["error"]["message"])
        self.control("PUT /v1/auth/roles/reader", {"grants": [{"prefix": "", "rights": ["read"]}]})
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["reader"]})
        self.assertEqual(self.expect(200, "GET /v1/auth/self", peer=COMMON)["user"], "anonymous")
        self.control("PUT /v1/auth/users/bob", {"certificates": ["cn:ann"]})
        self.assertEqual(self.expect(200, "GET /v1/auth/self", peer=COMMON)["user"], "bob")
        self.expect(200, "POST /v3/kv/put", body={"key": "YXBwL2E="}, peer=COMMON)
        self.expect(401, "GET /v1/auth/self", peer=replace(REMOTE, user_names=("uri:raftkv:user:ann", "cn:ann")))

    def test_level_of_common_names(self):
        """An old entry cannot lower the level below 4 while a user has a common name."""
        store, levels = Store(), []
        for index, names in enumerate((["cn:ann"], ["dns:cn"]), 1):
            change = set_user("ann", certificates=names)
            results = store.apply(index, pack_batch(0, 0, [set_feature_level(4), change, set_feature_level(3)]))
            levels.append(results[2][0])
        self.assertEqual(levels, [FEATURES_IN_USE, OK])

    def test_lagging_node(self):
        """A node that has missed the assignment of a certificate does not take its client for anonymous."""
        self.advance(0.5)
        self.isolate()
        self.control("PUT /v1/auth/users/ann", {"certificates": ["dns:job.example"]})
        self.close()
        self.advance(0.2)
        pending = self.begin("PUT /v1/kv/app/a", body=b"1", peer=UNASSIGNED)
        self.cluster.network.heal()
        self.assertEqual(self.finish(pending).status, 200)
