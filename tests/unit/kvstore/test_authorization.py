"""The rights that commands need, and the owners of leases and sessions."""

import random

from raftkv.kvstore import Store, commands
from raftkv.kvstore.account_commands import (
    add_token,
    expire_tokens,
    free_namespace,
    revoke_token,
    set_namespace,
    set_open,
    set_role,
    set_user,
)
from raftkv.kvstore.authorization import required_rights
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import (
    FORBIDDEN,
    OK,
    Command,
    compact,
    delete,
    delete_range,
    fenced,
    get,
    grant,
    in_session,
    increment,
    keepalive,
    lock,
    put,
    revoke,
    set_feature_level,
    transaction,
    unlock,
)
from raftkv.kvstore.rights import AccessRole, Grant, Permissions
from tests import marks
from tests.unit.kvstore.accounts_test_case import (
    BOUNDS,
    KEYS,
    AccountsTestCase,
    draw_command,
    on_prefix,
)
from tests.unit.kvstore.helpers import apply, restore, snapshot


def covered(command: Command, right: str) -> set[bytes]:
    """Return the keys to which a command needs a right."""
    ranges = [(start, end) for each, start, end in required_rights(command) if each == right]
    return {key for key in KEYS for start, end in ranges if start <= key and (not end or key < end)}


class RequiredRightsTests(AccountsTestCase):
    @marks.long
    def test_b67_effects_and_results(self) -> None:
        """A command changes only keys and locks in its required rights, and reveals nothing about others (B67)."""
        rng = random.Random(67)
        for _ in range(1000):
            command = draw_command(rng)
            read, written, locked = (covered(command, right) for right in ("read", "write", "lock"))
            store, twin = Store(), Store()
            apply(store, transaction([], [put(key, b"5") for key in KEYS]))
            # The twin has other values where the command may not read, and no keys where it has no right at all.
            apply(twin, transaction([], [put(key, b"5" if key in read else b"x") for key in {*read, *written}]))
            if not twin.revision:
                apply(store, grant(1), revoke(1))  # both have used one revision and one number
                twin.records.begin_anew(1)
                apply(twin, grant(1), revoke(1))
            self.assertEqual(apply(store, command), apply(twin, command), command)
            self.assertLessEqual({each.key for _, changes in store.changes(2, 9) for each in changes}, written)
            self.assertLessEqual({each.name for each in store.locks(limit=9)}, locked)

    def test_b67_few_rights(self) -> None:
        """A user with rights to one prefix neither changes nor sees other values (B67)."""
        rng, caller = random.Random(1), self.user("app", on_prefix(b"a"))
        others = [key for key in KEYS if not key.startswith(b"a")]
        self.do(transaction([], [put(key, b"secret") for key in others]))
        results = [self.result(in_session(b"c", number, draw_command(rng)), caller) for number in range(500)]
        self.assertLessEqual({OK, FORBIDDEN}, {result[0] for result in results})
        self.assertNotIn("secret", repr(results))
        self.assertEqual({self.store.get(key) for key in others}, {(b"secret", 1, 1, 1, 0)})

    def test_ranges_of_several_grants(self) -> None:
        """A range is allowed exactly if the grants together have each of its keys."""
        rng, points = random.Random(2), sorted(set(BOUNDS))
        ranges = [(start, end) for start in points for end in points if not end or start < end]
        for _ in range(2000):
            wanted, *granted = rng.sample(ranges, 4)
            needed, *parts = ({p for p in points if s <= p and (not e or p < e)} for s, e in (wanted, *granted))
            permissions = Permissions([AccessRole("r", (Grant("n", *each, ("read",)),), ()) for each in granted])
            self.assertEqual(permissions.allows("read", "n", *wanted), needed <= set().union(*parts))
            self.assertFalse(permissions.allows("write", "n", *wanted) or permissions.allows("read", "m", *wanted))

    def test_b90_every_command(self) -> None:
        """Every command is refused to a user without rights, and an unknown one to everybody (B90)."""
        nobody = self.user("nobody")
        samples = [
            *(put(b"k", b""), delete(b"k"), in_session(b"c", 0, put(b"k", b"")), commands.expire_sessions(1)),
            *(get(b"k"), commands.range_of(b"b", b"a", 1), delete_range(b"", b""), transaction([], [])),
            *(increment(b"k", 1), compact(1), grant(1000), keepalive(1), revoke(1), commands.expire(1)),
            *(lock(b"l", ttl_ms=1000), unlock(b"l"), fenced(b"l", 1, grant(1000)), set_role("r"), set_user("u")),
            *(
                add_token(bytes(32), 99),
                set_namespace("n"),
                set_feature_level(0),
                commands.set_alarm(1, 1, active=True),
            ),
            *(set_open(True), revoke_token("t"), expire_tokens(1), free_namespace(1), commands.forget_answers(b"c", 0)),
            commands.begin_history("id", revision=1, last_number=1),
        ]
        self.assertEqual([command[0] for command in samples], list(range(1, len(samples) + 1)))
        for command in samples:
            self.assertIn("forbidden", self.refused(command, nobody))
        for unknown in ((len(samples) + 1, 0, b"k"), transaction([], [], [(99, 0, b"k")])):
            self.assertRaises(ValueError, self.result, unknown)

    def test_b73_old_values(self) -> None:
        """A write that returns an old value needs the right to read, and a fence the right to its lock (B73)."""
        writer = self.user("writer", on_prefix(b"k", "write"))
        self.do(put(b"k", b"1"), writer)
        for command in (
            transaction([], [get(b"k"), put(b"k", b"")]),
            delete_range(b"k", b"k\x00", commands.PREVIOUS),
            increment(b"k", 1),
        ):
            self.assertIn("needs the right read on key k in the namespace default", self.refused(command, writer))
        self.assertIn("right lock on key l", self.refused(fenced(b"l", 1, put(b"k", b"")), writer))

    def test_election(self) -> None:
        """Ending the term of an election's leader deletes its key, and so needs the right to write it."""
        name = b"elections/a"
        self.do(lock(name, ttl_ms=1000, key=name, value=b"leader"))
        self.assertIn("right write", self.refused(unlock(name), self.user("locker", on_prefix(b"", "lock"))))
        self.do(unlock(name), self.user("candidate", on_prefix(name, "lock", "write")))


