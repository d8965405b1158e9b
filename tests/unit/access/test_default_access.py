"""Whom a node refuses by default: other machines without TLS or a login, and foreign names in ``Host``."""

from dataclasses import replace
from pathlib import Path
from typing import Any

from raftkv.kvstore.commands import put
from raftkv.protocols.rpc_port.rpc_messages import GET, WRITE
from raftkv.transport.connection_facts import ConnectionFacts
from tests.support.served_cluster import (
    CONTROL,
    PASSWORD,
    REMOTE,
    RpcPeer,
    ServedClusterTestCase,
    basic,
    bearer,
    cheap_hash,
)

LOCAL = ConnectionFacts(host="127.0.0.1")
PLAIN = ConnectionFacts(host="192.0.2.1")
KEY = "/v1/kv/app/k"
LOGIN = "POST /v1/auth/login"
REQUESTS = (
    *(f"GET {KEY}", f"GET {KEY}?consistency=stale", f"PUT {KEY}", "GET /v1/kv?prefix=app/", "GET /v1/watch?key=k"),
    *("GET /v1/status", "GET /metrics", "GET /v1/snapshots/latest", "POST /v1/reload", "POST /v3/maintenance/status"),
)
PUBLIC = ("GET /", "GET /health/ready", "OPTIONS /health/live", "GET /readyz", "GET /dashboard/main.js")


class DefaultsTestCase(ServedClusterTestCase):
    """An open cluster with one key and without waivers."""

    is_closed = False

    def setUp(self) -> None:
        super().setUp()
        for node in self.nodes.values():
            node.configure(auth_anonymous=False)
        self.expect(200, f"PUT {KEY}", body=b"secret", peer=CONTROL)

    def assert_refused(self, status: int, remedy: str, *headers: str, peer: ConnectionFacts = REMOTE) -> None:
        """Check that each kind of request gets an error with a remedy."""
        for line in REQUESTS:
            response = self.ask(line, *headers, peer=peer)
            self.assertEqual(response.status, status, line)
            self.assertIn(remedy, response.body.decode(), line)

    def rpc_outcomes(self, client: RpcPeer) -> list[Any]:
        """Return the codes with which a write, a read and a stale read of the RPC port fail, or ``None`` for each."""
        asked = ((WRITE, (put(b"app/k", b"v"),), 0), (GET, (b"app/k",), 0), (GET, (b"app/k",), 2))
        return [outcome if isinstance(outcome := client.ask(*each), str) else None for each in asked]


