"""Leases as the ports show and change them for a token with fewer roles."""

from raftkv.kvstore.commands import error_of_result, keepalive, revoke
from raftkv.protocols.rpc_port.rpc_messages import WRITE
from tests import marks
from tests.support.served_cluster import RpcPeer, ServedClusterTestCase, basic, bearer


class FewerRolesTests(ServedClusterTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.user("prod", prefix="prod/")
        self.bob = self.user("bob", prefix="ci/")
        self.control("PUT /v1/auth/users/bob", {"roles": ["bob", "prod"]})
        self.token = self.expect(200, "POST /v1/auth/tokens", basic("bob"), body={"roles": ["bob"]})["token"]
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


@marks.long
class ReaderTests(ServedClusterTestCase):
    """A lease of ``app`` with two keys, of which ``dns`` may read one."""

    def setUp(self) -> None:
        super().setUp()
        self.app, self.dns = self.user("app", prefix="s/"), self.user("dns", "read", prefix="s/public/")
        self.lease = self.expect(200, "POST /v1/leases", self.app, body={"ttl": 600})["lease"]
        self.path = f"/v1/leases/{self.lease}"
        for key in ("s/hidden", "s/public/a"):
            self.expect(200, f"PUT /v1/kv/{key}?lease={self.lease}", self.app, body=b"v")

    def time_to_live(self, status: int, **more: bool) -> dict:
        return self.expect(status, "POST /v3/lease/timetolive", self.dns, body={"ID": self.lease, **more})

    def test_time(self) -> None:
        """A reader of a key sees the time of its lease on every port, but no other key, and cannot change the lease."""
        for user in (self.dns, self.user("writer", prefix="s/public/")):
            shown = self.expect(200, f"GET {self.path}", user)
            self.assertEqual((shown["ttl"], shown["keys"]), (600, ["s/public/a"]))
            self.expect(403, f"POST {self.path}/keepalive", user)
            self.expect(403, f"DELETE {self.path}", user)
        self.assertEqual(self.time_to_live(200)["grantedTTL"], "600")
        peer = RpcPeer(self)
        peer.call("login", token=self.dns.split()[-1])
        self.assertEqual(list(peer.call("lease", lease=self.lease)["keys"]), [b"s/public/a"])

    def test_keys_in_etcd(self) -> None:
        """etcd's API lists the keys only to a reader of all of them."""
        self.time_to_live(403, keys=True)
        self.expect(200, "DELETE /v1/kv/s/hidden", self.app)
        self.assertEqual(len(self.time_to_live(200, keys=True)["keys"]), 1)

    def test_without_key(self) -> None:
        """A lease without a readable key is refused, and one that has ended is reported as missing."""
        self.expect(200, "DELETE /v1/kv/s/public/a", self.app)
        self.expect(403, f"GET {self.path}", self.dns)
        self.expect(200, f"DELETE {self.path}", self.app)
        self.assertEqual(self.time_to_live(200)["TTL"], "-1")

    def test_other_namespace(self) -> None:
        """A reader of all keys of one namespace sees the leases of that one only."""
        self.control("PUT /v1/namespaces/team", {})
        lease = self.control("PUT /ns/team/v1/kv/s/public/a?ttl=600", b"v")["lease"]
        self.expect(404, f"GET /v1/leases/{lease}", self.user("any", "read", prefix=""))
        member = self.user("member", "read", namespace="team", prefix="")
        self.assertEqual(self.expect(200, f"GET /ns/team/v1/leases/{lease}", member)["keys"], ["s/public/a"])
        self.expect(404, f"GET /ns/team{self.path}", member)
