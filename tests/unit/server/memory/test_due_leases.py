"""Which due leases end together, and which pass a large one; on a bare store."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.account_commands import remove_namespace, set_namespace
from raftkv.kvstore.callers import NODE, NODE_USER
from raftkv.kvstore.commands import delete, grant, lock, pack_batch, put, set_feature_level, transaction
from raftkv.server.memory.delete_costs import key_bytes, lease_cost
from raftkv.server.memory.delete_memory import TIME_MARK
from raftkv.server.memory.due_leases import ends_out_of_turn, next_portion
from tests.support.executed_lines import executed_lines
from tests.unit.kvstore.helpers import apply

NOW_MS = 1000
KEY_BYTES = key_bytes(b"1/000")
SMALL = 200  # keys


def is_bulk(cost):
    return cost.size_bytes > SMALL * KEY_BYTES


class DueTestCase(SynchronousTestCase):
    def setUp(self):
        self.store = Store()

    def lease(self, keys, ttl_ms=100):
        [(_, lease)] = apply(self.store, grant(ttl_ms))
        apply(self.store, transaction([], [put(b"%d/%03d" % (lease, each), b"", lease=lease) for each in range(keys)]))
        return lease


class CostTests(DueTestCase):
    def test_each_key_counts(self):
        """The cost of a lease that may be small is exact, while it grows, shrinks, and after it was empty."""
        lease, keys = self.lease(0), [b"k" * length for length in range(1, 541)]
        for count in (64, 65, 540, 70, 3, 66, 0, 2):
            apply(self.store, *[put(key, b"", lease=lease) for key in keys[:count]], *map(delete, keys[count:]))
            self.assertEqual(lease_cost(self.store, lease), (count, sum(map(key_bytes, keys[:count]))))

    def test_visits_no_keys(self):
        """More keys take no more work, since the leader asks for each waiting lease in each tick."""
        few, many = self.lease(65), self.lease(500)
        self.assertEqual(
            executed_lines(lambda: lease_cost(self.store, many)), executed_lines(lambda: lease_cost(self.store, few))
        )


class PortionTests(DueTestCase):
    def portion(self, *sizes, limit=1000):
        for keys in sizes:
            self.lease(keys)
        return next_portion(self.store, NOW_MS, limit, is_bulk)

    def test_nothing_due(self):
        """A lease that lasts is in no portion, and the argument is still valid."""
        self.lease(SMALL + 1, NOW_MS + 1)
        self.assertEqual(self.portion(), (1, 0))

    def test_large_first(self):
        """A large lease ends alone, and needs its memory."""
        self.assertEqual(self.portion(SMALL + 1, 1), (1, (SMALL + 1) * KEY_BYTES))

    def test_small_first(self):
        """Small leases end together, up to the first large one."""
        self.assertEqual(self.portion(SMALL, 0, 65, SMALL + 1, 1), (3, 0))

    def test_limit_of_keys(self):
        """A portion ends with the lease that reaches the limit."""
        self.assertEqual(self.portion(6, 6, 6, limit=10), (2, 0))

    def test_limit_of_leases(self):
        """Leases without keys count too."""
        self.assertEqual(self.portion(0, 0, 0, limit=2), (2, 0))

    def test_waits(self):
        """Due waits for locks come first, so the large lease is not in their portion."""
        apply(self.store, lock(b"l", ttl_ms=5000), *[lock(b"l", ttl_ms=5000, wait_ms=ms) for ms in (500, 600, 5000)])
        self.assertEqual(self.portion(SMALL + 1), (2, 0))


class OutOfTurnTests(DueTestCase):
    def ends(self, limit=1000, fits=None, applied_ms=NOW_MS):
        apply(self.store, TIME_MARK, at_ms=applied_ms)
        return ends_out_of_turn(self.store, NOW_MS, limit, is_bulk, fits or self.fail)

    def carry_out(self, ends):
        self.assertIs(ends[-1][1], TIME_MARK)
        apply(self.store, *[command for _, command in ends], at_ms=NOW_MS)

    def test_small_lease(self):
        """Only the small due lease loses its keys, in one revision. Then nothing is left to do."""
        leases = [self.lease(SMALL + 1), self.lease(1, NOW_MS + 1), self.lease(SMALL)]
        revision = self.store.revision
        self.carry_out(self.ends())
        self.assertEqual([*map(self.store.lease_table.key_count, leases)], [SMALL + 1, 1, 0])
        self.assertEqual((self.store.revision, self.ends()), (revision + 1, []))

    def test_rewritten_key(self):
        """A write that takes a key off the lease first is kept. The other keys go at the next attempt."""
        self.lease(3)
        ends = self.ends()
        apply(self.store, put(b"1/001", b"new"), at_ms=NOW_MS)
        self.carry_out(ends)
        self.assertEqual(self.store.key_count, 3)
        self.carry_out(self.ends())
        self.assertEqual((self.store.key_count, self.store.get(b"1/001")[0]), (1, b"new"))

    def test_rewritten_last_key(self):
        """That also holds for the last of more keys than a client's transaction may compare."""
        self.lease(SMALL)
        ends = self.ends()
        apply(self.store, put(b"1/%03d" % (SMALL - 1), b"new"), at_ms=NOW_MS)
        self.carry_out(ends)
        self.assertEqual(self.store.key_count, SMALL)

    def test_deleted_key(self):
        """A key that a client deletes first does not delay the others."""
        self.lease(3)
        ends = self.ends()
        apply(self.store, delete(b"1/001"), at_ms=NOW_MS)
        self.carry_out(ends)
        self.assertEqual(self.store.key_count, 0)

    def test_long_last_keys(self):
        """Long keys make a lease large, also after many short ones."""
        lease = self.lease(SMALL - 1)
        apply(self.store, put(b"z" * 100, b"", lease=lease))
        self.assertEqual(self.ends(), [])

    def test_not_expired_in_state(self):
        """While a keepalive in the log could renew a small lease, only the time is proposed; not for a large one."""
        self.lease(2 * SMALL)
        self.assertEqual(self.ends(applied_ms=0), [])
        self.lease(1)
        self.assertEqual(self.ends(applied_ms=99), [(NODE, TIME_MARK)])

    def test_limit_of_keys(self):
        """The commands end with the lease that reaches the limit."""
        for _ in range(3):
            self.lease(6)
        self.carry_out(self.ends(limit=10))
        self.assertEqual(self.store.key_count, 6)

    def test_limit_of_locks(self):
        """A lock without keys counts as one key."""
        apply(self.store, *[lock(name, ttl_ms=100) for name in (b"a", b"b", b"c")])
        self.carry_out(self.ends(limit=2))
        self.assertEqual(self.store.lease_count, 1)

    def test_small_holder(self):
        """A small lease with a lock ends without asking for memory, and the next holder keeps the lock."""
        _, (*_, waiter) = apply(self.store, lock(b"l", lease=self.lease(SMALL)), lock(b"l", ttl_ms=100, wait_ms=5000))
        self.carry_out(self.ends())
        self.assertEqual((self.store.key_count, bool(self.store.ticket(waiter).token)), (0, True))

    def test_large_holder(self):
        """A large lease with a lock ends only if its memory is free."""
        apply(self.store, lock(b"l", lease=self.lease(SMALL + 1)))
        asked = []
        self.assertEqual((self.ends(fits=asked.append), asked), ([], [(SMALL + 1) * KEY_BYTES]))
        self.carry_out(self.ends(fits=bool))
        self.assertEqual(self.store.lease_count, 0)

    def test_waiter(self):
        """A lease that only waits for a lock does not release it."""
        apply(self.store, lock(b"l", ttl_ms=5000), lock(b"l", lease=self.lease(0), wait_ms=5000))
        self.assertEqual(self.ends(), [])

    def test_namespace(self):
        """The commands have the lease's namespace, and its names for keys and locks. A removed one gets none."""
        apply(self.store, set_feature_level(2), set_namespace("shop"))
        shop = self.store.accounts.namespace("shop")
        stored, _ = shop.range(b"k", b"")
        batch = [put(stored, b"", ttl_ms=100), lock(stored, ttl_ms=100)]
        authors = [((NODE_USER, "", "", shop.number, True), 2)]
        self.store.apply(self.store.applied_index + 1, pack_batch(0, 0, batch, authors))
        (first, (*_, deletes, _)), (second, (_, _, name, *_)), _ = self.ends()
        self.assertEqual((first.namespace, second.namespace, deletes, name), ("shop", "shop", (delete(b"k"),), b"k"))
        apply(self.store, remove_namespace("shop", force=True), at_ms=NOW_MS)
        self.assertEqual(self.ends(), [])
