"""Tests of the rights that routes and RPC calls need."""

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any

from raftkv.kvstore import commands
from raftkv.protocols.rpc_port.rpc_messages import CALL, FORWARDED, GET, WRITE
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.routes import RouteMethod
from tests import marks
from tests.support.served_cluster import CONTROL, PASSWORD, REMOTE, RpcPeer, ServedClusterTestCase, basic

PUBLIC = {"/", "/dashboard/{name}", "/health/live", "/health/ready", "/openapi.json", "/v1/auth/login", "/version"}
PUBLIC |= {"/health", "/livez", "/readyz"}
FOR_ANY_USER = {"/v1/auth/self", "/v1/auth/logout", "/v1/auth/tokens", "/v1/cluster/addresses"}
BODIES = {
    "SetKey": {"key": "k", "value": "v"},
    "Increment": {"key": "k"},
    "GetKeys": {"keys": ["k"]},
    "Calls": {"calls": [{"request": "GET /v1/kv/k"}, {"request": "PUT /v1/kv/k"}]},
    "GrantLease": {"ttl": 5},
    "Proclaim": {"value": "v"},
}
READ_ARGUMENTS: dict[str, Any] = {"record": {"key": b"k"}, "lease": {"lease": 1}}


class RouteTableTests(ServedClusterTestCase):
    def requests(self) -> Iterator[tuple[str, str, Any, RouteMethod]]:
        """Yield the template and a valid request for each method in the table of routes."""
        for route in self.node.api.routes:
            for verb, method in route.methods.items():
                if (route.template, verb) == ("/v1/kv/", b"PUT"):
                    continue  # has no valid request
                names = method.required or method.query & {"prefix", "token" if verb == b"DELETE" else ""}
                path = route.template.format(key="k", name="n", id="1") + "?" + "&".join(f"{n}=1" for n in names)
                body = None if method.body == "none" else BODIES.get(method.document, {})
                for each in (verb.decode(), "HEAD")[: 1 + (verb == b"GET")]:
                    yield route.template, f"{each} {path}", body, method

    def test_public_routes(self) -> None:
        """B69: only the listed routes are public."""
        public = {template for template, _, _, method in self.requests() if method.right == "public"}
        self.assertEqual(
            public, PUBLIC, "give the route a right, or add it to PUBLIC in tests/unit/access/test_route_rights.py"
        )

    @marks.long
    def test_b69_routes(self) -> None:
        """B69: all routes but the public ones refuse clients without credentials, and users without roles."""
        nobody = self.user("nobody")
        self.revoke("nobody")
        self.control("PUT /v1/namespaces/other", {})
        for template, line, body, method in self.requests():
            if method.right == "etcd":
                self.assertNotIn(b'"header"', self.ask(line, body=body).body, line)
            elif template not in PUBLIC:
                for each in (line, line.replace(" ", " /ns/other"), line.replace(" ", " /ns/missing")):
                    self.expect(401, each, body=body)
                    if template == "/v1/calls":
                        results = self.expect(200, each, nobody, body=body)["results"]
                        self.assertEqual([result["status"] for result in results], [403, 403])
                    elif template not in FOR_ANY_USER:
                        self.expect(403, each, nobody, body=body)

    @marks.long
    def test_cluster_rights_are_separate(self) -> None:
        """No right to the cluster or to keys stands in for another right to the cluster."""
        rights = {"monitor", "operate", "backup"}
        lacking = {
            r: self.user(f"no-{r}", cluster=" ".join(sorted(rights - {r})), prefix="") for r in (*rights, "admin")
        }
        for _, line, body, method in self.requests():
            if method.right in lacking and not line.startswith("HEAD"):
                self.assertEqual(
                    self.expect(403, line, lacking[method.right], body=body)["needs"], {"right": method.right}
                )
        for right, line in (
            ("monitor", "GET /metrics"),
            ("operate", "POST /v1/snapshots"),
            ("backup", "GET /v1/snapshots/latest"),
        ):
            self.expect(200, line, self.user(right, "", right))

    @marks.long
    def test_b69_calls(self) -> None:
        """B69: so does the RPC port; a user without roles can only ask for the leader."""
        self.user("nobody")
        self.revoke("nobody")
        stranger, nobody = RpcPeer(self), RpcPeer(self)
        self.assertEqual(nobody.call("login", user="nobody", password=PASSWORD), {"user": "nobody"})
        for name in (*self.node.calls, *self.node.reads):
            self.assertIn(stranger.call(name, **READ_ARGUMENTS.get(name, {})), ("unauthenticated", "forbidden"), name)
            if name != "leader":
                self.assertEqual(nobody.call(name, **READ_ARGUMENTS.get(name, {})), "forbidden", name)
        for client, code in ((stranger, "unauthenticated"), (nobody, "forbidden")):
            self.assertEqual([client.ask(GET, (b"k",), consistency) for consistency in range(3)], [code] * 3)
            put = commands.put(b"k", b"v")
            self.assertEqual(commands.error_of_result(put, client.ask(WRITE, (put,), 0)[0]).code, code)

    @marks.long
    def test_b92_no_rights_of_the_node(self) -> None:
        """B92: a request without credentials has the rights of ``anonymous``, also if it is local or forwarded."""
        self.user("app", "read")
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["app"]})
        claims = ("X-Forwarded-User: root", "X-Forwarded-For: unix")
        for node in self.nodes.values():
            self.expect(200, "PUT /v1/kv/app/k", body=b"v", peer=CONTROL, node=node)
            for peer in (REMOTE, ConnectionFacts(host="127.0.0.1"), replace(REMOTE, member_ids=("n1",))):
                self.expect(200, "GET /v1/kv/app/k", peer=peer, node=node)
                for line in (
                    "PUT /v1/kv/app/k",
                    "POST /v1/locks/l",
                    "GET /v1/cluster",
                    "DELETE /v1/cluster/members/n1",
                ):
                    self.expect(401, line, *claims, peer=peer, node=node)

    @marks.long
    def test_refusal_reveals_nothing(self) -> None:
        """A 401 names neither node nor leader, and does not make a browser ask for a password."""
        for line in ("GET /get?key=k", "GET /v1/status"):
            headers = self.ask(line).headers
            self.assertEqual([value for name, value in headers.items() if name.startswith(b"X-Raft")], [b""] * 4)
            self.assertEqual(headers[b"WWW-Authenticate"], b'Bearer realm="raftkv"')


