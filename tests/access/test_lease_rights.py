"""Leases as the ports show and change them for a token with fewer roles."""

from __future__ import annotations

from raftkv.kvstore.commands import error_of_result, keepalive, revoke
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests.support.served_cluster import RpcPeer, ServedClusterTestCase, bearer


class FewerRolesTests(ServedClusterTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.user("prod", prefix="prod/")
        self.bob = self.user("bob", prefix="ci/")
        self.control("PUT /v1/auth/users/bob", {"roles": ["bob", "prod"]})
        self.token = self.expect(200, "POST /v1/auth/tokens", self.bob, body={"roles": ["bob"]})["token"]
        self.prod, self.ci = (
            self.expect(200, f"PUT /v1/kv/{key}?ttl=600", self.bob, body=b"v")["lease"] for key in ("prod/k", "ci/k")
        )

    def test_http(self) -> None:
        """The token neither sees nor changes a lease with a key beyond its roles, and no refusal names that key."""
        token, path = bearer(self.token), f"/v1/leases/{self.prod}"
        for line in (f"GET {path}", f"POST {path}/keepalive", f"DELETE {path}"):
            refusal = self.expect(403, line, token)
            self.assertEqual((refusal["needs"], "prod" in str(refusal)), ({"right": "write"}, False))
        first = self.expect(200, "GET /v1/leases?limit=1", token)
        second = self.expect(200, f"GET /v1/leases?continue={first['continue']}", token)
        self.assertEqual(
            ([each["lease"] for each in first["leases"] + second["leases"]], first["count"]), ([self.ci], 1)
        )
        self.assertEqual(self.expect(200, f"GET {path}", self.bob)["keys"], ["prod/k"])

    def test_rpc(self) -> None:
        """The same holds on the RPC port."""
        peer = RpcPeer(self)
        peer.call("login", token=self.token)
        self.assertEqual(peer.call("lease", lease=self.prod), "forbidden")
        self.assertEqual([row[0] for row in peer.call("leases")["leases"]], [self.ci])
        for command in (keepalive(self.prod), revoke(self.prod)):
            self.assertEqual(error_of_result(command, peer.ask(WRITE, (command,), 0)[0]).code, "forbidden")

    def test_key_of_administrator(self) -> None:
        """The owner renews and sees a lease to which an administrator has attached a key, but not that key's name."""
        self.control(f"PUT /v1/kv/admin/k?lease={self.ci}", b"v")
        self.expect(200, f"POST /v1/leases/{self.ci}/keepalive", self.bob)
        shown = self.expect(200, f"GET /v1/leases/{self.ci}?limit=1", self.bob)
        self.assertEqual((shown["keys"], shown["count"]), (["ci/k"], 2))