class OtherMachineTests(DefaultsTestCase):
    def test_no_tls(self) -> None:
        """Plain text from another machine is refused, also with ``auth.anonymous`` and without a leader."""
        self.node.configure(auth_anonymous=True)
        self.isolate()
        self.assert_refused(400, "tls.mode: plaintext", peer=PLAIN)

    def test_no_login(self) -> None:
        """An open cluster refuses another machine, also if it invents credentials."""
        for headers in ((), (bearer("invented"),), (basic("nobody"),)):
            self.assert_refused(401, "auth.anonymous: true", *headers)
        self.assertEqual(self.rpc_outcomes(RpcPeer(self)), ["unauthenticated"] * 3)
        self.assertEqual(self.control(f"GET {KEY}")["value"], "secret")

    def test_every_route(self) -> None:
        """No route that needs a right serves another machine without a login."""
        for route in self.node.api.routes:
            for verb, method in route.methods.items():
                line = f"{verb.decode()} {route.template.replace('{', '').replace('}', '')}"
                if method.right != "public" and not line.endswith("/authenticate"):
                    self.assertIn(b"auth.anonymous", self.ask(line, body={} if verb == b"POST" else b"").body, line)

    def test_own_machine(self) -> None:
        """A loopback address and the socket's own one need neither."""
        for peer in (LOCAL, ConnectionFacts(host="::1"), replace(PLAIN, is_own_address=True)):
            self.expect(200, f"GET {KEY}", peer=peer)
            self.assertEqual(self.rpc_outcomes(RpcPeer(self, peer)), [None] * 3)

    def test_public(self) -> None:
        """Health checks and the login page need neither."""
        for peer in (PLAIN, REMOTE):
            for line in PUBLIC:
                self.assertIn(self.ask(line, peer=peer).status, (200, 503), line)
        self.node.configure(auth_anonymous=True)
        for line in PUBLIC:
            self.expect(200, line, peer=PLAIN)

    def test_waivers(self) -> None:
        """Each of the two waivers replaces only its own requirement."""
        for mode in ("plaintext", "migrating"):
            self.node.configure(tls_mode=mode, auth_anonymous=False)
            self.assert_refused(401, "auth.anonymous", peer=PLAIN)
            self.node.configure(auth_anonymous=True)
            self.expect(200, f"GET {KEY}", peer=PLAIN)

    def test_reload(self) -> None:
        """Removing the waiver ends the watches, and affects the connections, that began with it."""
        self.node.configure(tls_mode="required", auth_anonymous=True)
        client, watch = RpcPeer(self), self.watch("GET /v1/watch?key=k")
        self.assertEqual(self.rpc_outcomes(client), [None] * 3)
        self.node.configure(auth_anonymous=False)
        self.assertEqual(self.rpc_outcomes(client), ["unauthenticated"] * 3)
        self.wait(lambda: b"auth.anonymous" in watch.value())
        self.node.configure(auth_anonymous=True)
        self.assertEqual(self.rpc_outcomes(client), [None] * 3)

    def test_certificate(self) -> None:
        """A verified certificate counts as a login, but not for other connections of the same address."""
        for names in ({}, {"user_names": ("cn:job",)}, {"member_ids": ("n1",)}):
            self.expect(200, f"GET {KEY}", peer=replace(REMOTE, has_certificate=True, **names))
            self.expect(401, f"GET {KEY}")

    def test_login_in_open_cluster(self) -> None:
        """A user is served before the cluster is closed."""
        token = self.user("app")
        self.expect(200, f"GET {KEY}", token)
        self.expect(200, LOGIN, body={"user": "app", "password": PASSWORD})
        self.expect(401, f"GET {KEY}")

    def test_closed(self) -> None:
        """A closed cluster keeps the roles of ``anonymous``, and ``auth.anonymous`` adds none."""
        self.user("guest", rights="read")
        self.close()
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["guest"]})
        for is_waived in (False, True):
            self.node.configure(auth_anonymous=is_waived)
            self.expect(200, f"GET {KEY}")
            self.expect(401, f"PUT {KEY}")
            self.expect(400, f"GET {KEY}", peer=PLAIN)

    def test_opened_again(self) -> None:
        """A connection that was refused by the accounts gains nothing when the cluster is opened."""
        self.node.configure(tls_mode="required")
        self.close()
        client = RpcPeer(self)
        self.leader.configure(auth_anonymous=True)
        self.control("POST /v1/auth/open")
        self.control("DELETE /v1/auth/users/root")
        self.advance(1)
        self.assertEqual(self.rpc_outcomes(client), ["unauthenticated"] * 3)

    def test_readiness(self) -> None:
        """With members on other machines, a node is ready only if the login is needed or replaced, and says so."""
        self.assertIn("auth.anonymous", self.expect(503, "GET /health/ready")["error"]["message"])
        for settings in ({"auth_anonymous": True}, {"tls_requires_client_cert": True}):
            self.node.configure(**settings)
            self.expect(200, "GET /health/ready")
            self.node.configure(**dict.fromkeys(settings, False))
        self.close()
        self.advance(1)
        self.expect(200, "GET /health/ready")

    def test_opening(self) -> None:
        """No request opens a cluster whose nodes would then all fail their health checks."""
        self.close()
        for line, body in (
            ("POST /v1/auth/open", None),
            ("PUT /v1/auth/users/anonymous", {"roles": ["all"]}),
            ("POST /v3/auth/disable", {}),
        ):
            self.assertIn(b"auth.anonymous", self.ask(line, body=body, peer=CONTROL).body, line)
        self.expect(200, "GET /health/ready")
        self.node.configure(auth_anonymous=True)
        self.expect(200, "POST /v1/auth/open", peer=CONTROL)
        self.expect(200, "GET /health/ready")

    def test_login_as_nobody(self) -> None:
        """Without users, a login fails instead of returning a token for ``anonymous``."""
        for peer in (LOCAL, REMOTE, CONTROL):
            refusal = self.expect(409, LOGIN, body={"user": "alice", "password": PASSWORD}, peer=peer)
            self.assertIn("no users", refusal["error"]["message"])


