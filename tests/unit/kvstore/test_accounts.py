"""Users, roles and tokens in the replicated state, their documents, and the audit trail."""

import random
from typing import Any

from raftkv.access.reads.audit_trail import AuditQuery, audit_page
from raftkv.errors import BadRequest, Compacted
from raftkv.kvstore import account_changes, commands
from raftkv.kvstore.account_commands import (
    add_token,
    check_account_command,
    expire_tokens,
    free_namespace,
    remove_namespace,
    remove_role,
    remove_user,
    revoke_token,
    set_namespace,
    set_open,
    set_role,
    set_user,
)
from raftkv.kvstore.account_documents import (
    namespace_command,
    namespace_document,
    role_command,
    role_document,
    user_command,
    user_document,
)
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.callers import ANONYMOUS, NODE, Caller
from raftkv.kvstore.commands import (
    OK,
    compact,
    delete,
    grant,
    in_session,
    lock,
    put,
    set_feature_level,
    transaction,
)
from tests.unit.kvstore.accounts_test_case import (
    CONTROL,
    PASSWORD_HASH,
    AccountsTestCase,
    on_prefix,
)
from tests.unit.kvstore.helpers import restore, snapshot


class UserTests(AccountsTestCase):
    def test_administrator_remains(self) -> None:
        """A closed cluster always has an administrator, who is never anonymous."""
        self.assertIn("needs an administrator", self.refused(set_open(False)))
        self.user("root", cluster=("admin",))
        self.do(set_open(False))
        digest = self.store.digest()
        for command in (
            remove_user("root"),
            set_user("root", disabled=True),
            set_user("root", roles=[]),
            set_role("root"),
        ):
            self.assertIn("needs an administrator", self.refused(command))
        self.assertIn("anonymous cannot", self.refused(set_user("anonymous", roles=["root"])))
        self.assertIn("take it from root", self.refused(remove_role("root")))
        self.assertIn("no role typo", self.refused(set_user("new", roles=["typo"])))
        self.assertIn("forbidden", self.refused(put(b"k", b""), ANONYMOUS))
        self.assertEqual(self.store.digest(), digest)

    def test_same_name(self) -> None:
        """A new user with the name of a removed one has neither its number nor its tokens or certificates."""
        old = self.user("app", on_prefix(b""), certificates=["dns:ci.example"])
        self.assertIn("identifies the user app", self.refused(set_user("other", certificates=["dns:ci.example"])))
        self.do(add_token(bytes(32), old.user))
        self.do(remove_user("app"))
        self.user("app", on_prefix(b""))
        self.assertIn("unauthenticated", self.refused(put(b"k", b""), old))
        self.assertEqual(
            (self.store.accounts.tokens(), self.store.accounts.user_by_certificate("dns:ci.example")), ([], None)
        )

    def test_change_among_other_commands(self) -> None:
        """A change of rights is refused in a write with other commands, which were checked against the old rights."""
        app = self.user("app", on_prefix(b""))
        results = self.together((remove_user("app"), CONTROL), (put(b"k", b""), app))
        self.assertEqual([result[0] for result in results], [commands.ACCOUNT_CONFLICT, OK])