class OwnerTests(AccountsTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.first, self.second = self.user("first", on_prefix(b"")), self.user("second", on_prefix(b"k"))

    def test_b73_foreign_lease(self) -> None:
        """Only its owner and administrators can use a lease, however it was created (B73)."""
        self.do(lock(b"k-lock", ttl_ms=1000), self.second)
        leases = [
            self.do(command, self.first)[-1]
            for command in (
                *(grant(1000), grant(1000, 77), put(b"k1", b"", ttl_ms=1000), increment(b"k2", 1, 1000)),
                lock(b"k-lock", ttl_ms=1000, wait_ms=1000),
            )
        ]
        self.store = restore(snapshot(self.store))
        self.do(unlock(b"k-lock"), self.second)  # creates the lease of the waiting user
        for lease in leases:
            attach = put(b"k", b"", lease=lease)
            nested = transaction([], [], [transaction([], [attach])])
            for command in (attach, nested, keepalive(lease), revoke(lease), lock(b"k", lease=lease)):
                self.assertIn("belongs to another user", self.refused(command, self.second))
            self.do(keepalive(lease), self.first)
            self.do(revoke(lease))

    def test_pending_lease(self) -> None:
        """A lease is protected before the leader has applied the entry that creates it."""
        results = self.together((grant(1000, 77), self.first), (revoke(77), self.second), (keepalive(77), self.first))
        self.assertEqual([result[0] for result in results], [OK, commands.LEASE_NOT_FOUND, OK])

    def test_lease_of_open_cluster(self) -> None:
        """A lease of anonymous is for the users with the rights to all its keys and locks."""
        for lease, command in ((77, put(b"other", b"", lease=77)), (78, lock(b"other", lease=78))):
            self.do(grant(1000, lease), ANONYMOUS)
            self.do(put(b"k", b"", lease=lease), self.second)
            self.do(command, ANONYMOUS)
            self.assertIn("forbidden", self.refused(keepalive(lease), self.second))
            self.do(revoke(lease), self.first)

    def test_b98_sessions(self) -> None:
        """The same client id is another session for each user and namespace, and cannot be forged (B98)."""
        command = in_session(b"c", 0, increment(b"k", 1))
        callers = (self.first, self.second, ANONYMOUS, self.namespace("a"))
        for _ in range(2):
            self.assertEqual([self.do(command, caller)[1:] for caller in callers], [(1, 1), (2, 2), (3, 3), (4, 1)])
        stored = b"\xffowner\xff0,%d,c" % self.first.user
        self.assertTrue(self.store.has_session(stored))
        self.assertEqual(self.do(in_session(stored, 0, increment(b"k", 1)), ANONYMOUS)[2], 4)

    def test_refusal_is_not_kept(self) -> None:
        """A refused write succeeds with the same sequence number after the right is granted."""
        command = in_session(b"c", 0, put(b"other", b""))
        self.refused(command, self.second)
        self.do(set_user("second", roles=["first"]))
        self.do(command, self.second)
