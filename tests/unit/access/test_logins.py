"""Tests of tokens, passwords, cookies and certificates, and of the routes that manage accounts."""

from dataclasses import replace
from typing import Any

from argon2 import PasswordHasher, extract_parameters
from argon2.exceptions import VerificationError
from argon2.low_level import error_to_str, lib

from raftkv.access import passwords
from raftkv.kvstore import account_commands
from raftkv.protocols.rpc_port.rpc_messages import GET, WRITE
from raftkv.transport.connection_facts import ConnectionFacts
from tests import marks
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

SELF = "GET /v1/auth/self"
LOGIN = "POST /v1/auth/login"
ROOT = {"user": "root", "password": PASSWORD}


class CredentialTests(ServedClusterTestCase):
    def test_b93_header(self) -> None:
        """B93: the scheme may have any case. A malformed header is 401, even in an open cluster."""
        token = self.expect(200, LOGIN, body=ROOT)["token"]
        self.assertRegex(token, r"^rkv_[\w-]{43}$")
        self.control("POST /v1/auth/open")
        for value in (f"Bearer {token}", f"bearer {token}", f"BEARER   {token}"):
            self.assertEqual(self.expect(200, SELF, f"Authorization: {value}")["user"], "root")
        wrong = (token, f"Bearer{token}", f"Bearer {token} x", f"Basic {token}", f"Bearer {token.upper()}")
        for value in (*wrong, "", "Bearer", "Bearer \xff", "Basic Og==", "Basic cm9vdA==", "Digest cm9vdDp4"):
            self.expect(401, "GET /v1/kv", f"Authorization: {value}")
        self.expect(401, "GET /v1/kv", bearer(token), bearer(token))
        self.expect(401, f"GET /v1/auth/users?token={token}")

    def test_no_memory_for_a_hash(self) -> None:
        """A correct password that could not be hashed is not remembered as wrong."""

        def verify(*_: object) -> bool:
            raise VerificationError(error_to_str(lib.ARGON2_MEMORY_ALLOCATION_ERROR))

        self.control("PUT /v1/auth/users/ann", {"password_hash": cheap_hash()})
        failing = self.patch(PasswordHasher, "verify", verify)
        status = self.ask(SELF, basic("ann")).status
        failing.restore()
        self.expect(200, SELF, basic("ann"))
        self.assertEqual(status, 429)

    def test_b81_certificate_names(self) -> None:
        """B81: only a whole name of the right kind identifies a user, and a header takes precedence."""
        header = self.user("ci")
        self.control("PUT /v1/auth/users/ci", {"certificates": ["dns:ci.example"]})
        for name, user in (("uri:raftkv:user:root", "root"), ("dns:ci.example", "ci")):
            peer = replace(REMOTE, user_names=("dns:other", name))
            self.assertEqual(self.expect(200, SELF, peer=peer)["user"], user)
            self.assertEqual(RpcPeer(self, peer).ask(GET, (b"app/a",), 0), (None,))
            self.assertEqual(self.expect(200, SELF, header, peer=peer)["user"], "ci")
            self.expect(401, SELF, bearer("wrong"), peer=peer)
        for names in (
            *("dns:root", "dns:raftkv:user:root", "uri:raftkv:user:root/x", "uri:x:raftkv:user:root"),
            *("uri:raftkv:user:Root", "dns:*.example", "dns:ci.example.org", "uri:ci.example"),
            "uri:raftkv:user:root dns:ci.example",
        ):
            self.expect(401, SELF, peer=replace(REMOTE, user_names=tuple(names.split())))

    def test_cookie(self) -> None:
        """B86: the cookie only counts for pages of the node; a logout revokes and deletes it."""
        cookie = self.ask(LOGIN, body={**ROOT, "cookie": True}).headers[b"Set-Cookie"].decode()
        pair, _, attributes = cookie.partition("; ")
        self.assertEqual(attributes, "Path=/; HttpOnly; SameSite=Strict; Secure")
        header, own = f"Cookie: theme=dark; {pair}", "Sec-Fetch-Site: same-origin"
        for proof in (own, "Origin: https://localhost:8080"):
            self.assertEqual(self.expect(200, SELF, header, proof)["how"], "cookie")
        for foreign in ("Sec-Fetch-Site: same-site", "Sec-Fetch-Site: cross-site", "Origin: https://localhost:81"):
            self.expect(403, "POST /v1/auth/open", header, foreign)
        self.expect(401, SELF, header)
        for line, status in (("POST /v1/auth/logout", 200), (SELF, 401)):
            response = self.ask(line, header, own)
            self.assertEqual(response.status, status)
            self.assertIn(b"Max-Age=0", response.headers[b"Set-Cookie"])

    def cookie_headers(self) -> tuple[str, str]:
        """Log in, and return the headers of a page."""
        cookie = self.ask(LOGIN, body={**ROOT, "cookie": True}).headers[b"Set-Cookie"].decode()
        return f"Cookie: {cookie.partition(';')[0]}", "Sec-Fetch-Site: same-origin"

    def test_logout_without_leader(self) -> None:
        """A logout that cannot be committed deletes the cookie within three seconds, also after a restart."""
        headers, name = self.cookie_headers(), self.node.config.node_id
        self.advance(1)
        self.isolate()
        for restarts in (False, False, True):
            if restarts:
                self.cluster.crash(name, power_loss=False)
                self.cluster.start(name)
                self.node = self.nodes[name]
            began = self.cluster.clock.seconds()
            response = self.ask("POST /v1/auth/logout", *headers)
            self.assertEqual(response.status, 503)
            self.assertIn(b"Max-Age=0", response.headers.get(b"Set-Cookie", b""))
            self.assertLess(self.cluster.clock.seconds() - began, 3)
            self.advance(10)

    def test_logout_of_another_page(self) -> None:
        """Another site cannot delete the cookie."""
        response = self.ask("POST /v1/auth/logout", self.cookie_headers()[0], "Sec-Fetch-Site: cross-site")
        self.assertEqual(response.status, 403)
        self.assertNotIn(b"Set-Cookie", response.headers)

    def test_cookie_of_another_cluster(self) -> None:
        """A cookie is valid on each node, and a cluster with another history neither reads nor deletes it."""
        headers = self.cookie_headers()
        for node in self.nodes.values():
            self.expect(200, SELF, *headers, node=node)
        other = replace(self.node.replica.leadership(), history_id="other")
        self.patch(self.node.replica, "leadership", lambda: other)
        response = self.ask(SELF, *headers)
        self.assertEqual(response.status, 401)
        self.assertNotIn(b"Set-Cookie", response.headers)

    def test_plain_text(self) -> None:
        """Secrets from another machine need TLS, unless plain text is chosen."""
        plain, token = ConnectionFacts(host="192.0.2.1"), self.user("app")
        self.expect(404, "GET /v1/kv/app/a", token)
        self.assertEqual(self.expect(400, LOGIN, body=ROOT, peer=plain)["error"]["code"], "tls_required")
        for header in (token, basic("root")):
            self.expect(400, "GET /v1/kv/app/a", header, peer=plain)
        self.assertEqual(RpcPeer(self, plain).call("login", **ROOT), "tls_required")
        self.expect(200, LOGIN, body=ROOT, peer=ConnectionFacts(host="::1"))
        self.node.configure(tls_mode="plaintext")
        self.expect(200, LOGIN, body=ROOT, peer=plain)

    @marks.long
    def test_new_password(self) -> None:
        """A new password ends the old one and its logins, but not other tokens."""
        token, client = self.user("ann"), RpcPeer(self)
        session = bearer(self.expect(200, LOGIN, body={**ROOT, "user": "ann"})["token"])
        client.call("login", user="ann", password=PASSWORD)
        self.control("PUT /v1/auth/users/ann", {"password": "sésame: ouvre"})
        for header, status in ((basic("ann"), 401), (session, 401), (token, 200), (basic("ann", "sésame: ouvre"), 200)):
            self.expect(status, "PUT /v1/kv/app/a", header)
        self.assertEqual(client.ask(GET, (b"app/a",), 0), "unauthenticated")

    def test_failed_rpc_login(self) -> None:
        """After a failed login, a connection is neither the previous user nor ``anonymous``."""
        self.control("POST /v1/auth/open")
        client = RpcPeer(self)
        client.call("login", **ROOT)
        self.assertEqual([client.call("login", token="x"), client.ask(GET, (b"k",), 0)], ["unauthenticated"] * 2)

    def test_own_tokens(self) -> None:
        """Users manage their own tokens, and a restricted token cannot revoke a wider one."""
        self.user("ann")
        ann = basic("ann")
        narrow = self.expect(200, "POST /v1/auth/tokens", ann, body={"roles": [], "note": "ci", "ttl": 60})
        wide = self.expect(200, "POST /v1/auth/tokens", ann)
        self.expect(403, "GET /v1/kv/app/a", bearer(narrow["token"]))
        self.expect(403, f"DELETE /v1/auth/tokens/{wide['id']}", bearer(narrow["token"]))
        foreign = self.expect(200, LOGIN, body=ROOT)["id"]
        for name in ("root", "missing"):
            self.expect(403, "POST /v1/auth/tokens", ann, body={"user": name})
            self.expect(403, f"GET /v1/auth/tokens?user={name}", ann)
        self.expect(403, f"DELETE /v1/auth/tokens/{foreign}", ann)
        self.expect(200, f"DELETE /v1/auth/tokens/{wide['id']}", ann)
        listed = self.expect(200, "GET /v1/auth/tokens", ann)["tokens"]
        self.assertEqual(sorted(each["note"] for each in listed), ["", "ci"])
        self.assertEqual(len(self.control("GET /v1/auth/tokens")["tokens"]), 3)

    def test_no_token_from_a_token(self) -> None:
        """An access token creates no token, not even an administrator's; a login and a certificate do."""
        ann, root = self.user("ann"), bearer(self.control("POST /v1/auth/tokens", {"user": "root"})["token"])
        for header, body in ((ann, {}), (ann, {"roles": [], "ttl": 1}), (root, {}), (root, {"user": "ann"})):
            refusal = self.expect(403, "POST /v1/auth/tokens", header, body=body)["error"]
            self.assertIn("log in with a password or a certificate", refusal["message"])
        self.assertEqual(len(self.control("GET /v1/auth/tokens")["tokens"]), 2)
        self.expect(200, "POST /v1/auth/tokens", bearer(self.expect(200, LOGIN, body=ROOT)["token"]))
        self.expect(200, "POST /v1/auth/tokens", peer=replace(REMOTE, user_names=("uri:raftkv:user:ann",)))


