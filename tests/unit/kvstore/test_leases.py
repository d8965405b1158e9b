"""Leases: deadlines in cluster time, attached keys, and late keepalives."""

from functools import partial
from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    KEEP_LEASE,
    LEASE_NOT_FOUND,
    OK,
    delete,
    expire,
    grant,
    keepalive,
    pack_batch,
    put,
    revoke,
    transaction,
)
from raftkv.kvstore.work_steps import STEP_KEYS
from tests import marks
from tests.support.executed_lines import executed_lines
from tests.unit.kvstore.helpers import apply, restore, snapshot


class LeaseTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = Store()
        apply(self.store, grant(1000), grant(5000), at_ms=100)

    def test_grant(self) -> None:
        """Leases are numbered in the order of the log, use no revision, and start with their whole time to live."""
        self.assertEqual(self.store.leases(limit=9), [(1, 1000, 1100, 0), (2, 5000, 5100, 0)])
        self.assertEqual((self.store.revision, self.store.next_deadline_ms), (0, 1100))

    def test_end_deletes_keys(self) -> None:
        """The end of a lease deletes its keys in one revision, in order."""
        apply(self.store, put(b"b", b"", lease=1), put(b"a", b"", lease=1), put(b"c", b"", lease=2), put(b"d", b""))
        self.assertEqual(self.store.lease_keys(1, limit=9), [b"a", b"b"])
        self.assertEqual(apply(self.store, revoke(1)), [(OK, 5, 2)])
        self.assertEqual(
            [(key, record) for key, record, _ in self.store.changes(5, 1)[0][1]], [(b"a", None), (b"b", None)]
        )
        self.assertEqual([key for key, _ in self.store.scan(b"", None, 9)], [b"c", b"d"])
        self.assertEqual(apply(self.store, revoke(1)), [(LEASE_NOT_FOUND, 1)])

    def test_end_without_keys(self) -> None:
        """The end of a lease without keys uses no revision."""
        self.assertEqual((apply(self.store, revoke(1)), self.store.revision), ([(OK, 0, 0)], 0))

    def test_only_time_of_the_log_counts(self) -> None:
        """B34: a lease ends only by a command in the log, at the cluster time of its entry."""
        apply(self.store, put(b"a", b"", lease=1))
        self.assertEqual(apply(self.store, expire(9), at_ms=1099), [(OK, 0, False)])
        apply(self.store, put(b"b", b""), at_ms=1100)
        self.assertIsNotNone(self.store.get(b"a"))
        self.assertEqual(apply(self.store, expire(9)), [(OK, 1, False)])
        self.assertEqual((self.store.get(b"a"), self.store.lease_count), (None, 1))

    def test_late_expiry_of_a_renewed_lease(self) -> None:
        """B35: a late ``EXPIRE`` does not end a lease that was renewed since."""
        apply(self.store, keepalive(1), at_ms=1099)
        self.assertEqual(apply(self.store, expire(9), at_ms=1500), [(OK, 0, False)])
        self.assertEqual(self.store.lease(1), (1, 1000, 2099, 0))

    def test_remaining_time_survives(self) -> None:
        """B36: neither a snapshot nor a new leader changes the deadline of a lease."""
        apply(self.store, put(b"a", b"", lease=1), at_ms=900)
        restored = restore(snapshot(self.store))
        apply(restored, at_ms=500)
        self.assertEqual((restored.lease(1), restored.next_deadline_ms), ((1, 1000, 1100, 1), 1100))
        self.assertEqual(apply(restored, expire(9), at_ms=1100), [(OK, 1, False)])
        self.assertIsNone(restored.get(b"a"))

    def test_numbers_are_not_used_again(self) -> None:
        """B36: the number of an ended lease is not granted again, even after a snapshot."""
        apply(self.store, revoke(2))
        for each in (restore(snapshot(self.store)), self.store):
            apply(each, grant(1000))
            self.assertEqual([lease[0] for lease in each.leases(limit=9)], [1, 3])

    def test_late_keepalive(self) -> None:
        """B37: a keepalive after the deadline is refused, even if the lease has not been removed yet."""
        self.assertEqual(apply(self.store, keepalive(1), at_ms=1099), [(OK, 1000)])
        self.assertEqual(apply(self.store, keepalive(1), at_ms=2099), [(LEASE_NOT_FOUND, 1)])
        self.assertEqual(apply(self.store, put(b"a", b"", lease=1), revoke(1)), [(LEASE_NOT_FOUND, 1)] * 2)
        apply(self.store, expire(9))
        self.assertEqual(apply(self.store, keepalive(1), keepalive(77)), [(LEASE_NOT_FOUND, 1), (LEASE_NOT_FOUND, 77)])

    def test_ends_in_portions(self) -> None:
        """Expired leases end in the order of their deadlines, up to the limit of the command."""
        apply(self.store, *(grant(10 - n) for n in range(5)))
        self.assertEqual(apply(self.store, expire(2), at_ms=200), [(OK, 2, True)])
        self.assertEqual([lease for lease, *_ in self.store.leases(limit=9)], [1, 2, 3, 4, 5])
        self.assertEqual(apply(self.store, expire(3)), [(OK, 3, False)])

    def test_put_moves_a_key(self) -> None:
        """A put without a lease detaches the key, one with another lease moves it, and ``KEEP_LEASE`` keeps it."""
        apply(self.store, *(put(key, b"", lease=1) for key in (b"a", b"b", b"c", b"d")))
        apply(self.store, put(b"a", b""), put(b"b", b"", lease=2), put(b"c", b"", lease=KEEP_LEASE), delete(b"d"))
        self.assertEqual([self.store.lease_keys(n, limit=9) for n in (1, 2)], [[b"c"], [b"b"]])
        apply(self.store, transaction([], [put(b"c", b"", lease=2)]))
        self.assertEqual([self.store.lease_keys(n, limit=9) for n in (1, 2)], [[], [b"b", b"c"]])

    def test_time_to_live_of_a_key(self) -> None:
        """A put with a time to live creates a lease that ends with the key."""
        self.assertEqual(apply(self.store, put(b"a", b"", ttl_ms=50)), [(OK, 1, 3)])
        self.assertEqual(self.store.lease(3), (3, 50, 150, 1))
        self.assertEqual(apply(self.store, put(b"a", b"", ttl_ms=60)), [(OK, 2, 4)])
        self.assertIsNone(self.store.lease(3))
        apply(self.store, delete(b"a"))
        self.assertEqual(self.store.lease_count, 2)
        apply(self.store, put(b"a", b"", ttl_ms=50))
        self.assertEqual(apply(self.store, expire(9), at_ms=150), [(OK, 1, False)])
        self.assertEqual((self.store.get(b"a"), self.store.lease_count), (None, 2))

    def test_renewals_cost_no_memory(self) -> None:
        """The memory for deadlines is proportional to the number of leases."""
        for n in range(2000):
            apply(self.store, put(b"a", b"", ttl_ms=10**6), keepalive(2), at_ms=100 + n)
        self.assertLess(len(self.store._leases_and_locks.leases.deadlines._heap), 200)
        self.assertEqual(self.store.next_deadline_ms, 1100)

    def test_digest(self) -> None:
        """Number, time to live and deadline of a lease are part of the digest."""
        digests = [self.store.digest()]
        for command, at_ms in ((keepalive(1), 100), (keepalive(1), 101), (grant(1), 101), (revoke(2), 101)):
            apply(self.store, command, at_ms=at_ms)
            digests.append(self.store.digest())
        self.assertEqual([digests[0] == digests[1], len(set(digests))], [True, 4])