@marks.long
class KeyRightTests(ServedClusterTestCase):
    def test_b68_open_ended_ranges(self) -> None:
        """B68: a range that begins at a permitted key and leaves the grant is refused as a whole."""
        for header in (self.user("one", key="app/a"), self.user("many")):
            self.expect(200, "PUT /v1/kv/app/a", header, body=b"v")
            for span in ("start=app/a", "start=app/a&end=b", "prefix=app", "start=%00"):
                for line in (
                    "GET /v1/kv?",
                    "GET /v1/kv?count_only=true&",
                    "DELETE /v1/kv?",
                    "GET /v1/watch?",
                    "GET /v1/locks?",
                ):
                    self.expect(403, line + span, header)
            client = RpcPeer(self)
            client.call("login", token=header.split()[-1])
            self.assertEqual(client.call("range", start=b"app/a"), "forbidden")
            self.assertEqual(client.call("range", start=b"app/a", end=b"app/a\0")["count"], 1)

    def test_gets_with_a_right_to_all_keys(self) -> None:
        """Gets that share one check of the right stay in their namespace, are audited, and end with that right."""
        self.control("PUT /v1/namespaces/team", {})
        self.control("PUT /v1/kv/k", b"default")
        token = self.user("ann", namespace="team", prefix="").split()[-1]
        inside, outside = RpcPeer(self), RpcPeer(self)
        inside.call("login", token=token, namespace="team")
        outside.call("login", token=token)
        self.assertEqual([each.ask(GET, (b"k",), 0) for each in (inside, outside)], [(None,), "forbidden"])
        self.advance(2)
        self.node.configure(audit_file="audit", audit_level="all")
        inside.ask(GET, (b"audited", b"k"), 0)
        self.advance(2)
        self.assertIn(b'"audited"', self.node.audit)
        self.node.configure(audit_level="refusals")
        self.revoke("ann")
        self.assertEqual(inside.ask(GET, (b"k",), 0), "forbidden")

    def test_needs(self) -> None:
        """A 403 names the missing right, and ``write`` does not include ``read``."""
        writer = self.user("writer", "write")
        self.expect(200, "PUT /v1/kv/app/a", writer, body=b"1")
        for line in ("GET /v1/kv/app/a", "GET /get?key=app/a&revision=1", "POST /v1/increment"):
            refusal = self.expect(403, line, writer, body={"key": "app/a"})
            self.assertEqual(refusal["needs"], {"right": "read", "namespace": "default", "key": "app/a"})
            self.assertEqual(refusal["error"]["outcome"], "not_applied")

    def test_continue_grants_nothing(self) -> None:
        """The next page needs the right too, whoever has read the first one."""
        self.control("PUT /v1/kv/x1", b"")
        self.control("PUT /v1/kv/x2", b"")
        token = self.control("GET /v1/kv?prefix=x&limit=1")["continue"]
        self.expect(403, f"GET /v1/kv?prefix=x&continue={token}", self.user("app"))

    def test_b75_foreign_lease(self) -> None:
        """B75: a lease and its keys are hidden from other users, unless they may read the keys."""
        ann, bob = self.user("ann"), self.user("bob", "write lock")
        lease = self.expect(200, "PUT /v1/kv/app/a?ttl=60", ann, body=b"v")["lease"]
        for header in (ann, basic("root")):
            self.assertEqual(self.expect(200, f"GET /v1/leases/{lease}", header)["keys"], ["app/a"])
            self.assertEqual(self.expect(200, "GET /v1/leases", header)["leases"][0]["lease"], lease)
        for line in ("GET /v1/leases/{}", "DELETE /v1/leases/{}", "POST /v1/leases/{}/keepalive"):
            self.assertNotIn("app/a", str(self.expect(403, line.format(lease), bob)))
        self.assertEqual(self.expect(200, "GET /v1/leases", bob), {"leases": [], "count": 0, "continue": None})
        client = RpcPeer(self)
        client.call("login", user="bob", password=PASSWORD)
        self.assertEqual(client.call("lease", lease=lease), "forbidden")

    def test_foreign_lock(self) -> None:
        """The right ``lock`` shows the locks of its range, whoever holds them."""
        ann, bob = self.user("ann", prefix=""), self.user("bob", "lock")
        for name in ("a", "app/", "app/x", "b"):
            self.expect(200, f"POST /v1/locks/{name}", ann)
        self.assertGreater(self.expect(200, "GET /v1/locks/app/x", bob)["remaining"], 0)
        listed = self.expect(200, "GET /v1/locks?prefix=app/", bob)["locks"]
        self.assertEqual([each["name"] for each in listed], ["app/", "app/x"])

    def test_read_rate(self) -> None:
        """Each node limits the reads of a user and of a namespace. Strangers do not use up the latter."""
        ann, stranger = self.user("ann"), self.user("stranger", "")
        for path in ("/v1/auth/users/ann", "/v1/namespaces/default"):
            self.control(f"PUT {path}", {"requests_per_second": 0.1})
            self.expect(403, "GET /v1/kv/app/a", stranger)
            self.expect(404, "GET /v1/kv/app/a", ann)
            for line in ("GET /v1/kv/app/a", "GET /v1/kv?prefix=app/", "GET /v1/watch?prefix=app/"):
                refused = self.ask(line, ann)
                self.assertEqual((refused.status, refused.headers[b"Retry-After"]), (429, b"10"))
            client = RpcPeer(self)
            client.call("login", user="ann", password=PASSWORD)
            self.assertEqual([client.ask(GET, (b"app/a",), 0), client.call("record", key=b"app/a")], ["overloaded"] * 2)
            self.expect(404, "GET /v1/kv/app/a", ann, node=self.leader)
            self.control(f"PUT {path}", {"requests_per_second": None})


