"""The YAML file of namespaces, roles and users."""

from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli import main
from raftkv.errors import ConfigurationError
from raftkv.kvstore.account_commands import NAMESPACE_FIELDS
from raftkv.offline.accounts_file import initial_commands, read_accounts_file


class AccountsFileTests(SynchronousTestCase):
    def file(self, text: str, encoding: str = "utf-8") -> Path:
        path = Path(self.mktemp())
        path.write_text(text, encoding)
        return path

    def test_as_people_write_it(self) -> None:
        """Encodings, line ends, anchors, empty entries and names that look like numbers are read as meant."""
        text = (
            "---\r\nusers:\r\n  007: &ci {roles: [no], disabled: yes}  # comment\r\n  other: *ci\r\n  empty:\r\n"
            "roles: {no: {grants: [{prefix: 2024, rights: [read]}, {key: 'a\u200db', rights: [lock]}]}}\r\n"
            "namespaces: {a: {max_keys: 100_000, requests_per_second: 0.5}}"
        )
        user = {"roles": ["no"], "disabled": True}
        grants = [{"prefix": "2024", "rights": ["read"]}, {"key": "a\u200db", "rights": ["lock"]}]
        expected = [
            ("namespaces", {"a": {"max_keys": 100_000, "requests_per_second": 0.5}}),
            ("roles", {"no": {"grants": grants}}),
            ("users", {"007": user, "other": user, "empty": {}}),
        ]
        for encoding in ("utf-8", "utf-8-sig"):
            self.assertEqual(list(read_accounts_file(self.file(text, encoding)).items()), expected)
        self.assertEqual(read_accounts_file(self.file('{\n\t"users": {"a": {}}\n}'))["users"], {"a": {}})

    def test_numbers(self) -> None:
        """Sizes and numbers are read as in a node's file."""
        for field, text, value in (
            ("max_bytes", "1GiB", 2**30),
            ("write_bytes_per_second", "1.5 Mi", 3 * 2**19),
            ("max_keys", "'500'", 500),
            ("max_keys", "6.7108864e+07", 2**26),
            ("requests_per_second", "1e3", 1000.0),
            ("requests_per_second", "5", 5),
        ):
            found = read_accounts_file(self.file(f"namespaces: {{a: {{{field}: {text}}}}}"))
            self.assertEqual(repr(found["namespaces"]["a"][field]), repr(value))

    def test_quota_without_value(self) -> None:
        """Each quota whose value was left out is refused with its own line."""
        places = [*(("namespaces", field) for field in NAMESPACE_FIELDS), ("users", "requests_per_second")]
        for section, field in places:
            for entry in (f"\n    {field}:\n", f"\n    {field}:  # 5\n\n", f" {{\n{field}: }}", f" {{\n{field}\n}}"):
                path = self.file(f"{section}:\n  a:{entry}")
                message = str(self.assertRaises(ConfigurationError, read_accounts_file, path))
                self.assertIn(f"{path}, line 3: {section}.a: {field}: found no value", message)

    def test_no_limit(self) -> None:
        """An explicit ``null`` or 0 means no limit, and an empty list of roles needs no value."""
        for text, value in (("null", None), ("~", None), ("0", 0)):
            found = read_accounts_file(
                self.file(f"namespaces: {{a: {{max_bytes: {text}}}}}\nusers: {{a: {{roles: }}}}")
            )
            self.assertEqual(found["namespaces"], {"a": {"max_bytes": value}})

    def test_warnings(self) -> None:
        """A star in a prefix and an octal number are accepted with a warning; a star in a key needs none."""
        accounts = self.file(
            "roles: {r: {grants: [{prefix: carts/*, rights: [read]}, {key: b*, rights: [read]}]}}\n"
            "namespaces: {a: {max_keys: 010, max_bytes: 10}}\nusers: {a: {roles: [admin], certificates: ['cn:a']}}"
        )
        self.assertEqual(read_accounts_file(accounts)["namespaces"]["a"]["max_keys"], 8)
        config = self.file(f"raft: {{nodeID: a, dataDir: a}}\nauth: {{initial: {accounts.resolve()}}}")
        output = CliRunner().invoke(main, ["config", "check", str(config)]).output
        self.assertRegex(output, r"line 1: roles.r: .*'carts/\*' is no wildcard.*line 2: .* 010 as 8")
        self.assertNotRegex(output, r"b\*|max_bytes")

    def test_mistakes(self) -> None:
        """A mistake is reported with its place, and without a password or hash."""
        for text, expected in {
            "user: {}": "no known section, expected a file of accounts with any of namespaces, roles, users",
            "roles: {}\nuser: {}": "line 2: 'user': unknown section",
            "users: [a]": "users: expected a map",
            "users:\n  a:\n  a:": "'a' is in the lines 2 and 3",
            "users:\n  a:\n  b/b:": "line 3: users.b/b: name: expected",
            "users: {a: {password: canary}}": "expected password_hash",
            "users: {a: {password_hash: canary}}": "expected an argon2id hash",
            "users: {a: {password_hash: $argon2id$v=19$m=8,t=2,p=1$canary$canary}}": "in quotes",
            "users: {a: {roles: admin}}": "roles: expected a list",
            "users: {a: {roles: &r [*r]}}": "too many nested values",
            "users: {a: {roles: [typo]}}": "users.a: roles: there is no role typo",
            "roles: {r: {grants: [{prefix: , rights: [read]}]}}": "grants[0]: expected one of key, prefix",
            "roles: {r: {grants: [{prefix: a, rights: [reed]}]}}": "expected any of read, write, lock",
            "namespaces: {a: {max_keys: many}}": "max_keys: must be a number",
            "namespaces: {a: {max_keys: 1KiB}}": "max_keys: must be a number",
            "namespaces: {a: {max_bytes: 1GB}}": "or a size such as 512KiB",
            "namespaces: {a: {requests_per_second: 50%}}": "requests_per_second: ",
            "users: {a: ": "line 1",
            r'users: {a: {password_hash: "canary\U00110000"}}': "found an escape beyond Unicode",
            r'users: {"\UFFFFFFFF": {}}': "found an escape beyond Unicode",
            "": "needs an administrator",
        }.items():
            message = str(self.assertRaises(ConfigurationError, initial_commands, self.file(text)))
            self.assertIn(expected, message)
            self.assertNotIn("canary", message)
        self.assertIn("cannot be read", str(self.assertRaises(ConfigurationError, initial_commands, self.mktemp())))
