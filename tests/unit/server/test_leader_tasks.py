"""Sessions whose clients have long gone: when their end is proposed, and by whom."""

import tracemalloc
from collections.abc import Sequence
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import NoLeader
from raftkv.etcd.client_compaction import REGULAR_MS, remembered_compaction
from raftkv.kvstore import Restorer, Store
from raftkv.kvstore.commands import (
    COMPACT,
    EXPIRE,
    EXPIRE_SESSIONS,
    compact,
    delete_range,
    grant,
    in_session,
    keepalive,
    lock,
    pack_batch,
    put,
    transaction,
)
from raftkv.raft.ready import Role, SoftState
from raftkv.server.state import leader_tasks as housekeeping
from raftkv.server.state.leader_tasks import Compaction, LeaseExpiry, SessionExpiry
from tests import marks
from tests.unit.server.fakes import FakeNode, unbounded_deletes

TTL_SECONDS = 600.0
TTL_MS = 600_000
LOOK_TICKS = 100  # a sixtieth of the time to live, in ticks of a tenth of a second


class SessionExpiryTests(SynchronousTestCase):
    """Expiry over a fake node and a real store."""

    def setUp(self) -> None:
        self.node = FakeNode()
        self.store = Store()
        self.submitted: list[tuple[Sequence[Any], Any]] = []
        self.expiry = SessionExpiry(
            node=self.node,  # type: ignore[arg-type]
            store=lambda: self.store,
            submit=lambda commands, done: self.submitted.append((commands, done)),
            session_ttl_seconds=lambda: TTL_SECONDS,
            tick_interval_seconds=0.1,
        )

    def apply(self, cluster_time_ms: int, *commands: Any) -> list[Any]:
        """Apply commands at a cluster time."""
        return self.store.apply(self.store.applied_index + 1, pack_batch(cluster_time_ms, 0, commands))

    def look(self) -> None:
        """Let enough ticks pass for a look."""
        for _ in range(LOOK_TICKS):
            self.expiry.tick()

    def test_by_cluster_time(self) -> None:
        """A session's end is proposed once its last write lies a whole time to live behind cluster time."""
        self.apply(1_000, in_session(b"c", 1, put(b"k", b"v")))
        self.apply(1_000 + TTL_MS, put(b"k", b"w"))
        self.look()
        self.assertEqual(self.submitted, [])
        self.apply(1_001 + TTL_MS, put(b"k", b"x"))
        self.look()
        ((commands, done),) = self.submitted
        self.assertEqual(commands, [(EXPIRE_SESSIONS, 1_001)])
        done(self.apply(1_001 + TTL_MS, *commands))
        self.assertEqual(self.store.session_count, 0)

    def test_many(self) -> None:
        """Many idle sessions end by several commands, one after the other, so that no node pauses."""
        self.patch(housekeeping, "_SESSIONS_DROPPED_AT_ONCE", 2)
        for at_ms in range(1, 6):
            self.apply(at_ms, in_session(b"%d" % at_ms, 1, put(b"k", b"v")))
        self.apply(2 * TTL_MS, put(b"k", b"w"))
        self.look()
        for commands, done in self.submitted:
            done(self.apply(2 * TTL_MS, *commands))
        self.assertEqual([commands[0][1] for commands, _ in self.submitted], [3, 5, TTL_MS])
        self.assertEqual(self.store.session_count, 0)

    def test_leader_only(self) -> None:
        """Only a leader proposes it."""
        self.node.role = Role.FOLLOWER
        self.apply(1, in_session(b"c", 1, put(b"k", b"v")))
        self.apply(2 * TTL_MS, put(b"k", b"w"))
        self.look()
        self.assertEqual(self.submitted, [])

    def test_one_at_a_time(self) -> None:
        """No second proposal is made before the first was answered, and one that failed is made again."""
        self.apply(1, in_session(b"c", 1, put(b"k", b"v")))
        self.apply(2 * TTL_MS, put(b"k", b"w"))
        self.look()
        self.look()
        self.assertEqual(len(self.submitted), 1)
        self.submitted[0][1](NoLeader())
        self.look()
        self.assertEqual(len(self.submitted), 2)

    def test_nothing_to_forget(self) -> None:
        """Without an idle session nothing is written into the log, however often one looks."""
        self.apply(5 * TTL_MS, in_session(b"c", 1, put(b"k", b"v")))
        for _ in range(10):
            self.look()
        self.assertEqual(self.submitted, [])

    def test_refused_at_once(self) -> None:
        """A proposal that is answered before the call returns is no different from one that is answered later."""
        self.expiry._submit = lambda commands, done: done(NoLeader())
        self.apply(1, in_session(b"c", 1, put(b"k", b"v")))
        self.apply(2 * TTL_MS, put(b"k", b"w"))
        self.look()
        self.expiry._submit = lambda commands, done: self.submitted.append((commands, done))
        self.look()
        self.assertEqual(len(self.submitted), 1)


