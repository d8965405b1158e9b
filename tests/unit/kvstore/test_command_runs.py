"""Consecutive commands of one caller are authorized together, with the decisions that each gets by itself."""

import random

from raftkv.kvstore.account_commands import add_token, set_role
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.authorization import allows_together, refusal_of
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import (
    ANY,
    EXISTS,
    FORBIDDEN,
    FOREIGN_LEASE,
    KEEP_LEASE,
    OK,
    UNAUTHENTICATED,
    grant,
    in_session,
    keepalive,
    put,
    transaction,
)
from raftkv.kvstore.namespaces import DEFAULT, OWNED_SESSION, stored_command, stored_commands
from tests.unit.kvstore.accounts_test_case import CONTROL, KEYS, AccountsTestCase, draw_command, on_prefix

_OWN, _FOREIGN, _SHARED, _WITH_LOST_KEY, _MISSING = _LEASES = range(101, 106)


def _draw_run(rng):
    """Draw commands that are mostly of one kind."""
    keys = rng.sample((*KEYS, b"\xff\x00\x00\x00\x01a"), rng.randint(1, 3))
    kinds = (
        lambda: put(rng.choice(keys), b"v", rng.choice((ANY, ANY, EXISTS, 1))),
        lambda: put(rng.choice(keys), b"v", rng.choice((ANY, EXISTS)), lease=rng.choice((0, KEEP_LEASE, *_LEASES))),
        lambda: keepalive(rng.choice(_LEASES)),
        lambda: transaction([], [], [transaction([], [kinds[1]()])]),
        lambda: draw_command(rng),
    )
    usual = rng.choice(kinds)
    run = [(usual if rng.random() < 0.9 else rng.choice(kinds))() for _ in range(rng.randint(1, 4))]
    if rng.random() < 0.3:
        return [in_session(rng.choice((b"c", b"c", OWNED_SESSION)), 1, each) for each in run]
    return run


class RunTests(AccountsTestCase):
    """``ann`` may use the keys with ``a``, and only write those with ``c``."""

    def setUp(self):
        super().setUp()
        self.ann, self.bob = self.user("ann", on_prefix(b"")), self.user("bob", on_prefix(b""))
        for lease, key, caller in (
            (_OWN, b"a/own", self.ann),
            (_FOREIGN, b"a/foreign", self.bob),
            (_SHARED, b"a/shared", ANONYMOUS),
            (_WITH_LOST_KEY, b"b/lost", self.ann),
        ):
            self.do(grant(60_000, lease), caller)
            self.do(put(key, b"", lease=lease), caller)
        self.do(set_role("ann", [on_prefix(b"a"), on_prefix(b"c", "write")]))
        self.tenant = self.namespace("team")

    def statuses(self, caller, *run):
        return [result[0] for result in self.together(*((command, caller) for command in run))]

    def test_key_between_granted_ones(self):
        """A put without a right is refused, even if the lowest and the highest key of its run are allowed."""
        self.assertEqual(self.statuses(self.ann, *(put(key, b"") for key in (b"a", b"b", b"c"))), [OK, FORBIDDEN, OK])

    def test_key_at_the_end_of_a_grant(self):
        """So is one whose key is the first after a granted range."""
        self.assertEqual(self.statuses(self.ann, put(b"a", b""), put(b"b", b"")), [OK, FORBIDDEN])

    def test_swap_among_puts(self):
        """A swap of etcd's API needs the right to read, also after a put that does not. ``If-Match`` does not."""
        run = put(b"c", b""), put(b"c", b"", EXISTS)
        self.assertEqual(self.statuses(self.ann._replace(is_etcd=True), *run), [OK, FORBIDDEN])
        self.assertEqual(self.statuses(self.ann, *run), [OK, OK])

    def test_put_with_foreign_lease(self):
        """The lease of a put is checked, also if the keys of its run are allowed."""
        run = put(b"a", b""), put(b"a", b"", lease=_FOREIGN)
        self.assertEqual(self.statuses(self.ann, *run), [OK, FOREIGN_LEASE])

    def test_transactions(self):
        """They pass together only for a caller with all keys, without a lease, and outside of other namespaces."""
        plain, leased = (transaction([], [], [put(b"a", b"", lease=lease)]) for lease in (0, _FOREIGN))
        for caller, run, expected in (
            (CONTROL, [plain] * 2, True),
            (CONTROL, [plain, leased], False),
            (CONTROL._replace(namespace=self.tenant.namespace), [plain], False),
            (self.ann, [plain], False),
        ):
            self.assertIs(
                allows_together(self.store, caller, self.store.accounts.permissions_of(caller), run), expected
            )

    def test_keepalives(self):
        """Each lease of a run is checked for its owner and its key."""
        for lease, status in ((_SHARED, OK), (_FOREIGN, FOREIGN_LEASE), (_WITH_LOST_KEY, FOREIGN_LEASE)):
            self.assertEqual(self.statuses(self.ann, keepalive(_OWN), keepalive(lease)), [OK, status])

    def test_expired_token(self):
        """A run is refused from the end of its token on."""
        self.do(add_token(bytes(32), self.ann.user, expires_ms=2000))
        caller, run = self.ann._replace(token=token_id(bytes(32))), [put(b"a", b"")] * 2
        self.assertEqual(self.statuses(caller, *run), [OK] * 2)
        self.now_ms = 2000
        self.assertEqual(self.statuses(caller, *run), [UNAUTHENTICATED] * 2)

    def test_same_decisions(self):
        """No command of a run that is allowed together would be refused by itself."""
        rng, allowed = random.Random(1), 0
        callers = (self.ann, self.ann._replace(is_etcd=True), self.bob, ANONYMOUS, CONTROL, self.tenant)
        for _ in range(3000):
            caller, run = rng.choice(callers), _draw_run(rng)
            if allows_together(self.store, caller, self.store.accounts.permissions_of(caller), run):
                allowed += 1
                self.assertEqual({refusal_of(self.store, caller, each) for each in run}, {None}, (caller, run))
        self.assertGreater(allowed, 500)

    def test_same_stored_commands(self):
        """The commands of a run get the stored keys and sessions that each gets by itself."""
        rng = random.Random(2)
        for _ in range(2000):
            namespace = rng.choice((DEFAULT, DEFAULT, self.store.accounts.namespace("team")))
            user, run = rng.choice((ANONYMOUS.user, self.ann.user)), _draw_run(rng)
            expected = [stored_command(namespace, user, each) for each in run]
            self.assertEqual([*stored_commands(namespace, user, run)], expected)