class TokenTests(AccountsTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.app = self.user("app", on_prefix(b""), password_hash=PASSWORD_HASH)

    def token(self, number: int, **options: Any) -> Caller:
        self.do(add_token(number.to_bytes(32), self.app.user, **options), self.app)
        return self.app._replace(token=token_id(number.to_bytes(32)))

    def test_restricted(self) -> None:
        """A token with fewer roles cannot use the others, nor create or revoke a token that has them."""
        narrow, wide = self.token(1, roles=[]), self.token(2)
        wider = [add_token(bytes(32), narrow.user, roles) for roles in (None, ["app"])]
        for command in (put(b"k", b""), revoke_token(wide.token), *wider):
            self.assertIn("forbidden", self.refused(command, narrow))
        self.assertIn("does not have the role admin", self.refused(add_token(bytes(32), wide.user, ["admin"]), wide))
        self.do(revoke_token(narrow.token), narrow)

    def test_new_password(self) -> None:
        """A new password ends logins, also one that is still under way, but no other tokens."""
        login, lasting = self.token(1, password_version=1), self.token(2)
        self.do(set_user("app", password_hash=PASSWORD_HASH))
        self.do(put(b"k", b""), login)
        self.do(set_user("app", password_hash=PASSWORD_HASH + "x"))
        self.assertIn("unauthenticated", self.refused(put(b"k", b""), login))
        self.assertIn("unauthenticated", self.refused(add_token(bytes(32), login.user, password_version=1), NODE))
        self.assertIn("unauthenticated", self.refused(put(b"k", b""), self.app._replace(password_version=1)))
        self.do(put(b"k", b""), self.app._replace(password_version=2))
        self.do(put(b"k", b""), lasting)

    def test_expiry(self) -> None:
        """A token is refused from its time on, even before it is removed."""
        early, late = self.token(1, expires_ms=2000), self.token(2, expires_ms=3000)
        self.do(put(b"k", b""), early)
        self.now_ms = self.store.accounts.next_expiry_ms()
        self.assertIn("unauthenticated", self.refused(put(b"k", b""), early))
        self.assertEqual((self.do(expire_tokens(9))[1], self.store.accounts.next_expiry_ms()), (1, 3000))
        self.do(put(b"k", b""), late)

    def test_limit(self) -> None:
        """At the limit of tokens, old logins make room, and other tokens stay."""
        self.patch(account_changes, "MAX_TOKENS", 2)
        _, *lasting = self.token(1, password_version=1), self.token(2), self.token(3)
        self.assertIn("first revoke one", self.refused(add_token(bytes(32), self.app.user)))
        self.assertEqual({token.id for token in self.store.accounts.tokens()}, {each.token for each in lasting})


class FormatTests(AccountsTestCase):
    def test_b74_snapshot(self) -> None:
        """A snapshot has the accounts of its moment, and they hold in a cluster that is restored from it (B74)."""
        app = self.user("app", on_prefix(b"k"))
        for command in (set_user("root", roles=["admin"]), set_open(False), add_token(bytes(32), app.user)):
            self.do(command)
        self.do(put(b"k", b"", ttl_ms=1000), app)
        expected, view = snapshot(self.store), self.store.capture()
        self.do(delete(b"k"), app)
        self.do(remove_user("app"))
        self.store = restore(view)
        self.assertEqual(snapshot(self.store), expected)
        self.store.begin_anew(100)
        self.do(put(b"k", b""), app._replace(token=token_id(bytes(32))))
        self.assertIn("forbidden", self.refused(put(b"k", b""), ANONYMOUS))
        self.assertGreater(self.user("new").user, 100)

    def test_digest(self) -> None:
        """States that differ in one field of an account, or in the owner of a lease, have different digests."""
        app = self.user("app", on_prefix(b""))
        chunks, digests = snapshot(self.store), []
        for request in (
            *((set_role("r", [on_prefix(prefix)]), CONTROL) for prefix in (b"a", b"b")),
            *((set_user("u", disabled=flag), CONTROL) for flag in (False, True)),
            *((set_namespace("n", max_keys=number), CONTROL) for number in (1, 2)),
            *((add_token(bytes(32), app.user, note=note), CONTROL) for note in "ab"),
            *((grant(1000), caller) for caller in (app, ANONYMOUS)),
        ):
            self.store = restore(chunks)
            self.do(*request)
            digests.append(self.store.digest())
        self.assertEqual(len(set(digests)), len(digests))

    def test_lower_level(self) -> None:
        """The level can be lowered without accounts and namespaces, and snapshots then have no trace of them."""
        app, inside = self.user("app", on_prefix(b"")), self.namespace("a")
        self.do(in_session(b"c", 0, put(b"k", b"", ttl_ms=1000)), app)
        self.do(put(b"hidden", b""), inside)
        for level in (0, 1):
            self.assertIn("users, roles, namespaces", self.refused(set_feature_level(level)))
        for command in (remove_user("app"), remove_role("app"), remove_namespace("a", force=True)):
            self.do(command)
        self.assertIn("still being freed", self.refused(set_feature_level(0)))
        for command in (free_namespace(9), free_namespace(9), set_feature_level(0)):
            self.do(command)
        chunks = snapshot(self.store)
        self.assertEqual([word for word in (b"hidden", b"owner", b"app") if word in b"".join(chunks)], [])
        self.store = restore(chunks)
        self.assertEqual((len(self.store), self.store.lease_count), (1, 1))
        self.do(set_feature_level(2))
        self.assertNotEqual(self.user("app").user, app.user)

    def test_damaged_commands(self) -> None:
        """A command with a wrong element is either refused by the check, or can be applied and restored."""
        rng, app = random.Random(4), self.user("app")
        wrong = (None, True, -1, 2**63, 1.5, float("nan"), "", "number", "\ud800", "anonymous", b"", (), ((),), {})

        def damaged(value: Any) -> Any:
            if type(value) is not tuple or not value or rng.random() < 0.2:
                return rng.choice(wrong)
            place = rng.randrange(len(value))
            return (*value[:place], damaged(value[place]), *value[place + 1 :])

        for command in 300 * (
            set_role("r", [on_prefix(b"a")], ["monitor"]),
            set_user("u", roles=["app"], certificates=["dns:a"], requests_per_second=1, password_hash=PASSWORD_HASH),
            add_token(bytes(32), app.user, ["app"], 5, "note", 0),
            set_namespace("n", max_keys=1),
        ):
            rest = damaged(command[1:])
            changed = (command[0], *(rest if type(rest) is tuple else ()))
            try:
                check_account_command(changed)
            except BadRequest:
                continue
            self.result(changed)
        self.assertEqual(restore(snapshot(self.store)).digest(), self.store.digest())

    def test_documents(self) -> None:
        """The document of an object can be written back without changing it."""
        ranges = [{"key": "é"}, {"prefix": ""}, {"prefix": "ÿ"}, {"start": "a"}, {"start": "a", "end": "x"}]
        grants = [{"namespace": "default", **each, "rights": ["read"]} for each in ranges]
        self.do(role_command("z", {"grants": grants}))
        self.do(user_command("z", {"roles": ["z"], "password_hash": PASSWORD_HASH}))
        self.do(namespace_command("z", {"max_keys": 5}))
        accounts, digest = self.store.accounts, self.store.digest()
        self.assertEqual(role_document(accounts.roles()[-1])["grants"], grants)
        self.do(role_command("z", role_document(accounts.roles()[-1])))
        self.do(user_command("z", user_document(accounts.users()[-1])))
        self.do(namespace_command("z", namespace_document(self.store, accounts.namespaces()[-1], 0)))
        self.assertEqual(self.store.digest(), digest)


class AuditTests(AccountsTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.do(transaction([], [put(b"a", b"value"), put(b"b", b"value")]), self.user("app", on_prefix(b"")))
        self.do(remove_user("app"))
        self.together((put(b"a", b""), self.namespace("n")), (lock(b"l", ttl_ms=1000), NODE), (delete(b"b"), ANONYMOUS))

    def trail(self, **query: Any) -> list[str]:
        """Read the trail in pages of one entry."""
        pages = [audit_page(self.store, AuditQuery(**query), limit=1)]
        while position := pages[-1].next:
            pages.append(audit_page(self.store, AuditQuery(**query), limit=1, position=position))
        return [f"{e.user} {e.action} {e.name or e.key.decode()}" for page in pages for e in page.entries]

    def test_order(self) -> None:
        """Changes of keys and accounts are in the order of the log, also in a restored state."""
        self.store = restore(snapshot(self.store))
        self.assertEqual(
            [line.removeprefix("(control socket) ") for line in self.trail()],
            [
                *("set_role app", "set_user app", "app put a", "app put b", "remove_user app", "set_namespace n"),
                *("anonymous put a", "anonymous delete b"),
            ],
        )

    def test_queries(self) -> None:
        """Entries are selected by prefix, user, namespace and revision."""
        self.assertEqual(self.trail(prefix=b"b"), ["app put b", "anonymous delete b"])
        self.assertEqual(self.trail(namespace="n"), ["anonymous put a"])
        self.assertEqual(self.trail(from_revision=3), ["anonymous delete b"])
        document = audit_page(self.store, AuditQuery(user="app"), limit=1).entries[0].document()
        self.assertEqual(
            list(document.values()), [1, "1970-01-01T00:00:01.000Z", "app", None, "192.0.2.1", "put", "default", "a"]
        )

    def test_compaction(self) -> None:
        """Changes of accounts outlast the history, and a reader is notified if its next page is gone."""
        position = audit_page(self.store, AuditQuery(), limit=3).next
        self.do(compact(4))
        self.assertEqual(self.trail()[3:], ["(control socket) set_namespace n", "anonymous delete b"])
        self.assertEqual(audit_page(self.store, AuditQuery(), limit=1).since_revision, 4)
        self.assertRaises(Compacted, audit_page, self.store, AuditQuery(), limit=1, position=position)
        self.assertRaises(BadRequest, audit_page, self.store, AuditQuery(), limit=1, position="1.2")
