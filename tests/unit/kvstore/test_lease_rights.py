"""What a lease does to keys and locks needs the present rights to them."""

import random

from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import add_token, set_role, set_user
from raftkv.kvstore.accounts import token_id
from raftkv.kvstore.commands import (
    FOREIGN_LEASE,
    OK,
    compact,
    delete,
    delete_range,
    grant,
    in_session,
    increment,
    keepalive,
    lock,
    pack_batch,
    put,
    revoke,
    transaction,
    unlock,
)
from raftkv.kvstore.lease_commands import LeasesAndLocks
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.kvstore.rights import Grant, Permissions
from raftkv.server.requests.write_batches import PendingWrite
from tests.unit.kvstore.accounts_test_case import CONTROL, AccountsTestCase, on_prefix
from tests.unit.kvstore.helpers import restore, snapshot

NO_WRITE = "forbidden: the request needs the right write on all keys of lease 77"


def pending(command, caller) -> PendingWrite:
    return PendingWrite([command], print, True, 0, 0, 0, 0, [(caller, 1)], [command])


class LeaseTestCase(AccountsTestCase):
    """``bob`` has the roles ``bob`` for ``ci/`` and ``prod`` for ``prod/``, a token with the first, and lease 77."""

    def setUp(self) -> None:
        super().setUp()
        self.bob = self.user("bob", on_prefix(b"ci/"))
        self.do(set_role("prod", [on_prefix(b"prod/")], ()))
        self.do(set_user("bob", roles=["bob", "prod"]))
        self.do(add_token(bytes(32), self.bob.user, ["bob"]))
        self.ci = self.bob._replace(token=token_id(bytes(32)))
        self.do(grant(1000, 77), self.bob)

    def take_prod(self) -> None:
        self.do(set_user("bob", roles=["bob"]))

    def forget_authors(self) -> None:
        """Compact the history, and restart."""
        self.do(compact(self.do(put(b"later", b""), self.user("other", on_prefix(b"later")))[1]))
        self.store = restore(snapshot(self.store))


