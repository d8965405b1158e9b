"""Users and roles that are changed through etcd's API."""

import json
from base64 import b64encode
from dataclasses import replace

from raftkv.kvstore import account_commands, commands
from tests import marks
from tests.support.served_cluster import PASSWORD, REMOTE, ServedClusterTestCase, bearer

TIER = marks.long

CERTIFIED = replace(REMOTE, user_names=("cn:installer",))


def span(key, range_end=b""):
    return {"key": b64encode(key).decode(), "range_end": b64encode(range_end).decode()}


class AccountTestCase(ServedClusterTestCase):
    peer, headers = REMOTE, ()

    def call(self, path, /, **body):
        """Return the response of a call, or the text of its error."""
        document = self.ask(f"POST /v3/{path}", *self.headers, body=body, peer=self.peer).json()
        return document if "header" in document else document["message"].removeprefix("etcdserver: ")

    def do(self, path, /, **body):
        self.assertIsInstance(found := self.call(f"auth/{path}", **body), dict)
        return found

    def log_in(self, name, password=PASSWORD):
        self.headers = ()
        self.headers = (bearer(self.do("authenticate", name=name, password=password)["token"]),)


class SetupTests(AccountTestCase):
    """An open cluster without users."""

    is_closed = False

    def create_root(self):
        """Do what ``etcdctl user add root`` and ``etcdctl auth enable`` do before their last call."""
        self.assertEqual(self.call("auth/enable"), "root user does not exist")
        self.do("user/add", name="root", password=PASSWORD)
        self.assertEqual(self.call("auth/enable"), "root user does not have root role")
        self.do("role/add", name="root")
        self.do("user/grant", user="root", role="root")

    def enable(self):
        """Close the cluster, whose members claim to use TLS."""
        self.node.configure(tls_dir="tls")
        self.do("enable")

    def test_b91_stranger(self):
        """B91: a client without a certificate changes nothing, and learns what it needs."""
        for path in ("user/add", "user/list", "role/add", "enable", "disable"):
            self.assertIn("auth.etcdOpenAccounts", self.call(f"auth/{path}", name="root", password=PASSWORD))
        self.assertEqual(self.leader.replica.state().accounts.in_use(), ())

    def test_b91_certificate(self):
        """B91: a certificate suffices until there is an administrator, and then only to close the cluster."""
        self.peer = CERTIFIED
        self.create_root()
        self.assertIn("permission denied", self.call("auth/user/changepw", name="root", password="taken over"))
        self.enable()
        self.assertEqual(self.call("auth/disable"), "user name is empty")
        self.log_in("root")
        self.assertEqual(self.do("user/get", name="root")["roles"], ["root"])
        self.do("disable")
        self.assertTrue(self.leader.authorizer.is_open)

    def test_b91_delayed_change(self):
        """B91: the leader refuses a change that was admitted before there was an administrator, or before closing."""
        self.control("PUT /v1/auth/users/late", {})
        admitted = [
            self.node.authorizer.etcd_administrator(
                self.node.authorizer.access_of(CERTIFIED), CERTIFIED, is_closing=each
            )
            for each in (False, True)
        ]
        self.assertEqual([access.refusal("admin") for access in admitted], [None, None])
        callers, results = [access.rights.caller for access in admitted], []

        def write(caller):
            results.clear()
            self.node.replica.write([account_commands.set_user("late", roles=["admin"])], results.extend, caller=caller)
            self.wait(lambda: results)
            return results[0][0]

        self.control("PUT /v1/auth/users/root", {"roles": ["admin"]})
        self.assertEqual(write(callers[0]), commands.FORBIDDEN)
        self.close()
        self.assertEqual(write(callers[1]), commands.FORBIDDEN)

    def test_remove_all(self):
        """The lists of a new cluster are empty, and a program can remove all that they show later."""
        self.node.configure(etcd_open_accounts=True)
        self.assertEqual([[*self.do(f"{kind}/list")] for kind in ("user", "role")], [["header"]] * 2)
        self.create_root()
        self.do("role/add", name="app")
        self.assertEqual([self.do("user/list")["users"], self.do("role/list")["roles"]], [["root"], ["app", "root"]])
        self.do("user/delete", name="root")
        self.assertEqual(self.do("role/list")["roles"], ["app"])

    def test_only_accounts_of_etcd(self):
        """Neither a certificate nor the setting gives a right in raftkv's own API."""
        self.node.configure(etcd_open_accounts=True)
        self.peer = CERTIFIED
        self.do("role/add", name="app")
        self.expect(403, "PUT /v1/auth/users/eve", body={"roles": ["admin"]}, peer=CERTIFIED)

    def test_conditions_of_closing(self):
        """The rules of raftkv's own API apply, and cannot be evaded by a change of ``anonymous``."""
        self.node.configure(etcd_open_accounts=True)
        self.control("PUT /v1/auth/users/root", {"roles": ["admin"]})
        self.assertIn("no administrator can log in", self.call("auth/enable"))
        self.do("user/changepw", name="root", password=PASSWORD)
        self.assertIn("members accept plain text", self.call("auth/enable"))
        self.assertIn("built in", self.call("auth/user/revoke", name="anonymous", role="all"))
        self.assertNotIn("enabled", self.do("status"))

    def test_password_in_plain_text(self):
        """A new password is refused on a connection on which a login would be."""
        self.node.configure(etcd_open_accounts=True)
        self.peer = replace(REMOTE, is_tls=False)
        self.assertIn("only with TLS", self.call("auth/user/add", name="root", password=PASSWORD))

    def test_audit(self):
        """The audit trail and the audit file have the changes, each with the user and address of its client."""
        self.node.configure(audit_file="audit", audit_level="writes")
        self.peer = CERTIFIED
        self.create_root()
        self.enable()
        self.log_in("root")
        self.do("role/add", name="app")
        entries = self.control("GET /v1/audit")["entries"]
        self.assertEqual(
            [(each["user"], each["action"], each.get("name")) for each in entries],
            [*[("anonymous", "set_user", "root")] * 2, ("anonymous", "close", None), ("root", "set_role", "app")],
        )
        self.assertEqual({each["address"] for each in entries}, {REMOTE.host})
        self.wait(lambda: b"added the role app" in self.node.audit)
        self.assertIn(b"gave the role root to root", self.node.audit)
        self.assertNotIn(PASSWORD.encode(), self.node.audit)

    def test_setting(self):
        """With the setting, any client manages accounts, but only while the cluster is open."""
        self.node.configure(etcd_open_accounts=True)
        self.create_root()
        self.do("user/add", name="app", password=PASSWORD)
        self.enable()
        self.assertEqual(self.call("auth/user/delete", name="app"), "user name is empty")
        self.log_in("app")
        self.assertEqual(self.call("auth/user/grant", user="app", role="root"), "permission denied")


