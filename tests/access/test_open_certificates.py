"""Clients with certificates while a cluster is being closed."""

from __future__ import annotations

from dataclasses import replace

from raftkv.kvstore.commands import put
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests.support.served_cluster import REMOTE, RpcPeer, ServedClusterTestCase

UNASSIGNED = replace(REMOTE, user_names=("dns:job.example",))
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
        for peer in (UNASSIGNED, AMBIGUOUS, replace(REMOTE, user_names=("dns:",))):
            self.expect(200, "PUT /v1/kv/a", body=b"1", peer=peer)
            self.expect(200, "POST /v3/kv/put", body={"key": "YQ=="}, peer=peer)
            self.assertEqual(RpcPeer(self, peer).ask(WRITE, (put(b"a", b"1"),), 0)[0][0], 0)
            self.assertEqual(self.expect(200, "GET /v1/auth/self", peer=peer)["user"], "anonymous")
        (caller,) = [each for each in self.node.authorizer._journal.callers("anonymous") if each["how"] != "anonymous"]
        self.assertEqual((caller["how"], caller["refused"]), ("certificate", 0))
        self.close()
        self.assertIn("dns:job.example", self.expect(401, "GET /v1/kv/a", peer=UNASSIGNED)["error"]["message"])
        self.expect(401, "PUT /v1/kv/a", body=b"1", peer=UNASSIGNED)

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