class PresentRightsTests(LeaseTestCase):
    def assert_unusable(self, caller, message=NO_WRITE) -> None:
        attach = put(b"ci/new", b"", lease=77)  # it would stop the renewals of a token for prod/
        for command in (keepalive(77), revoke(77), attach, transaction([], [], [attach]), lock(b"ci/l", lease=77)):
            self.assertEqual(self.refused(command, caller), message)
            self.assertEqual(self.refused(in_session(b"c", 1, command), caller), message)

    def test_key(self) -> None:
        """A token with fewer roles cannot use a lease with a key beyond them, nor can a user that has lost the role."""
        self.do(put(b"ci/own", b"", lease=77), self.ci)
        self.do(put(b"prod/leader", b"", lease=77), self.bob)
        self.assert_unusable(self.ci)
        self.do(keepalive(77), self.bob)
        self.take_prod()
        self.assert_unusable(self.bob)
        self.forget_authors()
        self.assert_unusable(self.bob)
        self.do(delete(b"prod/leader"))
        self.do(revoke(77), self.ci)

    def test_changed_role(self) -> None:
        """A role that loses a grant has the same effect, also if the history has forgotten the author of the key."""
        self.do(put(b"prod/leader", b"", lease=77), self.bob)
        self.forget_authors()
        self.assert_unusable(self.ci)
        self.do(set_role("prod", [on_prefix(b"prod/", "read")], ()))
        self.assert_unusable(self.bob)

    def test_token_of_administrator(self) -> None:
        """The keys of an administrator's own lease are protected from its token with fewer roles."""
        self.do(set_user("bob", roles=["bob", "admin"]))
        self.do(put(b"prod/leader", b"", lease=77), self.bob)
        self.assert_unusable(self.ci)

    def test_locks(self) -> None:
        """A lock that the lease holds or waits for needs its right, and so does the key that a waiting one will set."""
        self.do(lock(b"prod/l", lease=77), self.bob)
        self.assert_unusable(self.ci, "forbidden: the request needs the right lock on all locks of lease 77")
        self.do(unlock(b"prod/l"), self.bob)
        self.do(lock(b"ci/held", ttl_ms=1000))
        self.do(lock(b"ci/held", lease=77, wait_ms=1000, key=b"prod/k"), self.bob)
        self.assert_unusable(self.ci)

    def test_release(self) -> None:
        """Releasing a lock needs the rights to the keys that go with it: the holder's, and those of its own lease."""
        self.do(lock(b"ci/a", lease=77, key=b"prod/a"), self.bob)
        self.do(put(b"prod/b", b"", lease=self.do(lock(b"ci/b", ttl_ms=1000), self.bob)[2]), self.bob)
        for name in (b"ci/a", b"ci/b"):
            ticket = self.do(lock(name, ttl_ms=1000, wait_ms=1000), self.ci)[3]
            self.assertIn("right write on all keys", self.refused(unlock(name), self.ci))
            self.do(unlock(name, ticket=ticket), self.ci)
            self.do(unlock(name), self.bob)
        self.do(put(b"prod/stays", b"", lease=77), self.bob)
        self.do(lock(b"ci/c", lease=77), self.bob)
        self.do(unlock(b"ci/c"), self.ci)

    def test_any_grants(self) -> None:
        """With any grants, in any namespace, a lease with many keys can be revoked exactly if each key is granted."""
        rng, outcomes = random.Random(1), set()
        self.namespace("team")
        for number in range(100, 160):
            name = rng.choice(("default", "team"))
            cuts = [b"", *sorted(b"%03d" % each for each in rng.sample(range(200), 4)), b""]
            grants = [Grant(name, *cuts[place : place + 2], ("write",)) for place in (0, 2, 4)]
            caller = self.user("ann", Grant(name, b"", b"", ("write",)))._replace(namespace=name)
            allows = Permissions([self.store.accounts.role("ann")._replace(grants=grants)]).allows_key
            keys = [b"%03d" % each for each in rng.sample(range(200), rng.choice((3, 120)))]
            keys = [key for key in keys[1:] if allows("write", name, key)] + keys[:1]
            self.do(grant(1000, number), caller)
            self.do(transaction([], [put(key, b"", lease=number) for key in keys]), caller)
            self.do(set_role("ann", grants, ()))
            outcomes.add(expected := OK if allows("write", name, keys[-1]) else FOREIGN_LEASE)
            self.assertEqual(self.result(revoke(number), caller)[0], expected)
        self.assertEqual(len(outcomes), 2)

    def test_work_for_many_keys(self) -> None:
        """The check of a renewal grows with the number of grants, not with that of the keys."""
        for prefix in (b"ci/", b"prod/"):
            self.do(transaction([], [put(b"%b%d" % (prefix, n), b"", lease=77) for n in range(100)]), self.bob)
        looks, granted_until = [], Permissions.granted_until
        self.patch(Permissions, "granted_until", lambda *given: looks.append(given) or granted_until(*given))
        self.do(keepalive(77), self.bob)
        self.assertEqual(len(looks), 2)

    def test_during_long_transaction(self) -> None:
        """A lease whose keys a long command removes, and may put back, can be renewed but not yet revoked."""
        self.do(transaction([], [put(b"prod/%d" % number, b"", lease=77) for number in range(100)]), self.bob)
        batch = pack_batch(self.now_ms, self.now_ms, [transaction([], [delete_range(b"prod/", b"prod0")])])
        self.assertIsNone(self.store.begin(self.store.applied_index + 1, batch, 10))
        while not self.store.is_lease_changing(77):
            self.assertIsNone(self.store.resume())
        renewal, revocation = pending(keepalive(77), self.bob), pending(revoke(77), self.ci)
        self.assertEqual(self.authorization.decide([renewal, revocation]), ([renewal], [], [revocation]))


