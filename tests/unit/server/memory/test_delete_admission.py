"""Each rule of :class:`DeleteMemory`, on a bare store and with rooms that the tests set."""

from types import SimpleNamespace

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import LimitReached, Overloaded
from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    ANY,
    PUT,
    RANGE,
    compact,
    delete,
    delete_range,
    grant,
    in_session,
    put,
    revoke,
    transaction,
)
from raftkv.kvstore.deleted_records import DeletedRecords
from raftkv.raft.ready import Role, SoftState
from raftkv.server.memory.delete_costs import DeleteCost, key_bytes
from raftkv.server.memory.delete_memory import TIME_MARK, DeleteMemory
from raftkv.server.memory.delete_room import DeleteRoom
from raftkv.server.state.leader_tasks import LastRevisionCleanup
from tests.unit.kvstore.helpers import apply
from tests.unit.server.fakes import FakeNode

KB = 1000
ROOM = DeleteRoom("b", 400 * KB, 200 * KB, 1000 * KB, 300 * KB, 0, 0)
SMALL, BULK, TOO_MANY = 100, 101, 801  # keys


def key(number):
    return b"k%04d" % number


def first(keys):
    """Return a delete whose estimate is a kB for each key, if they are more than 64."""
    return delete_range(key(0), key(keys))


class AdmissionTestCase(SynchronousTestCase):
    def setUp(self):
        self.node, self.store, self.down = FakeNode(), Store(), set()
        self.rooms = SimpleNamespace(least=ROOM, own=None, tick=lambda: None, is_down=self.down.__contains__)
        deleted = DeletedRecords(lambda: self.store)
        self.deletes = DeleteMemory(
            node=self.node, store=lambda: self.store, deleted=deleted, rooms=self.rooms, may_compact=True, seconds=float
        )
        apply(self.store, *[put(key(number), bytes(KB - key_bytes(key(0), 0))) for number in range(TOO_MANY)])

    def room(self, **sizes_kb):
        self.rooms.least = ROOM._replace(**{f"{name}_bytes": size * KB for name, size in sizes_kb.items()})

    def hold(self, *sizes_kb):
        """Add a delete of each size to the history; return their revisions, which follow each other."""
        apply(self.store, transaction([], [put(b"d%04d" % number, bytes(645)) for number in range(sum(sizes_kb))]))
        ends = [b"d%04d" % sum(sizes_kb[: place + 1]) for place in range(len(sizes_kb))]
        return [apply(self.store, delete_range(b"d", end))[0][1] for end in ends]

    def refusal(self, *commands):
        return self.deletes.refusal(SimpleNamespace(commands=commands, proposed=commands))

    def assert_waits(self, command):
        self.assertIs(type(self.refusal(command)), Overloaded)

    def propose(self):
        self.node.last_index = self.store.applied_index + 1
        self.deletes.proposed()

    def lease(self, keys):
        [(_, lease)] = apply(self.store, grant(1000))
        apply(self.store, *[put(key(number), b"", lease=lease) for number in range(keys)])
        return lease