class HousekeepingTestCase(SynchronousTestCase):
    """A fake node that leads, a real store, and a clock of the cluster that the test sets."""

    def setUp(self) -> None:
        self.node = FakeNode()
        self.store = Store()
        self.now_ms = 0
        self.submitted: list[tuple[Sequence[Any], Any]] = []

    def submit(self, commands: Sequence[Any], done: Any) -> None:
        self.submitted.append((commands, done))

    def apply(self, *commands: Any) -> list[Any]:
        """Apply commands now."""
        return self.store.apply(self.store.applied_index + 1, pack_batch(self.now_ms, 0, commands))

    def carry_out(self) -> None:
        """Apply the one write that was submitted, and answer it."""
        ((commands, done),) = self.submitted
        self.submitted.clear()
        done(self.apply(*commands))


class TenureExpiryTests(HousekeepingTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.expiry = LeaseExpiry(
            node=self.node,  # type: ignore[arg-type]
            store=lambda: self.store,
            now_ms=lambda: self.now_ms,
            submit=self.submit,
            deletes=unbounded_deletes(self.node, lambda: self.store),
        )

    def look(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.expiry.tick()

    def test_due(self) -> None:
        """The end of a lease is proposed as soon as its time has come, once, and comes about."""
        self.apply(grant(700))
        self.look(699)
        self.assertEqual(self.submitted, [])
        self.look(700)
        self.look(700)
        self.assertEqual([command[0] for (command,), _ in self.submitted], [EXPIRE])
        self.carry_out()
        self.assertEqual(self.store.lease_count, 0)
        self.look(9000)
        self.assertEqual(self.submitted, [])

    def test_waits(self) -> None:
        """Waits for locks end in the same way."""
        self.apply(lock(b"l", ttl_ms=9000), lock(b"l", ttl_ms=9000, wait_ms=300))
        self.look(300)
        self.carry_out()
        self.assertEqual(self.store.ticket_count, 1)

    def test_many(self) -> None:
        """If more expire than one entry ends, the next entry follows at once."""
        self.apply(*[grant(100)] * 1500)
        self.look(100)
        self.carry_out()
        self.assertEqual(self.store.lease_count, 500)
        self.carry_out()
        self.assertEqual((self.store.lease_count, self.submitted), (0, []))

    def test_time_is_told(self) -> None:
        """B36: while a lease exists, cluster time is written to the log, so that a new leader continues it."""
        self.apply(grant(60_000))
        self.look(999)
        self.assertEqual(self.submitted, [])
        self.look(1000)
        self.carry_out()
        self.assertEqual((self.store.cluster_time_ms, self.store.lease_count), (1000, 1))

    def test_renewed_meanwhile(self) -> None:
        """B35: a proposal that comes into the log behind a keepalive, from whomever, ends nothing."""
        self.apply(grant(1000))
        self.look(1000)
        self.now_ms = 999
        self.apply(keepalive(1))
        self.now_ms = 1000
        self.carry_out()
        self.assertEqual(self.store.lease_count, 1)

    def test_leader_only(self) -> None:
        """B35: only a leader proposes, and it retries after a failure."""
        self.apply(grant(100))
        self.node.role = Role.FOLLOWER
        self.look(100)
        self.assertEqual(self.submitted, [])
        self.node.role = Role.LEADER
        self.look(100)
        self.submitted.pop()[1](NoLeader())
        self.look(100)
        self.assertEqual(len(self.submitted), 1)


class CompactionTests(HousekeepingTestCase):
    def compaction(
        self, *, revisions: int = 0, size_bytes: int = 0, age_seconds: float = 0, ceiling_bytes: int = 0
    ) -> Compaction:
        return Compaction(
            node=self.node,  # type: ignore[arg-type]
            store=lambda: self.store,
            now_ms=lambda: self.now_ms,
            submit=self.submit,
            max_revisions=revisions,
            max_bytes=size_bytes,
            max_age_seconds=age_seconds,
            ceiling_bytes=ceiling_bytes,
            tick_interval_seconds=0.5,
            default_bytes=lambda: 0,
            memory_alarms=list,
            deletes=unbounded_deletes(self.node, lambda: self.store),
        )

    def look(self, compaction: Compaction) -> None:
        compaction.tick()
        compaction.tick()

    def put_many(self, count: int) -> None:
        for n in range(count):
            self.apply(put(b"a", b"%d" % n))

    def store_much(self, count: int) -> None:
        for _ in range(count):
            self.apply(put(b"a", b"x" * 100_000))

    def test_by_number(self) -> None:
        """More revisions than are to be kept are compacted, but not one by one."""
        compaction = self.compaction(revisions=100)
        self.put_many(106)
        self.look(compaction)
        self.assertEqual(self.submitted, [])
        self.put_many(20)
        self.look(compaction)
        self.carry_out()
        self.assertEqual((self.store.compact_revision, self.store.history_revisions), (26, 100))

    def test_by_size(self) -> None:
        """The oldest revisions are compacted until what is left is small enough."""
        compaction = self.compaction(size_bytes=3_000_000)
        self.store_much(100)
        self.look(compaction)
        self.carry_out()
        self.assertTrue(1_500_000 < self.store.history_bytes <= 3_000_000, self.store.history_bytes)

    def compact_as_client(self, *times_ms: int) -> None:
        for time_ms in times_ms:
            self.now_ms = time_ms
            self.put_many(1)
            self.apply(*remembered_compaction(self.store, self.store.revision, bytes(8)))

    def test_ceiling(self) -> None:
        """While a client compacts, only the ceiling applies, with an alarm. 15 minutes later, the others do."""
        compaction = self.compaction(revisions=5, size_bytes=500_000, ceiling_bytes=6_000_000)
        self.compact_as_client(0, 300_000)
        self.store_much(50)
        self.look(compaction)
        self.assertEqual((self.submitted, compaction.alarms()), ([], []))
        self.store_much(50)
        self.look_and_carry_out(compaction)
        self.assertTrue(3_000_000 < self.store.history_bytes <= 6_000_000, self.store.history_bytes)
        self.assertEqual(compaction.alarms(), ["history_ceiling"])
        self.now_ms += REGULAR_MS + 1
        self.look_and_carry_out(compaction)
        self.assertEqual((self.store.history_revisions <= 5, compaction.alarms()), (True, []))

    def test_kubernetes(self) -> None:
        """The ceiling applies before the first Compact of Kubernetes, for as long as the store has its objects."""
        compaction = self.compaction(revisions=5, ceiling_bytes=10**9)
        self.apply(put(b"/registry/namespaces/kube-system", b"k8s"))
        self.put_many(50)
        self.look(compaction)
        self.assertEqual(self.submitted, [])
        self.apply(delete_range(b"/registry/", b"/registry0"))
        self.look(compaction)
        self.carry_out()
        self.assertEqual(self.store.history_revisions, 5)

    def test_no_regular_client(self) -> None:
        """The usual limits apply after calls that are far apart, and always without a ceiling."""
        for times_ms, ceiling_bytes in (((0, REGULAR_MS + 1), 10**9), ((REGULAR_MS + 2,), 0)):
            self.compact_as_client(*times_ms)
            self.put_many(50)
            self.look(self.compaction(revisions=5, ceiling_bytes=ceiling_bytes))
            self.carry_out()
            self.assertEqual(self.store.history_revisions, 5)

    def test_much_at_once(self) -> None:
        """A large excess over the limit is handled at once; a small one waits for the next check."""
        compaction = self.compaction(size_bytes=3_000_000)
        self.store_much(33)
        compaction.tick()
        self.assertEqual(self.submitted, [])
        compaction = self.compaction(size_bytes=3_000_000)
        self.store_much(33)
        compaction.tick()
        self.carry_out()
        self.assertLessEqual(self.store.history_bytes, 3_000_000)

    def test_few_large_revisions(self) -> None:
        """Large revisions are compacted although they are few among the others."""
        self.store_much(50)
        self.put_many(1000)
        self.look_and_carry_out(self.compaction(size_bytes=3_000_000))
        self.assertLessEqual(self.store.history_bytes, 3_000_000)

    def test_large_delete(self) -> None:
        """A delete can be undone for five minutes. Then its values count towards the limit, and its events stay."""
        compaction = self.compaction(size_bytes=1024 * 1024)
        for number in range(8):
            self.apply(put(b"%d" % number, bytes(1024 * 1024)))
        self.apply(delete_range(b"", b""))
        for _ in range(600):  # five minutes
            self.look_and_carry_out(compaction)
        self.assertEqual(self.store.count(b"", b"", 8), 8)
        for _ in range(2):
            self.look_and_carry_out(compaction)
        self.assertEqual((self.store.compact_revision, self.store.replaced_bytes), (9, 0))
        self.assertEqual(len(self.store.changes_of(9, 0, 100)), 8)

    @marks.long
    def test_memory_of_small_changes(self) -> None:
        """The history of small puts in transactions takes at most twice its limit, and counts alike after a restore."""
        limit_bytes = 2 * 1024 * 1024
        compaction = self.compaction(size_bytes=limit_bytes)
        command = transaction([], [put(b"key/%04d" % number, b"12345678") for number in range(100)])
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(300):
            self.apply(command)
            self.look_and_carry_out(compaction)
        self.assertLess(tracemalloc.get_traced_memory()[1], 2 * limit_bytes)
        restorer = Restorer()
        for chunk in self.store.capture():
            restorer.feed(chunk)
        self.assertApproximates(restorer.finish().history_bytes / self.store.history_bytes, 1, 0.1)

    def test_large_delete_of_empty_values(self) -> None:
        """Deleted keys count after five minutes even if they had no values, and then leave the history."""
        compaction = self.compaction(size_bytes=1024 * 1024)
        self.apply(*[put(b"%d" % number, b"") for number in range(5000)])
        self.apply(delete_range(b"", b""))
        self.apply(put(b"a", b""))
        for _ in range(600):
            self.look_and_carry_out(compaction)
        self.assertEqual(self.store.count(b"", b"", 5000), 5000)
        for _ in range(10):
            self.look_and_carry_out(compaction)
        self.assertEqual((self.store.compact_revision, self.store.records.tombstones.size), (5002, 0))

    def test_by_age(self) -> None:
        """Revisions that were over so long ago are compacted."""
        compaction = self.compaction(age_seconds=10)
        for second in range(30):
            self.now_ms = 1000 * second
            self.apply(put(b"a", b""))
        self.look(compaction)
        self.carry_out()
        self.assertEqual(self.store.compact_revision, 20)

    def test_range_under_way(self) -> None:
        """The revision of a range is kept while its next page is asked for within a minute."""
        compaction = self.compaction(revisions=100)
        self.put_many(10)
        for _ in range(10):
            self.store.will_continue(10)
            self.put_many(30)
            for _ in range(100):  # 50 seconds
                self.look_and_carry_out(compaction)
        self.assertEqual((self.store.compact_revision, self.store.revision), (10, 310))
        for _ in range(24):
            self.look_and_carry_out(compaction)
        self.assertEqual(self.store.compact_revision, 210)

    def test_range_under_way_is_bounded(self) -> None:
        """But only until the history is four times as large as otherwise."""
        for bound, write, size in (
            ({"revisions": 100}, self.put_many, lambda: self.store.history_revisions / 100),
            ({"size_bytes": 3_000_000}, self.store_much, lambda: self.store.history_bytes / 3_000_000),
        ):
            self.store = Store()
            compaction = self.compaction(**bound)  # type: ignore[arg-type]
            for _ in range(20):
                self.store.will_continue(1)
                write(30)
                self.look_and_carry_out(compaction)
            self.assertTrue(3 < size() < 5, size())

    def test_range_under_way_with_full_member(self) -> None:
        """Nor is it kept while the memory of a member is full."""
        compaction = self.compaction(revisions=100)
        self.put_many(200)
        self.store.will_continue(1)
        self.node.short_of_memory = ["b"]
        for _ in range(2):
            self.look_and_carry_out(compaction)
        self.assertEqual(self.store.compact_revision, 100)

    def test_first_election(self) -> None:
        """The first leader of an empty store has no readers to wait for."""
        compaction = self.compaction(revisions=100)
        self.node.last_index = 2
        compaction.soft_state_changed(SoftState(role=Role.LEADER, term=1, leader="a"))
        self.put_many(200)
        for _ in range(2):
            self.look_and_carry_out(compaction)
        self.assertEqual(self.store.compact_revision, 100)

    def test_election(self) -> None:
        """A new leader does not know what is being read, and keeps everything for a minute."""
        compaction = self.compaction(revisions=100)
        self.put_many(200)
        compaction.soft_state_changed(SoftState(role=Role.LEADER, term=2, leader="a"))
        self.look(compaction)
        self.assertEqual(self.submitted, [])
        for _ in range(120):
            self.look_and_carry_out(compaction)
        self.assertEqual(self.store.compact_revision, 100)

    def look_and_carry_out(self, compaction: Compaction) -> None:
        compaction.tick()
        if self.submitted:
            self.carry_out()

    def test_no_bounds(self) -> None:
        """Without a bound nothing is compacted."""
        self.put_many(500)
        self.look(self.compaction())
        self.assertEqual(self.submitted, [])

    def test_leader_only(self) -> None:
        """Only a leader proposes it, one at a time, and again after a failure."""
        compaction = self.compaction(revisions=10)
        self.put_many(100)
        self.node.role = Role.FOLLOWER
        self.look(compaction)
        self.assertEqual(self.submitted, [])
        self.node.role = Role.LEADER
        self.look(compaction)
        self.look(compaction)
        ((commands, done),) = self.submitted
        self.assertEqual(commands, [(COMPACT, 0, 90)])
        done(NoLeader())
        self.look(compaction)
        self.assertEqual(len(self.submitted), 2)

    def test_memory_is_freed_everywhere(self) -> None:
        """Each node frees what was compacted as time goes by, whether it leads or not."""
        self.node.role = Role.FOLLOWER
        self.apply(*(put(b"a", b"") for _ in range(5000)))
        self.apply(compact(5000))
        compaction = self.compaction()
        for _ in range(3):
            compaction.tick()
        self.assertFalse(self.store.tidy(1))