class ManyLeasesTests(SynchronousTestCase):
    """No step grows with the number of leases."""

    COUNT = 3000
    STEP_LINES = 2000

    def setUp(self) -> None:
        self.store = Store()
        self.numbers = range(2, self.COUNT + 1)
        apply(self.store, *[grant(1000)] * self.COUNT)

    def in_steps(self, *commands, at_ms=0):
        """Apply commands in small steps, none of which may be long, and return the results."""
        store, results = self.store, []
        step = partial(store.begin, store.applied_index + 1, pack_batch(at_ms, 0, commands), 50)
        while not any(results):
            self.assertLess(executed_lines(lambda step=step: results.append(step())), self.STEP_LINES)
            step = store.resume
        return results[-1]

    def test_renewed(self) -> None:
        """All leases but the first are renewed."""
        apply(self.store, *map(keepalive, self.numbers), at_ms=500)
        self.assertEqual(self.in_steps(expire(9), at_ms=1000), [(OK, 1, False)])
        self.assertEqual((self.store.lease_count, self.store.next_deadline_ms), (self.COUNT - 1, 1500))

    def test_revoked(self) -> None:
        """All leases but the first are revoked."""
        apply(self.store, *map(revoke, self.numbers))
        self.assertEqual(self.in_steps(expire(9), at_ms=1000), [(OK, 1, False)])

    def test_replaced(self) -> None:
        """New leases follow those that were revoked."""
        apply(self.store, *map(revoke, self.numbers))
        for _ in range(100):
            self.in_steps(grant(2000))
        self.assertEqual(self.in_steps(expire(9), at_ms=1000), [(OK, 1, False)])
        self.assertEqual(self.in_steps(expire(9), at_ms=2000), [(OK, 9, True)])

    def test_check_of_leader(self) -> None:
        """The check does not visit renewed leases early, and leaves more than a step to the command."""
        apply(self.store, *map(keepalive, [1, *self.numbers]), at_ms=500)
        self.assertLess(executed_lines(lambda: self.assertFalse(self.store.needs_expiry(999))), 100)
        self.assertLess(executed_lines(lambda: self.assertTrue(self.store.needs_expiry(1000))), 25 * STEP_KEYS)
        self.assertEqual(self.in_steps(expire(9), at_ms=1000), [(OK, 0, False)])
        self.assertEqual([self.store.needs_expiry(each) for each in (1499, 1500)], [False, True])

    def test_same_number_again(self) -> None:
        """A number that is used again and again takes no further memory."""
        self.store = Store()
        apply(self.store, grant(1), *[grant(1000, 7), revoke(7)] * 2000)
        deadlines = self.store._leases_and_locks.leases.deadlines
        self.assertLess(len(deadlines._heap) + len(deadlines._old), 200)

    @marks.long
    def test_order(self) -> None:
        """Leases end in the order of deadlines and numbers, also if the leader checks them between two steps."""
        chance, store = Random(1), Store()
        for now_ms in range(0, 6000, 2):
            number, ttl_ms = chance.randrange(1, 40), chance.choice((10, 300, 5000))
            command = chance.choice((grant(ttl_ms, number), grant(ttl_ms, number), keepalive(number), revoke(number)))
            apply(store, command, at_ms=now_ms)
            deadlines = {each.lease: each.deadline_ms for each in store.leases(limit=99)}
            if chance.random() < 0.01:
                due = sorted((at_ms, number) for number, at_ms in deadlines.items() if at_ms <= now_ms)
                results = store.begin(store.applied_index + 1, pack_batch(now_ms, 0, [expire(2)]), 1)
                while results is None:
                    store.needs_expiry(now_ms + chance.randrange(50))
                    results = store.resume()
                self.assertEqual(results, [(OK, len(due[:2]), len(due) > 2)])
                ended = deadlines.keys() - {each.lease for each in store.leases(limit=99)}
                self.assertEqual(ended, {number for _, number in due[:2]})