class HistoryTests(AdmissionTestCase):
    def test_mark(self):
        """Beyond the mark, the oldest deletes go, until half of the slack is free too."""
        revisions = self.hold(*[50] * 8)
        for self.node.short_of_memory in (["b"], []):
            self.assertEqual(self.deletes.due_compaction(), 0)
        self.hold(1)
        self.assertEqual(self.deletes.due_compaction(), revisions[3])

    def test_passing_overlay(self):
        """Deletes that fit again after a commit are kept, unless a member is full."""
        revisions = self.hold(*[50] * 10)
        self.room(lasting=500)
        self.assertEqual(self.deletes.needed_compaction(), 0)
        self.node.short_of_memory = ["b"]
        self.assertEqual(self.deletes.needed_compaction(), revisions[4])

    def test_last_large_delete(self):
        """It is kept beyond the mark, until later deletes exceed half of the slack."""
        _, large = self.hold(100, 700)
        self.hold(100)
        self.assertEqual(self.deletes.needed_compaction(), 0)
        self.hold(1)
        self.assertEqual(self.deletes.needed_compaction(), large + 1)

    def test_earlier_deletes(self):
        """Earlier deletes give way to it, but the revision before it stays readable."""
        *_, large = self.hold(150, 150, 600)
        self.assertEqual(self.deletes.needed_compaction(), large - 1)

    def test_never_admitted(self):
        """A delete that is larger than any admitted one is not kept."""
        [large] = self.hold(800)
        self.assertEqual(self.deletes.needed_compaction(), 0)
        self.room(most=999)
        self.assertEqual(self.deletes.needed_compaction(), large + 1)

    def test_compacted_by_client(self):
        """Nor is one that a compaction has reached."""
        [large] = self.hold(700)
        apply(self.store, compact(large))
        self.assertEqual(self.deletes.needed_compaction(), large + 1)

    def test_waiting_bulk(self):
        """It gives way to a bulk delete that exceeds the slack beside it, for as long as that one asks."""
        [large] = self.hold(700)
        self.assert_waits(first(201))
        for needed in (large + 1, 0):
            self.deletes.tick()
            self.assertEqual(self.deletes.needed_compaction(), needed)
        self.assertEqual((self.refusal(first(200)), self.deletes.needed_compaction()), (None, 0))
        self.assertEqual((self.deletes.admits_cleanup(10**9), self.deletes.needed_compaction()), (False, large + 1))

    def test_compaction_would_not_help(self):
        """It does not give way to a delete that can never fit, or that only waits for a commit."""
        [large] = self.hold(500)
        self.assertIsInstance(self.refusal(first(TOO_MANY)), LimitReached)
        self.assertEqual(self.deletes.needed_compaction(), 0)
        apply(self.store, put(b"a", b""), compact(large + 1))
        self.hold(700)
        self.room(unfreed=150)
        self.assert_waits(first(BULK))
        self.assertIsInstance(self.refusal(first(TOO_MANY)), LimitReached)
        self.assertEqual(self.deletes.needed_compaction(), 0)

    def test_room_for_largest(self):
        """The history shrinks below the mark for the largest delete that waits, and smaller ones leave it the room."""
        revisions = self.hold(*[50] * 6)
        self.assert_waits(first(800))
        self.assert_waits(first(BULK))
        self.assertIsNone(self.refusal(first(SMALL)))
        self.assertEqual(self.deletes.needed_compaction(), revisions[4])
        apply(self.store, compact(revisions[4]))
        self.assertIsNone(self.refusal(first(800)))

    def test_without_limits(self):
        """Such a history gives way only beyond all room and the slack."""
        self.deletes.may_compact = False
        revisions = self.hold(*[100] * 12)
        self.assertEqual(self.deletes.due_compaction(), 0)
        self.hold(1)
        self.assertEqual(self.deletes.due_compaction(), revisions[10])

    def test_last_revision_is_counted(self):
        """The compaction of a delete that was the last revision counts as an early one."""
        [large] = self.hold(700)
        apply(self.store, compact(large))
        LastRevisionCleanup(
            node=self.node,
            store=lambda: self.store,
            submit=lambda commands, done: done(apply(self.store, *commands)),
            deletes=self.deletes,
        ).tick()
        self.assertEqual((self.store.compact_revision, self.deletes.counters()["early_compactions"]), (large + 1, 1))

    def test_counted_and_logged(self):
        """Each early compaction counts once, and a waiting cleanup does not hide the line."""
        self.room(unfreed=601)
        with capturedLogs() as events:
            self.deletes.admits_cleanup(KB)
            self.assertEqual(events, [])
            self.deletes.may_compact = False
            self.deletes.admits_cleanup(KB)
            for revision in (5, 5, 9):
                self.deletes.note_compaction(revision)
        self.assertRegex(
            "\n".join(map(formatEvent, events)), "namespaces wait.*\n.* of b .* below 5 are compacted early$"
        )
        self.assertEqual(self.deletes.counters()["early_compactions"], 2)