class SingleNodeTests(DefaultsTestCase):
    size = 1

    def test_ready(self) -> None:
        """A node without other members is ready for its own machine, also after it was closed and opened."""
        self.expect(200, "GET /health/ready")
        self.close()
        self.control("POST /v1/auth/open")
        self.expect(200, "GET /health/ready")

    def test_members(self) -> None:
        """Closed, it accepts a member without a certificate only if that is waived, and its Raft port is reachable."""
        self.close()
        wildcard = replace(self.node.config.raft_bind_addr, host="")
        for settings, peer, is_accepted in (
            ({}, LOCAL, False),
            ({"tls_mode": "plaintext"}, LOCAL, True),
            ({}, PLAIN, False),
            ({"raft_bind_addr": wildcard}, PLAIN, True),
        ):
            self.node.configure(**settings)
            outcome = RpcPeer(self, peer, member="n9").call("status")
            self.assertEqual(outcome != "forbidden", is_accepted, (settings, peer))


class InitialAccountsTests(DefaultsTestCase):
    """``auth.initial`` is added to a cluster that has data."""

    def restart(self, *names: str) -> None:
        """Restart nodes with the setting, and with a waiver that must not count."""
        path = Path(self.mktemp())
        path.write_text(f"users: {{root: {{roles: [admin], password_hash: '{cheap_hash()}'}}}}")
        self.settings = {"tls_mode": "plaintext", "auth_anonymous": True, "auth_initial": str(path)}
        for name in names:
            self.cluster.crash(name, power_loss=False)
            self.cluster.start(name)
        self.node = self.nodes[self.node.config.node_id]
        self.wait(lambda: all(node.replica.can_serve() for node in self.nodes.values()))
        self.leader = self.nodes[self.cluster.leader()]

    def test_without_users(self) -> None:
        """The file is applied, and closes the cluster."""
        self.restart(*self.nodes)
        self.wait_ready()
        self.expect(401, f"GET {KEY}", peer=LOCAL)
        self.assertEqual(self.expect(200, f"GET {KEY}", basic("root"))["value"], "secret")

    def test_leader_without_setting(self) -> None:
        """Until a leader applies it, the node is not ready, and serves only its control socket."""
        self.restart(self.node.config.node_id)
        self.assert_refused(401, "auth.initial", peer=LOCAL)
        self.assertEqual(self.rpc_outcomes(RpcPeer(self, LOCAL)), ["unauthenticated"] * 3)
        self.assertIn("auth.initial", self.expect(503, "GET /health/ready")["error"]["message"])
        self.expect(200, f"GET {KEY}", peer=CONTROL)

    def test_with_users(self) -> None:
        """The users stay as they are. The node serves only them, and an administrator can close the cluster."""
        self.control("PUT /v1/auth/users/alice", {"roles": ["admin"], "password_hash": cheap_hash()})
        self.restart(*self.nodes)
        self.advance(2)
        self.assert_refused(401, "raftkv auth close", peer=replace(LOCAL, is_tls=True, has_certificate=True))
        self.expect(401, f"GET {KEY}", basic("root"))
        self.expect(200, "POST /v1/auth/close", basic("alice"), body={"plaintext": True})
        self.wait_ready()

    def test_opening(self) -> None:
        """No request to such a node opens the cluster."""
        self.restart(*self.nodes)
        self.wait_ready()
        token = self.control("POST /v1/auth/tokens", {"user": "root"})["token"]
        for line, body in (
            ("POST /v1/auth/open", None),
            ("PUT /v1/auth/users/anonymous", {"roles": ["all"]}),
            ("POST /v3/auth/disable", {}),
        ):
            self.assertIn(b"auth.initial", self.ask(line, bearer(token), body=body).body, line)
        self.assertFalse(self.control("GET /v1/status")["open"])
