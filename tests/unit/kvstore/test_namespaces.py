"""Namespaces: their separation, quotas, rates and removal."""

import random
from typing import Any

from raftkv.kvstore import Store, commands
from raftkv.kvstore.account_commands import (
    free_namespace,
    remove_namespace,
)
from raftkv.kvstore.callers import ANONYMOUS, Caller
from raftkv.kvstore.commands import (
    OK,
    delete,
    delete_range,
    fenced,
    grant,
    in_session,
    lock,
    put,
    revoke,
    transaction,
    unlock,
)
from raftkv.kvstore.lease_rights import lease_refusal
from tests import marks
from tests.unit.kvstore.accounts_test_case import (
    CONTROL,
    KEYS,
    AccountsTestCase,
    draw_command,
    on_prefix,
)
from tests.unit.kvstore.helpers import apply, restore, snapshot


def without_revisions(value: Any) -> Any:
    """Return a result whose records have only value and version."""
    if type(value) is not tuple:
        return value
    return (value[0], value[3]) if len(value) == 5 and type(value[0]) is bytes else tuple(map(without_revisions, value))


class NamespaceTestCase(AccountsTestCase):
    def usage(self, name: str) -> tuple[int, int]:
        """Return the usage of a namespace, after comparing it with its keys."""
        namespace = self.store.accounts.namespace(name)
        assert namespace is not None
        items = list(self.store.scan(*namespace.range(b"", b""), 1000))
        usage = (len(items), sum(len(namespace.strip(key)) + len(record[0]) for key, record in items))
        self.assertEqual(self.store.usage(namespace), usage)
        return usage


class SeparationTests(NamespaceTestCase):
    @marks.long
    def test_b97_three_stores(self) -> None:
        """Three namespaces answer like three stores, whatever the bounds of ranges; only numbers differ (B97)."""
        rng = random.Random(97)
        stores = {caller: Store() for caller in (ANONYMOUS, self.namespace("a"), self.namespace("b"))}
        for number in range(2000):
            caller, command = rng.choice(list(stores)), draw_command(rng)
            sent = in_session(b"c", number, command) if number % 2 else command
            found, (expected,) = self.result(sent, caller), apply(stores[caller], sent)
            self.assertEqual(found[0], expected[0], command)
            if command[0] != commands.LOCK:
                self.assertEqual(without_revisions(found[2:]), without_revisions(expected[2:]), command)
            self.assertEqual(self.usage(caller.namespace)[0], len(stores[caller]))
            if number % 500 == 0:
                self.store = restore(snapshot(self.store))

    def test_leases_and_fences(self) -> None:
        """Leases and locks of one namespace do not exist in another, not even for an administrator."""
        inside = self.namespace("a")
        _, token, lease, _ = self.do(lock(b"l", ttl_ms=1000), inside)
        self.do(fenced(b"l", token, put(b"k", b"", lease=lease)), inside)
        self.assertIn("lock_not_held", self.refused(fenced(b"l", token, put(b"k", b""))))
        for command in (revoke(lease), put(b"k", b"", lease=lease)):
            self.assertIn("lease_not_found", self.refused(command))
        self.assertEqual(lease_refusal(self.store, CONTROL, lease), (commands.LEASE_NOT_FOUND, lease))

    def test_unknown_namespace(self) -> None:
        """Only a user with rights in a namespace learns that it does not exist."""
        self.assertIn("not_found", self.refused(put(b"k", b""), Caller(0, namespace="a")))
        self.assertIn("forbidden", self.refused(put(b"k", b""), self.user("u", on_prefix(b""))._replace(namespace="a")))

    def test_removal(self) -> None:
        """A removed namespace refuses at once and is freed in slices; a new one with its name starts empty."""
        inside = self.namespace("a")
        self.do(put(b"kept", b""))
        for number in range(7):
            self.do(put(b"%d" % number, b""), inside)
            self.do(lock(b"l", ttl_ms=1000, wait_ms=1000, key=b"holder", value=b""), inside)
            self.do(grant(1000), inside)
        self.assertIn("has 8 keys", self.refused(remove_namespace("a")))
        self.do(remove_namespace("a", force=True))
        self.assertIn("not_found", self.refused(put(b"k", b""), inside))
        self.do(put(b"0", b"", commands.ABSENT), self.namespace("a"))
        is_left = True
        while is_left:
            self.store, before = restore(snapshot(self.store)), len(self.store)
            is_left = self.do(free_namespace(3))[1]
            self.assertLessEqual(before - len(self.store), 3)
        self.assertEqual((len(self.store), self.store.lease_count, self.store.ticket_count), (2, 0, 0))


class LimitTests(NamespaceTestCase):
    @marks.long
    def test_never_exceeded(self) -> None:
        """No mix of commands in one entry exceeds a quota, and the quota can be reached."""
        rng, inside = random.Random(3), self.namespace("a", max_keys=4, max_bytes=16)
        seen = []
        for _ in range(400):
            candidate = lock(b"a", ttl_ms=1000, wait_ms=1, key=rng.choice(KEYS), value=b"12")
            self.together(*[(candidate if rng.random() < 0.02 else draw_command(rng), inside) for _ in range(3)])
            seen.append(self.usage("a"))
        self.assertEqual([max(each) for each in zip(*seen, strict=True)], [4, 16])

    def test_freeing_space(self) -> None:
        """Above a lowered quota, writes that do not grow succeed; a refused one can be repeated in its session."""
        self.do(transaction([], [put(b"a", b"long"), put(b"b", b"long")]))
        self.namespace("default", max_keys=1, max_bytes=3)
        command = in_session(b"c", 0, put(b"c", b""))
        self.assertIn("quota_exceeded: the write would exceed max_keys", self.refused(command))
        self.assertIn("max_bytes", self.refused(put(b"a", b"longer")))
        self.do(put(b"a", b"l"))
        self.do(transaction([], [put(b"d", b""), delete(b"b")]))
        self.do(delete_range(b"", b""))
        self.assertEqual(self.do(command), self.do(command))

    def test_candidate_reserves_space(self) -> None:
        """The key that a waiting candidate will set counts towards the quota."""
        inside = self.namespace("a", max_keys=1)
        self.do(lock(b"l", ttl_ms=1000), inside)
        self.do(lock(b"l", ttl_ms=1000, wait_ms=1000, key=b"holder", value=b""), inside)
        self.store = restore(snapshot(self.store))
        self.assertIn("quota_exceeded", self.refused(put(b"k", b""), inside))
        self.do(unlock(b"l"), inside)
        self.do(unlock(b"l"), inside)
        self.do(put(b"k", b""), inside)

    def test_rates(self) -> None:
        """Users and namespaces get their writes per second, and a forbidden write uses none of them."""
        slow, nobody = self.user("slow", on_prefix(b""), requests_per_second=2), self.user("nobody")
        self.namespace("default", requests_per_second=5)
        for _ in range(2):
            self.now_ms += 1000
            counts = [sum(self.result(put(b"k", b""), c)[0] == OK for _ in range(9)) for c in (nobody, slow, ANONYMOUS)]
            self.assertEqual(counts, [0, 2, 3])
        self.assertIn("overloaded: the user slow is over its limit of 2", self.refused(delete(b"k"), slow))