class DeleteTests(AdmissionTestCase):
    def test_no_bound(self):
        """Without a room, nothing is refused or compacted."""
        self.rooms.least = None
        self.hold(900)
        self.assertEqual((self.refusal(first(TOO_MANY)), self.deletes.admits_cleanup(10**9)), (None, True))
        self.assertEqual((self.deletes.needed_compaction(), self.deletes.due_compaction()), (0, 0))
        self.assertEqual((self.deletes.largest_lease(), self.deletes.is_bulk(DeleteCost(65, 10**9))), ((0, 0), False))
        self.deletes.may_compact = False
        self.assertEqual(self.deletes.due_compaction(), 0)

    def test_bulk(self):
        """A delete is bulk if it has more than 64 keys and more than a MiB."""
        self.room(slack=16_000)
        costs = (DeleteCost(64, 10**9), DeleteCost(1000, 2**20), DeleteCost(65, 2**20 + 1))
        self.assertEqual([*map(self.deletes.is_bulk, costs)], [False, False, True])

    def test_slow_follower(self):
        """Small deletes of each kind pass a commit for which a bulk delete waits."""
        self.room(unfreed=5000)
        self.assert_waits(first(BULK))
        self.assertIsInstance(self.refusal(delete(b"k"), first(BULK)), LimitReached)  # each is then repeated alone
        self.assertIsNone(self.refusal(first(SMALL), first(SMALL)))
        self.room(unfreed=5000, slack=400)
        self.assertIsNone(self.refusal(transaction([], [delete(key(number)) for number in range(100)])))
        self.assertIsNone(self.refusal(revoke(self.lease(100))))

    def test_almost_full_leader(self):
        """More than 64 keys wait if the leader is almost full, but only if its commit will free memory."""
        for held_kb, unfreed_kb, expected in ((300, 500, False), (1, 500, True), (600, 0, False)):
            self.hold(held_kb)
            self.rooms.own = ROOM._replace(unfreed_bytes=unfreed_kb * KB)
            self.assertEqual([self.deletes.is_bulk(DeleteCost(keys, KB)) for keys in (64, 65)], [False, expected])

    def test_sum_of_small_deletes(self):
        """They count against all the room, before they are proposed and until they are applied."""
        self.hold(700)
        self.assertEqual([self.refusal(first(SMALL)) for _ in range(3)], [None] * 3)
        self.assert_waits(delete(b"k"))
        self.propose()
        self.assert_waits(in_session(b"c", 1, transaction([], [delete(b"k")])))
        apply(self.store, TIME_MARK)
        self.assertIsNone(self.refusal(first(SMALL)))

    def test_needs_no_room(self):
        """Puts, empty ranges, repeats and the ends of small leases pass without any room."""
        apply(self.store, repeat := in_session(b"c", 1, delete(b"k")))
        self.hold(1001)
        for write in ([put(b"k", b"")], [delete_range(b"x", b"y")], [repeat], [delete(b"k"), TIME_MARK]):
            self.assertIsNone(self.refusal(*write))

    def test_cleanup(self):
        """It begins up to the mark and the slack, and an urgent one may use all the room."""
        self.hold(100)
        self.room(unfreed=500)
        self.assertEqual([self.deletes.admits_cleanup(KB) for _ in range(2)], [True, False])
        self.assertTrue(self.deletes.admits_cleanup(399 * KB, is_urgent=True))
        self.assertFalse(self.deletes.admits_cleanup(1, is_urgent=True))

    def test_cleanup_beyond_room(self):
        """A cleanup that can never fit waits only until no more than the slack is held."""
        for unfreed_kb in (201, 200):
            self.room(unfreed=unfreed_kb)
            self.assertEqual(self.deletes.admits_cleanup(10**9), unfreed_kb == 200)

    def test_new_leader(self):
        """It begins no bulk delete until it has applied its log, and forgets what it admitted in an earlier term."""
        self.refusal(first(800), first(200))
        self.propose()
        self.deletes.soft_state_changed(SoftState(role=Role.LEADER, term=2, leader="a"))
        self.assert_waits(first(BULK))
        self.assertIsNone(self.refusal(first(SMALL)))
        apply(self.store, TIME_MARK)
        self.assertIsNone(self.refusal(first(BULK)))

    def test_too_large(self):
        """The refusal names the largest delete that is sure to pass."""
        self.hold(200)
        self.assertRegex(str(self.refusal(first(TOO_MANY))), "deleting 801 keys .* on b; delete at most 800 .* does$")

    def test_without_limits(self):
        """If only clients compact, their deletes may use all the room, and are then refused."""
        self.deletes.may_compact = False
        self.hold(*[100] * 8)
        self.assertIsNone(self.refusal(first(200)))
        refusal = self.refusal(delete(b"k"))
        self.assertEqual((type(refusal), str(refusal).endswith("run 'raftkv compact'")), (LimitReached, True))

    def test_voter_is_down(self):
        """Each refusal in its name says so, like the line about a waiting cleanup."""
        self.down.add("b")
        self.room(unfreed=1000)
        refusals = [self.refusal(first(BULK)), self.refusal(first(TOO_MANY))]
        self.deletes.may_compact = False
        refusals += [self.refusal(first(BULK)), self.refusal(put(b"k", b"", lease=self.lease(200)))]
        with capturedLogs() as events:
            self.deletes.admits_cleanup(KB)
        [line] = map(formatEvent, events)
        for refusal in (*refusals, line):
            self.assertRegex(str(refusal), "; b is down, .* start it or remove it$")