class ChangeTests(AccountTestCase):
    """The administrator of a closed cluster has given the role ``app`` to the user ``app``."""

    def setUp(self):
        super().setUp()
        self.log_in("root")
        self.do("user/add", name="app", password=PASSWORD)
        self.do("role/add", name="app")
        self.do("user/grant", user="app", role="app")

    def grant(self, kind, *bounds):
        self.do("role/grant", name="app", perm={"permType": kind, **span(*bounds)})

    def test_permissions(self):
        """A permission replaces that for the same range, and rights that etcd does not know stay."""
        others = [{"namespace": "default", "prefix": "app/", "rights": ["lock"]}]
        self.control("PUT /v1/auth/roles/app", {"grants": others, "cluster": ["backup"]})
        for kind, *bounds in (("READ", b"app/", b"app0"), ("WRITE", b"k\xfd"), ("READ", b"\0", b"\0")):
            self.grant("READWRITE", *bounds)
            self.grant(kind, *bounds)
            self.assertEqual(len(self.control("GET /v1/auth/roles/app")["grants"]), 2)
            (found,) = self.do("role/get", role="app")["perm"]
            self.assertEqual(
                {"permType": "READ", "range_end": "", **found}, {"permType": kind, **span(*bounds)}, bounds
            )
            self.do("role/revoke", role="app", **span(*bounds))
        self.assertEqual(
            self.control("GET /v1/auth/roles/app"), {"name": "app", "grants": others, "cluster": ["backup"]}
        )

    def test_binary_bounds(self):
        """A role that is read and written back keeps bounds that are not UTF-8, unless their text was edited."""
        self.control("PUT /v1/auth/roles/app", {})
        self.grant("READ", b"a\xfd", b"b")
        role = self.control("GET /v1/auth/roles/app")
        for edit, start in (({}, b"a\xfd"), ({"start": None}, b"a\xfd"), ({"start": "a"}, b"a")):
            self.control("PUT /v1/auth/roles/app", {"grants": [role["grants"][0] | edit]})
            self.assertEqual(self.do("role/get", role="app")["perm"][0]["key"], span(start)["key"])

    def test_rights_of_a_user(self):
        """A user has its permissions, and may see itself, its role, the status and the alarms."""
        self.grant("READWRITE", b"app/", b"app0")
        self.control("PUT /v1/namespaces/other", {})
        self.control("PUT /ns/other/v1/kv/a", b"a large value", status=200)
        self.log_in("app")
        self.assertIn("header", self.call("kv/put", key=span(b"app/a")["key"]))
        self.assertEqual(self.do("user/get", name="app")["roles"], ["app"])
        self.assertEqual(len(self.do("role/get", role="app")["perm"]), 1)
        self.assertIn("header", self.call("maintenance/alarm"))
        self.assertLess(int(self.call("maintenance/status")["dbSize"]), len(b"a large value"))
        for path, body in (
            ("kv/put", {"key": "aw=="}),
            ("auth/user/get", {"name": "root"}),
            ("auth/role/get", {"role": "all"}),
            ("auth/user/changepw", {"name": "app", "password": PASSWORD}),
            ("auth/role/grant", {"name": "app", "perm": span(b"k")}),
            ("auth/disable", {}),
            ("maintenance/alarm", {"action": "ACTIVATE", "alarm": "NOSPACE"}),
        ):
            self.assertEqual(self.call(path, **body), "permission denied")

    def test_changes_of_users(self):
        """Removing a role takes it from its users, and a user without a password is named by its certificate."""
        self.do("user/add", name="job", options={"no_password": True})
        self.do("user/grant", user="job", role="app")
        self.do("role/delete", role="app")
        job = self.control("GET /v1/auth/users/job")
        self.assertEqual((job["roles"], job["certificates"], job["has_password"]), ([], ["cn:job"], False))
        self.do("user/delete", name="job")
        self.do("user/grant", user="app", role="root")
        self.do("user/revoke", name="app", role="root")
        self.do("user/changepw", name="app", password="another password")
        self.assertEqual(self.do("user/list")["users"], ["app", "root"])
        self.log_in("app", "another password")
        self.assertNotIn("roles", self.do("user/get", name="app"))

    def test_built_in_names(self):
        """The lists hide no right that was given through raftkv's API, and show no role under the name of another."""
        self.control("PUT /v1/auth/roles/root", {})
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["app"]})
        self.control("PUT /v1/auth/users/app", {"roles": ["all", "root"]})
        self.assertEqual(self.do("user/list")["users"], ["anonymous", "app", "root"])
        self.assertEqual(self.do("role/list")["roles"], ["admin", "all", "app", "root"])
        self.assertEqual(self.do("user/get", name="root")["roles"], ["admin"])

    def test_errors(self):
        """Errors have etcd's texts; what only raftkv refuses is explained. None changes anything."""
        before = self.leader.replica.state().accounts.last_change
        for path, body, text in (
            ("user/add", {"name": "app", "password": PASSWORD}, "^user name already exists$"),
            ("user/add", {"password": PASSWORD}, "^user name is empty$"),
            ("user/add", {"name": "<app>", "password": PASSWORD}, "a-z 0-9"),
            ("user/add", {"name": "b", "password": "short"}, "expected 8 to"),
            ("user/add", {"name": "b", "hashedPassword": "x"}, "bcrypt"),
            ("user/changepw", {"name": "b", "password": PASSWORD}, "^user name not found$"),
            ("user/delete", {"name": "b"}, "^user name not found$"),
            ("user/delete", {"name": "root"}, "needs an administrator"),
            ("user/grant", {"user": "app", "role": "b"}, "^role name not found$"),
            ("user/revoke", {"name": "app", "role": "root"}, "^role is not granted to the user$"),
            ("role/add", {"name": "app"}, "^role name already exists$"),
            ("role/add", {}, "^role name is empty$"),
            ("role/delete", {"role": "root"}, "built in"),
            ("role/add", {"name": "admin"}, "built in"),
            ("role/grant", {"name": "admin", "perm": span(b"a")}, "built in"),
            ("user/grant", {"user": "app", "role": "admin"}, "built in"),
            ("user/grant", {"user": "app", "role": "all"}, "built in"),
            ("user/add", {"name": "anonymous", "password": PASSWORD}, "built in"),
            ("user/grant", {"user": "anonymous", "role": "app"}, "built in"),
            ("role/grant", {"name": "app"}, "^permission not given$"),
            ("role/grant", {"name": "app", "perm": span(b"b", b"a")}, "range_end after the key"),
            ("role/revoke", {"role": "app", **span(b"a")}, "^permission is not granted to the role$"),
        ):
            self.assertRegex(self.call(f"auth/{path}", **body), text)
        self.assertEqual(self.leader.replica.state().accounts.last_change, before)

    def test_simultaneous_changes(self):
        """Calls at different nodes lose none of each other's changes, and only one creates a user."""
        self.grant("READ", b"old")

        def at_once(requests):
            nodes = [*self.nodes.values()] * len(requests)
            sent = [
                self.begin(f"POST /v3/auth/{path}", *self.headers, body=json.dumps(body).encode(), node=node)
                for (path, body), node in zip(requests, nodes, strict=False)
            ]
            return sorted(self.finish(each).status for each in sent)

        grants = [("role/grant", {"name": "app", "perm": span(b"%d" % number)}) for number in range(8)]
        self.assertEqual(at_once([("role/revoke", {"role": "app", **span(b"old")}), *grants]), [200] * 9)
        keys = sorted(each["key"] for each in self.control("GET /v1/auth/roles/app")["grants"])
        self.assertEqual(keys, list("01234567"))
        self.assertEqual(at_once([("user/add", {"name": "b", "password": PASSWORD})] * 3).count(200), 1)
