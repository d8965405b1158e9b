"""``raftkv auth apply`` with a real node."""

import json

from tests.functional.commands import CommandTestCase
from tests.support.served_cluster import cheap_hash

FILE = """
namespaces:
  shop: {max_keys: 0, max_bytes: 1KiB}
roles:
  app: {grants: [{namespace: shop, prefix: carts/, rights: [read]}, {key: k, rights: [read]}], cluster: [monitor]}
users:
  alice: {roles: [app], requests_per_second: 5, etcd_namespace: default, password_hash: "HASH"}
  bob: {}
"""


class ApplyTests(CommandTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start_node()
        [self.node] = self.nodes
        self.assertEqual(self.node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"]}).status, 200)
        token = self.node.control("POST", "/v1/auth/tokens", {"user": "root"}).json["token"]
        self.variables = {**self.variables, "RAFTKV_TOKEN": token}
        self.hash = cheap_hash("first password")
        self.file = FILE.replace("HASH", self.hash)
        self.created = self.apply(self.file)

    def apply(self, text: str, options: str = "") -> str:
        (self.folder / "accounts").write_text(text)
        return self.call(f"auth apply {self.folder}/accounts {options}")

    def accounts(self) -> list[object]:
        paths = ("/v1/auth/users", "/v1/auth/roles", "/v1/namespaces", "/v1/auth/passwords")
        return [self.node.control("GET", path).json for path in paths]

    def test_repeated(self) -> None:
        """The first run prints each account, and the second only the one that the file lacks."""
        for line in ("namespace shop created", "role app created", "user alice created", "user bob created"):
            self.assertIn(line, self.created.splitlines())
        self.assertNotIn(self.hash, self.created)
        self.assertEqual(self.apply(self.file), "users that the file lacks: root\n")
        self.assertEqual(self.apply(f"{self.file}  root: {{}}"), "")

    def test_dry_run(self) -> None:
        """A dry run prints the changed fields, and changes nothing. A role loses a field that the file lacks."""
        before, file = self.accounts(), self.file.replace(", cluster: [monitor]", "").replace("1KiB", "2KiB")
        self.assertEqual(
            self.apply(f"{file}  root: {{}}\n  carol: {{disabled: true}}", "--dry-run").splitlines(),
            [
                *("namespace shop would be changed", "  max_bytes: 1024 -> 2048"),
                *("role app would be changed", '  cluster: ["monitor"] -> null'),
                *("user carol would be created", "  disabled: true"),
            ],
        )
        self.assertEqual(self.accounts(), before)

    def test_absent_accounts(self) -> None:
        """Accounts that the file lacks are listed, and kept."""
        before = self.accounts()
        self.assertEqual(
            json.loads(self.apply("users: {bob: {}}", "--json")),
            {"not_in_file": {"namespaces": ["shop"], "roles": ["app"], "users": ["alice", "root"]}},
        )
        self.assertEqual(self.accounts(), before)

    def test_password(self) -> None:
        """A changed or removed password is printed and applied, although no node returns a hash."""
        for password_hash, new, status in ((cheap_hash("second password"), "new", 200), ("", None, 401)):
            printed = self.apply(FILE.replace("HASH", password_hash), "--json").splitlines()[0]
            fields = {"password": {"old": "old", "new": new}}
            self.assertEqual(
                json.loads(printed), {"user": "alice", "created": False, "fields": fields, "dry_run": False}
            )
            login = {"user": "alice", "password": "second password"}
            self.assertEqual(self.node.request("POST", "/v1/auth/login", login).status, status)