class GuessingTests(ServedClusterTestCase):
    size = 1

    def setUp(self) -> None:
        super().setUp()
        self.hashed: list[str] = []
        self.patch(passwords, "_matches", self._matches)

    def _matches(self, password_hash: str, password: str) -> bool:
        self.hashed.append(password)
        return password_hash == cheap_hash(password)

    def test_b87_same_refusal(self) -> None:
        """B87: an unknown user, a wrong password and a disabled user get the same bytes after the same work."""
        self.control("PUT /v1/auth/users/off", {"password_hash": cheap_hash(), "disabled": True})
        self.control("PUT /v1/auth/users/bare", {})
        seen = set()
        for user, password in (("missing", PASSWORD), ("root", "wrong"), ("off", PASSWORD), ("bare", ""), ("", "")):
            began = self.cluster.clock.seconds()
            response = self.ask(LOGIN, body={"user": user, "password": password})
            seconds = round(self.cluster.clock.seconds() - began, 3)
            seen.add((response.status, response.body, str({**response.headers, b"Date": b""}), seconds))
        self.assertEqual(([each[0] for each in seen], len(self.hashed)), ([401], 5))
        self.assertEqual(extract_parameters(passwords._NO_HASH), extract_parameters(passwords.hash_password(PASSWORD)))

    @marks.long
    def test_b87_limit(self) -> None:
        """B87: after five failures under any spelling, even the correct password waits, but only at that address."""
        self.expect(200, SELF, basic("root"))
        for number, name in enumerate(("root", "Root", "root ", " ROOT", "root")):
            self.expect(401, SELF, basic(name, f"guess {number}"))
        for number, seconds in enumerate((1, 2, 4, 8, 16, 32, 60, 60)):
            for name in ("root", "Root"):
                refused = self.ask(SELF, basic(name))
                self.assertEqual((refused.status, int(refused.headers[b"Retry-After"])), (429, seconds))
            self.expect(200, SELF, basic("root"), peer=replace(REMOTE, host="192.0.2.2"))
            self.advance(seconds + 0.01)
            self.expect(200, SELF, basic("root"))
            self.expect(401, SELF, basic("root", f"another guess {number}"))
        self.advance(121)
        self.expect(401, SELF, basic("root", "typing error"))
        self.expect(200, SELF, basic("root"))

    def statuses(self, headers: list[str]) -> list[int]:
        """Send requests at the same time."""
        return [self.finish(each).status for each in [self.begin(SELF, header) for header in headers]]

    def test_outdated_program(self) -> None:
        """Repeats of one wrong password do not lock out the correct one."""
        for _ in range(10):
            self.expect(401, SELF, basic("root", "last year's"))
        self.expect(200, SELF, basic("root"))

    def test_repeats_are_not_hashed(self) -> None:
        """A wrong password is hashed once, whether or not its user exists, and works once it is the user's."""
        for user in ("root", "missing") * 10:
            self.expect(401, LOGIN, body={"user": user, "password": "next year's"})
        self.assertEqual(len(self.hashed), 2)
        self.control("PUT /v1/auth/users/root", {"password_hash": cheap_hash("next year's")})
        self.expect(200, LOGIN, body={"user": "root", "password": "next year's"})

    def test_repeats_displace_no_penalty(self) -> None:
        """A guesser cannot push its penalty out of the full table with repeats, which cost it no hash."""
        self.patch(passwords, "_MAX_REMEMBERED", 3)
        for user in ("a", "b"):
            self.expect(401, SELF, basic(user))
        for number in range(5):
            self.expect(401, SELF, basic("root", f"guess {number}"))
        for user in ("a", "b", "c"):
            self.expect(401, SELF, basic(user))
        self.expect(429, SELF, basic("root", "another guess"))

    def test_parallel_guesses(self) -> None:
        """Guesses that are already queued meet the limit too."""
        self.assertEqual(self.statuses([basic("root", str(n)) for n in range(65)]), [401] * 5 + [429] * 60)

    def test_b80_queue(self) -> None:
        """B80: one password is checked and 64 wait; more are refused, and other requests do not wait."""
        token = self.user("app")
        logins = [self.begin(SELF, basic(f"user{number}")) for number in range(70)]
        self.expect(404, "GET /v1/kv/app/a", token)
        self.assertEqual(self.hashed, [])
        self.assertEqual([self.finish(each).status for each in logins], [401] * 65 + [429] * 5)

    @marks.long
    def test_cache(self) -> None:
        """A correct password is hashed once in five minutes, however many requests bring it."""
        self.assertEqual({*self.statuses([basic("root")] * 100), *self.statuses([basic("root")])}, {200})
        self.assertEqual(len(self.hashed), 1)
        self.advance(301)
        self.expect(200, SELF, basic("root"))
        self.assertEqual(len(self.hashed), 2)