class AttachedByAdministratorTests(LeaseTestCase):
    def test_renewals(self) -> None:
        """Such a key stops neither renewals nor the owner's own keys, but the owner cannot delete it by revoking."""
        self.do(put(b"admin/k", b"", lease=77), self.user("root", cluster=("admin",)))
        for _ in range(2):
            for caller in (self.bob, self.ci):
                self.do(keepalive(77), caller)
                self.do(put(b"ci/own", b"", lease=77), caller)
                self.assertEqual(self.refused(revoke(77), caller), NO_WRITE)
            self.forget_authors()

    def test_after_compaction(self) -> None:
        """Neither the history, nor later changes of the owner, the administrator or the value matter."""
        root = self.user("root", cluster=("admin",))
        self.do(put(b"prod/a", b"1", lease=77), root)
        self.do(transaction([], [transaction([], [put(b"prod/b", b"", lease=77)])]), CONTROL)
        self.do(increment(b"prod/a", 1), self.bob)
        self.do(set_user("root", roles=[]))
        self.forget_authors()
        self.do(keepalive(77), self.ci)
        self.take_prod()
        self.do(keepalive(77), self.bob)

    def test_attached_again_by_owner(self) -> None:
        """The key needs the right once the owner has attached it too, but not after a transaction that failed."""
        own = put(b"prod/k", b"", lease=77)
        self.do(own, CONTROL)
        self.refused(transaction([], [own, put(b"ci/k", b"", lease=78)]), self.bob)
        self.do(keepalive(77), self.ci)
        self.do(own, self.bob)
        self.assertEqual(self.refused(keepalive(77), self.ci), NO_WRITE)

    def test_records_end_with_keys(self) -> None:
        """The store remembers such a key only as long as it is on the lease."""
        keys = [b"prod/%d" % number for number in range(100)]
        self.do(transaction([], [put(key, b"", lease=77) for key in keys]))
        for command in (
            delete(keys[0]),
            put(keys[1], b""),
            put(keys[2], b"", ttl_ms=1000),
            delete_range(b"prod/9", b"q"),
        ):
            self.do(command)
        self.store = restore(snapshot(self.store))
        remembered = [key for key in keys if self.store.is_attached_by_administrator(key)]
        self.assertEqual((len(remembered), sorted(remembered)), (86, self.store.lease_keys(77, limit=100)))
        self.do(revoke(77))
        self.assertFalse(any(map(self.store.is_attached_by_administrator, keys)))

    def test_attached_at_older_node(self) -> None:
        """Without a record, the history or the owner's unchanged lack of the right shows who has attached a key."""
        self.patch(LeasesAndLocks, "note_attached", lambda *given: None)
        self.do(put(b"admin/k", b"", lease=77))
        self.do(put(b"prod/k", b"", lease=77))
        self.do(keepalive(77), self.ci)
        self.do(delete(b"prod/k"))
        self.forget_authors()
        self.do(keepalive(77), self.ci)

    def test_unreadable_engine(self) -> None:
        """If the leader cannot read a key that may be such a one, the renewal waits instead of being refused."""

        def get(key: bytes) -> None:
            raise BaseUnreadable()

        self.do(put(b"prod/k", b"", lease=77), self.bob)
        self.patch(Store, "get", staticmethod(get))
        renewal = pending(keepalive(77), self.ci)
        self.assertEqual(self.authorization.decide([renewal]), ([], [], [renewal]))

    def test_own_key_beside_it(self) -> None:
        """Such a key does not excuse another one whose right the owner has lost."""
        self.do(put(b"prod/leader", b"", lease=77), self.bob)
        self.take_prod()
        self.do(put(b"admin/k", b"", lease=77))
        self.assertEqual(self.refused(keepalive(77), self.bob), NO_WRITE)

    def test_release(self) -> None:
        """The owner can still release a lock with such a key on its lease; another user of the lock cannot."""
        _, token, lease, _ = self.do(lock(b"ci/l", ttl_ms=1000), self.bob)
        self.do(put(b"admin/k", b"", lease=lease))
        self.assertIn("right write", self.refused(unlock(b"ci/l"), self.user("ann", on_prefix(b"ci/"))))
        self.do(unlock(b"ci/l", token=token), self.bob)