class LeaseTests(AdmissionTestCase):
    limit = ROOM.lease_bytes // key_bytes(key(0))

    def test_limit(self):
        """Further keys count until they are applied, in either branch, and only for their own lease."""
        lease = self.lease(self.limit - 1)
        self.assertEqual(self.deletes.largest_lease(), (self.limit - 1, self.limit))
        one, two = (put(key(number), b"", lease=lease) for number in (900, 901))
        self.assertIsInstance(self.refusal(transaction([], [one], [two])), LimitReached)
        self.assertIsNone(self.refusal(transaction([], [one], [one])))
        self.propose()
        self.assertIsInstance(self.refusal(two), LimitReached)
        self.assertIsNone(self.refusal(put(key(0), b"", lease=lease), put(b"k", b"", lease=lease + 1)))
        apply(self.store, TIME_MARK)
        self.assertIsNone(self.refusal(two))

    def test_other_operations(self):
        """Puts without a lease and reads attach nothing, whatever their fields."""
        lease = self.lease(self.limit)
        operations = [put(b"a", b""), (PUT, 0, b"b", b"", ANY), (RANGE, 0, b"c", b"d", 0, lease)]
        self.assertIsNone(self.refusal(transaction([], operations)))

    def test_longest_key(self):
        """The longest new key of a lease decides its limit."""
        lease = self.lease(100)
        self.assertIsNone(self.refusal(put(b"z", b"", lease=lease), put(b"a" * 999, b"", lease=lease + 1)))
        self.assertIsInstance(self.refusal(*[put(each, b"", lease=lease) for each in (b"z", b"a" * 999)]), LimitReached)

    def test_few_keys(self):
        """A lease may always have 64 keys, and keys with a time to live share no limit."""
        self.room(lease=0)
        lease = self.lease(63)
        self.assertEqual([self.refusal(put(each, b"", lease=lease)) is None for each in (b"a", b"b")], [True, False])
        self.assertIsNone(self.refusal(*[put(key(number), b"", ttl_ms=1) for number in range(65)]))

    def test_revoke(self):
        """A lease within its limit can be revoked although it exceeds the room; a range of its size cannot."""
        lease = self.lease(400)
        self.room(most=500, lease=775)
        self.assertIsInstance(self.refusal(revoke(lease)), LimitReached)
        self.room(most=500, lease=776)
        self.assertIsInstance(self.refusal(first(700)), LimitReached)
        self.assertIsNone(self.refusal(revoke(lease)))