@marks.long
class NamespaceRouteTests(ServedClusterTestCase):
    is_closed = False

    def setUp(self) -> None:
        super().setUp()
        self.everything = self.watch("GET /v1/watch")
        self.control("PUT /v1/namespaces/a", {})
        self.control("PUT /v1/namespaces/b", {})

    def test_pages(self) -> None:
        """All pages of random ranges have the keys and folders of their namespace, for a user with just that range."""
        random = Random(7)
        for space in ("default", "a", "b"):
            keys = sorted({"".join(random.choices("ab/", k=random.randint(1, 4))) for _ in range(40)})
            self.control(f"POST /ns/{space}/v1/txn", {"success": [{"op": "put", "key": k, "value": ""} for k in keys]})
            for prefix in ("", "a", "b/"):
                reader = self.user("reader", "read", namespace=space, prefix=prefix)
                for delimiter, reverse in (("/", 0), ("/", 1), ("!", 0), ("!", 1)):
                    line = f"GET /ns/{space}/v1/kv?prefix={prefix}&delimiter={delimiter}&reverse={reverse}"
                    pages = [self.expect(200, f"{line}&limit=1", reader)]
                    while token := pages[-1]["continue"]:
                        pages.append(self.expect(200, f"{line}&limit={random.randint(1, 6)}&continue={token}", reader))
                    found = [name for page in pages for name in (*page["folders"], *(r["key"] for r in page["kvs"]))]
                    rests = [key[len(prefix) :].partition(delimiter) for key in keys if key.startswith(prefix)]
                    self.assertEqual(sorted(found), sorted({prefix + name + end for name, end, _ in rests}))

    def test_separate(self) -> None:
        """Keys, events, leases, locks and elections stay in their namespace, even for a watch that is older than it."""
        stream = self.watch("GET /ns/a/v1/watch")
        lease = self.expect(200, "POST /ns/a/v1/elections/e", body={"value": "me"})["lease"]
        self.assertEqual(self.expect(200, "GET /ns/a/v1/elections/e")["leader"]["value"], "me")
        self.assertEqual(self.expect(200, f"GET /ns/a/v1/leases/{lease}")["keys"], ["elections/e"])
        self.assertEqual(self.expect(200, "GET /ns/a/v1/locks")["locks"][0]["name"], "elections/e")
        for other in ("", "/ns/b"):
            self.expect(404, f"GET {other}/get?key=elections/e")
            self.expect(404, f"GET {other}/v1/leases/{lease}")
            for listed in ("kv", "leases"):
                self.assertEqual(self.expect(200, f"GET {other}/v1/{listed}")["count"], 0)
            self.assertEqual(self.expect(200, f"GET {other}/v1/locks")["locks"], [])
        self.assertIn(b'"key":"elections/e"', stream.value())
        self.assertNotIn(b"event: put", self.everything.value())
        watches = self.expect(200, "GET /v1/watches")["watches"]
        self.assertEqual([(each.get("namespace"), each["prefix"]) for each in watches], [(None, ""), ("a", "")])
        self.control("DELETE /v1/namespaces/a", status=409)
        self.control("DELETE /v1/namespaces/a?force=true")
        self.finish(stream)

    def test_wrong_paths(self) -> None:
        """A missing or misspelt namespace is 404, and never ``default``."""
        for prefix in ("/ns/c", "/ns/A", "/ns/", "/ns", "/ns/a/ns/b", "/ns/a/", "/ns/%61"):
            self.expect(404, f"PUT {prefix}/v1/kv/k", body=b"v")
            self.expect(404, f"GET {prefix}/v1/locks")
        self.expect(404, "POST /ns/a/v3/kv/put", body={"key": "aw=="})

    def test_quota(self) -> None:
        """A write over the quota is 507."""
        self.control("PUT /v1/namespaces/a", {"max_keys": 1})
        self.expect(200, "PUT /ns/a/v1/kv/k", body=b"v")
        self.assertEqual(self.expect(507, "PUT /ns/a/v1/kv/l", body=b"v")["error"]["code"], "quota_exceeded")
        self.assertEqual(self.control("GET /v1/namespaces/a")["bytes"], 2)

    def test_rpc(self) -> None:
        """A login selects the namespace for later requests, and cannot move pending ones."""
        client = RpcPeer(self)
        client.send((CALL, 1, "login", {"namespace": "a"}), (WRITE, 2, (commands.put(b"k", b"v"),), 0))
        self.expect(200, "GET /ns/a/get?key=k")
        read, login = client.send((GET, 1, (b"k",), 0), (CALL, 2, "login", {"namespace": "b"}))
        self.assertEqual((read[2][0][0], login[2]), (b"v", "bad_request"))


class MemberTests(ServedClusterTestCase):
    size = 1
    is_closed = False

    def test_closed_single_node(self) -> None:
        """A single node without TLS refuses the requests of nodes once it is closed, also on open connections."""
        plain = ConnectionFacts(host="127.0.0.1")
        member = RpcPeer(self, plain, member="n2")
        self.assertEqual(member.call("status")["node_id"], "n1")
        self.close()
        self.assertEqual([member.call("status"), RpcPeer(self, plain).call("join", id="n2")], ["forbidden"] * 2)
        for flags in (0, FORWARDED):
            self.assertEqual(member.ask(WRITE, (commands.put(b"k", b"v"),), flags), "forbidden")
        self.assertEqual(member.ask(GET, (b"k",), 0), "unauthenticated")

    def test_join_needs_its_certificate(self) -> None:
        """Under TLS, a node can only ask to join under the name in its certificate."""
        for names, code in (((), "forbidden"), (("n3",), "forbidden"), (("n2",), "bad_request")):
            self.assertEqual(RpcPeer(self, replace(REMOTE, member_ids=names)).call("join", id="n2"), code)