class AdministrationTests(ServedClusterTestCase):
    is_closed = False

    def test_no_users(self) -> None:
        """Without users, credentials are ignored."""
        for header in (basic("proxy"), bearer("unknown"), "Authorization: ?"):
            self.expect(200, "PUT /v1/kv/k", header)
            self.assertEqual(self.expect(200, SELF, header)["user"], "anonymous")

    def test_b91_first_administrator(self) -> None:
        """B91: only control sockets create the first administrators; two at once both succeed."""
        body = {"roles": ["admin"], "password_hash": cheap_hash()}
        self.expect(403, "PUT /v1/auth/users/eve", body=body, peer=ConnectionFacts(host="127.0.0.1"))
        self.expect(403, "POST /v1/auth/tokens")
        self.assertEqual(RpcPeer(self).ask(WRITE, (account_commands.set_user("eve", **body),), 0), "bad_request")
        both = [
            self.begin(f"PUT /v1/auth/users/{n}", body=body, peer=CONTROL, node=self.nodes[n]) for n in ("n1", "n2")
        ]
        self.assertEqual([self.finish(each).status for each in both], [200, 200])
        users = self.expect(200, "GET /v1/auth/users", basic("n1"))["users"]
        self.assertEqual([each["name"] for each in users], ["anonymous", "n1", "n2"])
        self.expect(401, "PUT /v1/auth/users/eve", body=body)

    def test_b91_recovery(self) -> None:
        """B91: the last administrator stays, a control socket replaces it, and its tokens do not come back."""
        self.close()
        token = bearer(self.expect(200, "POST /v1/auth/tokens", basic("root"))["token"])
        self.expect(409, "DELETE /v1/auth/users/root", token)
        self.expect(200, "PUT /v1/auth/users/new", bearer("expired"), body={"roles": ["admin"]}, peer=CONTROL)
        self.control("DELETE /v1/auth/users/root")
        self.close()
        self.expect(401, SELF, token)

    def test_conditions_of_closing(self) -> None:
        """Closing needs an administrator who can log in, and TLS between the members or consent."""
        self.control("PUT /v1/auth/users/root", {"roles": ["admin"]})
        self.control("POST /v1/auth/tokens", {"user": "root", "roles": []})
        self.assertIn("can log in", self.control("POST /v1/auth/close", {"plaintext": True}, 409)["error"]["message"])
        self.control("POST /v1/auth/tokens", {"user": "root"})
        self.leader.configure(tls_mode="migrating")
        self.assertIn("plain text", self.control("POST /v1/auth/close", status=409)["error"]["message"])
        self.control("PUT /v1/auth/users/anonymous", {"roles": []}, 409)
        self.leader.configure(tls_mode="required")
        self.assertEqual(self.control("POST /v1/auth/close"), {"open": False})
        self.assertIs(self.control("GET /v1/status")["open"], False)

    def test_documents(self) -> None:
        """Documents have the fields of their schemas and can be written back; rights are explained."""
        ann = self.user("ann")
        self.expect(200, "PUT /v1/kv/app/a", ann)
        schemas = self.control("GET /openapi.json")["components"]["schemas"]
        for path, schema in (
            ("auth/users/ann", "User"),
            ("auth/roles/ann", "Role"),
            ("namespaces/default", "Namespace"),
        ):
            document = self.control(f"GET /v1/{path}")
            self.assertEqual(set(document), set(schemas[schema]["required"]))
            self.assertEqual(self.control(f"PUT /v1/{path}", document), document)
            self.control(f"DELETE /v1/{path}x", status=404)
        decision = self.control("POST /v1/auth/check", {"user": "ann", "right": "write", "key": "app/a"})
        self.assertEqual(decision, {"allowed": True, "because": "role ann: write on prefix app/"})
        self.assertFalse(self.control("POST /v1/auth/check", {"user": "ann", "right": "backup"})["allowed"])
        (entry,) = self.control("GET /v1/audit?user=ann&prefix=app/")["entries"]
        self.assertEqual((entry["action"], entry["key"], entry["address"]), ("put", "app/a", REMOTE.host))

    @marks.long
    def test_wrong_types(self) -> None:
        """No value in any field causes an internal error."""
        self.close()
        schemas = self.control("GET /openapi.json")["components"]["schemas"]
        valid: dict[str, Any] = {
            "Login": ROOT,
            "AddToken": {"user": "root"},
            "CheckRight": {"user": "root", "right": "read"},
        }
        self.patch(passwords, "_NO_HASH", cheap_hash("none"))
        for route in self.node.api.routes:
            for verb, method in route.methods.items():
                if method.document and route.template.startswith(("/v1/auth/", "/v1/namespaces")):
                    line = f"{verb.decode()} {route.template.format(name='x')}"
                    for field in schemas[method.document]["properties"]:
                        for value in (None, True, -1, 1e300, "\n", [[]], [{"rights": [{}], "prefix": ""}], {}):
                            body = {**valid.get(method.document, {}), field: value}
                            self.assertLess(self.ask(line, body=body, peer=CONTROL).status, 500, (line, body))


class LoginSizeTests(ServedClusterTestCase):
    size = 1

    def test_huge_password(self) -> None:
        """A name or password that no user can have is refused without waiting in the queue."""
        for body in ({"user": "root", "password": "x" * 30_000}, {"user": "x" * 30_000, "password": "x"}):
            self.assertIn(b" 401 ", self.begin("POST /v1/auth/login", body=body).value())
