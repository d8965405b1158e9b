"""The audit trail of accounts keeps the changes of administrators and other users during a flood of tokens."""

from collections import Counter

from raftkv.access.reads.audit_trail import AuditQuery, audit_page
from raftkv.kvstore import account_changes, displaced_changes
from raftkv.kvstore.account_commands import add_token, revoke_token, set_user
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.commands import put
from tests.unit.kvstore.accounts_test_case import AccountsTestCase, on_prefix
from tests.unit.kvstore.helpers import restore, snapshot


class FloodTests(AccountsTestCase):
    """The table has 10 changes, and 6 displaced ones of each kind are kept."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(account_changes, "KEPT_CHANGES", 10)
        self.patch(displaced_changes, "MAX_DISPLACED", 6)
        self.ann, self.eve = self.user("ann", on_prefix(b"")), self.user("eve")
        self.secrets = (number.to_bytes(32) for number in range(1000))

    def make_tokens(self, caller, count: int) -> None:
        for _ in range(count):
            self.do(add_token(secret := next(self.secrets), caller.user), caller)
            self.do(revoke_token(token_id(secret)), caller)

    def trail(self) -> list:
        pages = [audit_page(self.store, AuditQuery(), limit=3)]
        while position := pages[-1].next:
            pages.append(audit_page(self.store, AuditQuery(), limit=3, position=position))
        return [entry for page in pages for entry in page.entries]

    def test_flood(self) -> None:
        """A user without roles displaces only its own changes, and the trail stays in order, bounded and durable."""
        self.make_tokens(self.ann, 1)
        self.do(put(b"k", b""), self.ann)
        before = self.trail()
        for _ in range(2):
            self.make_tokens(self.eve, 30)
            self.store = restore(snapshot(self.store))
            trail = self.trail()
            self.assertEqual((trail[: len(before)], len(trail)), (before, len(before) + 14))

    def test_shares(self) -> None:
        """Users with many changes get equal shares, and the changes of administrators have a bound of their own."""
        self.make_tokens(self.ann, 30)
        self.make_tokens(self.eve, 30)
        for number in range(30):
            self.do(set_user(f"u{number}"))
        self.assertEqual(Counter(each.user for each in self.trail()), {"ann": 3, "eve": 3, "(control socket)": 16})

    def test_same_state(self) -> None:
        """The displaced changes are not in the digest, and a restart does not change which ones are kept."""
        chunks = []
        for restarts in (False, True):
            self.setUp()
            for caller in (self.ann, self.eve, self.ann) * 5:
                self.make_tokens(caller, 2)
                if restarts:
                    self.store = restore(snapshot(self.store))
            chunks.append(snapshot(self.store))
        self.assertEqual(*chunks)
        digest = self.store.digest()
        self.store.accounts.displaced.changes.clear()
        self.assertEqual(restore(snapshot(self.store)).digest(), digest)
