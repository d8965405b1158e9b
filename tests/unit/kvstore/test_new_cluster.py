"""A state that continues in a new cluster, and a restore up to an earlier revision."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Compacted, InvariantViolation
from raftkv.kvstore import Store
from raftkv.kvstore.commands import (
    BEGIN_HISTORY,
    LEASE_NOT_FOUND,
    LOCK_HELD,
    LOCK_NOT_HELD,
    OK,
    Command,
    begin_history,
    delete,
    expire,
    fenced,
    grant,
    in_session,
    keepalive,
    lock,
    pack_batch,
    put,
    unlock,
    wall_time_ms,
)
from raftkv.kvstore.leases import OF_KEY
from raftkv.server.requests.write_batches import first_write
from tests.unit.kvstore.helpers import apply, restore, snapshot

MARGIN = 1000
DAY_MS = 86_400_000
YEAR_2027_MS = 1_798_761_600_000
YEAR_2028_MS = YEAR_2027_MS + 365 * DAY_MS


def a_life(store: Store) -> None:
    """Let a bit of everything happen."""
    apply(store, put(b"a", b"1"), put(b"b", b"2"), put(b"gone", b"3"), at_ms=5000)
    apply(store, put(b"a", b"4"), delete(b"gone"), grant(60_000), at_ms=6500)
    apply(store, put(b"c", b"5", lease=1), in_session(b"client", 7, put(b"d", b"6")), at_ms=7000)
    apply(store, lock(b"l", ttl_ms=60_000), at_ms=9000)


class DeposedHoldersTests(SynchronousTestCase):
    """A recovery at 9 s. Lease 1 holds a lock, 2 waits for it, 3 holds one of etcd's, and 4 has only a key."""

    def setUp(self) -> None:
        store = Store()
        apply(store, grant(10_000), grant(20_000), grant(10_000), grant(10_000))
        apply(store, put(b"held", b"", lease=1), put(b"etcd/3", b"", lease=3), put(b"plain", b"", lease=4))
        self.token = apply(store, lock(b"l", lease=1), lock(b"l", lease=2, wait_ms=99_000), at_ms=9000)[0][1]
        self.before = {key: record[:4] for key, record in store.scan(b"", None, 9)}
        store.begin_anew(MARGIN)
        store.depose_holders()
        self.store = restore(snapshot(store))

    def test_clients_learn_of_the_loss(self) -> None:
        """The token neither writes nor releases, and no lease can be renewed: the lost writes may have used any."""
        refused = apply(self.store, fenced(b"l", self.token, put(b"k", b"")), unlock(b"l", token=self.token))
        self.assertEqual([result[0] for result in refused], [LOCK_NOT_HELD] * 2)
        renewed = apply(self.store, *map(keepalive, (1, 2, 3, 4)))
        self.assertEqual([result[0] for result in renewed], [LEASE_NOT_FOUND] * 4)

    def test_blocked(self) -> None:
        """The lock is free after the whole time to live of the waiter, which may have acquired it."""
        self.assertEqual(apply(self.store, lock(b"l", ttl_ms=1), at_ms=28_999)[0][0], LOCK_HELD)
        status, token, lease, _ = apply(self.store, lock(b"l", ttl_ms=1), at_ms=29_000)[0]
        self.assertEqual(status, OK)
        self.assertGreater(min(token, lease), MARGIN)

    def test_election(self) -> None:
        """The next leader creates the election's key anew, since observers take its create_revision for the token."""
        for end, at_ms in ((expire(9), 10_000), (unlock(b"e"), 0)):
            store, campaign = Store(), lock(b"e", ttl_ms=1000, wait_ms=99_000, key=b"e", value=b"v")
            apply(store, campaign)
            for _ in range(2):  # a second recovery finds the holder that the first one has made
                store.begin_anew(MARGIN)
                store.depose_holders()
                store = restore(snapshot(store))
            apply(store, campaign)
            apply(store, end, at_ms=at_ms)
            self.assertEqual(store.get(b"e")[1], store.lock(b"e").token)

    def test_keys(self) -> None:
        """The keys of all leases keep their revisions, and end after a whole time to live."""
        apply(self.store, expire(9), at_ms=18_999)
        self.assertEqual({key: record[:4] for key, record in self.store.scan(b"", None, 9)}, self.before)
        apply(self.store, expire(9), at_ms=19_000)
        self.assertEqual(self.store.key_count, 0)


class KeysWithTtlTests(SynchronousTestCase):
    """A restore at 9 s of a key that was written at 0 s with a time to live of 10 s."""

    def setUp(self) -> None:
        store = Store()
        ((_, _, self.lease),) = apply(store, put(b"k", b"", ttl_ms=10_000))
        apply(store, expire(9), at_ms=9000)
        self.record = store.get(b"k")
        store.begin_anew()
        store.depose_holders()
        self.store = restore(snapshot(store))

    def test_holder_learns_of_the_loss(self) -> None:
        """Its lease cannot be renewed, since the lost writes may have used it for a lock."""
        self.assertEqual(apply(self.store, keepalive(self.lease)), [(LEASE_NOT_FOUND, self.lease)])

    def test_deadline(self) -> None:
        """The record stays as it is, for its remaining time."""
        apply(self.store, expire(9), at_ms=9999)
        self.assertEqual(self.store.get(b"k"), self.record)
        apply(self.store, expire(9), at_ms=10_000)
        self.assertEqual(self.store.key_count, 0)

    def test_ends_with_its_key(self) -> None:
        """The lease counts for quotas until the key is written again, and the new one can be renewed."""
        self.assertEqual(self.store.holdings.leases(0, OF_KEY), 1)
        ((_, _, lease),) = apply(self.store, put(b"k", b"", ttl_ms=10_000))
        self.assertIsNone(self.store.lease(self.lease))
        self.assertEqual(self.store.holdings.leases(0, OF_KEY), 1)
        self.assertEqual(apply(self.store, keepalive(lease)), [(OK, 10_000)])


class BeginAnewTests(SynchronousTestCase):
    """The state of a restored cluster."""

    def setUp(self) -> None:
        self.store = Store()
        a_life(self.store)
        self.old_revision = self.store.revision
        self.store.begin_anew(MARGIN)

    def test_watchers_of_the_old_cluster(self) -> None:
        """B61: watches and reads at revisions of the old cluster fail as compacted."""
        store = self.store
        self.assertEqual((store.revision, store.compact_revision), (self.old_revision + MARGIN,) * 2)
        for revision in (1, self.old_revision, self.old_revision + 1, store.revision - 1):
            self.assertRaises(Compacted, store.changes, revision, 10)
            self.assertRaises(Compacted, store.get, b"a", revision)
        self.assertEqual(store.changes(store.revision, 10), [(store.revision, [])])
        self.assertEqual(store.get(b"a", store.revision), store.get(b"a"))
        answers = apply(store, put(b"a", b"new"))
        self.assertEqual(answers, [(OK, self.old_revision + MARGIN + 1)])
        self.assertEqual([n for n, _ in store.changes(store.compact_revision + 1, 10)], [store.revision])

    def test_what_stays(self) -> None:
        """Records keep their revisions, leases their deadlines, locks their tokens, and sessions their results."""
        twin = Store()
        a_life(twin)
        self.assertEqual(
            [self.store.get(key) for key in (b"a", b"b", b"c", b"d", b"gone")],
            [twin.get(key) for key in (b"a", b"b", b"c", b"d", b"gone")],
        )
        self.assertEqual(self.store.leases(limit=9), twin.leases(limit=9))
        self.assertEqual(self.store.locks(limit=9), twin.locks(limit=9))
        token = self.store.locks(limit=9)[0].token
        again = apply(self.store, in_session(b"client", 7, put(b"d", b"6")), fenced(b"l", token, put(b"e", b"")))
        self.assertEqual(again, [(OK, 7), (OK, self.store.revision)])

    def test_numbers(self) -> None:
        """Later leases and locks of the old cluster do not exist in the new one."""
        old = Store()
        a_life(old)
        ((_, granted), (_, taken, _, ticket)) = apply(old, grant(60_000), lock(b"m", ttl_ms=60_000), at_ms=9500)
        ((_, fresh), (_, token, _, fresh_ticket)) = apply(
            self.store, grant(60_000), lock(b"m", ttl_ms=60_000), at_ms=19_000
        )
        self.assertTrue(fresh > granted + 900 and token > taken + 900 and fresh_ticket > ticket + 900)
        refused = apply(self.store, keepalive(granted), unlock(b"m", token=taken), fenced(b"m", taken, put(b"x", b"")))
        self.assertNotIn(OK, [status for status, *_ in refused])
        self.assertEqual(refused[2], (LOCK_NOT_HELD, token))

    def test_snapshot(self) -> None:
        """The new state has valid snapshots, with equal bytes after a restore."""
        self.assertEqual(snapshot(restore(snapshot(self.store))), snapshot(self.store))
        apply(self.store, delete(b"a"), put(b"a", b"7"), put(b"z", b"8"), at_ms=10_000)
        self.store.tidy(1000)
        twin = restore(snapshot(self.store))
        self.assertEqual((twin.digest(), snapshot(twin)), (self.store.digest(), snapshot(self.store)))
        self.assertEqual(twin.changes(twin.compact_revision, 10), self.store.changes(twin.compact_revision, 10))

    def test_refused(self) -> None:
        """It is refused without a margin, or while a snapshot is being taken."""
        self.assertRaises(InvariantViolation, self.store.begin_anew, 0)
        view = self.store.capture()
        self.assertRaises(InvariantViolation, self.store.begin_anew, 1)
        view.close()


class FirstEntryTests(SynchronousTestCase):
    """The entry with which the first leader begins the history."""

    def restored(self, backup: Store, margin: int | None) -> Store:
        store = restore(snapshot(backup))
        store.begin_anew(margin)
        store.depose_holders()
        return restore(snapshot(store))

    def begun(self, backup: Store, wall_ms: int, margin: int | None = None) -> Store:
        store = self.restored(backup, margin)
        _, command = first_write(store, lambda: "id", wall_ms).commands
        store.apply(store.applied_index + 1, pack_batch(store.cluster_time_ms, wall_ms, [command]))
        return restore(snapshot(store))

    def begun_by_0_11_0(self, backup: Store, wall_ms: int) -> Store:
        store = self.restored(backup, 10**9)
        store.apply(store.applied_index + 1, pack_batch(store.cluster_time_ms, wall_ms, [(BEGIN_HISTORY, "id")]))
        return store

    def setUp(self) -> None:
        self.backup = Store()
        a_life(self.backup)

    def test_clock(self) -> None:
        """Revisions and lease ids continue at the clock's number, and earlier revisions are compacted."""
        store = self.begun(self.backup, YEAR_2027_MS)
        self.assertEqual({store.revision, store.compact_revision, store.last_number}, {365 * DAY_MS * 1000 + 10**10})
        self.assertEqual(store.get(b"a"), self.backup.get(b"a"))

    def test_entries_of_0_11_0(self) -> None:
        """An entry without numbers continues at the microseconds since 2026, or with half of their progress."""
        first = self.begun_by_0_11_0(self.backup, YEAR_2028_MS + DAY_MS)
        self.assertEqual(first.revision, 731 * DAY_MS * 1000)
        second = self.begun_by_0_11_0(first, YEAR_2028_MS + DAY_MS + 2)
        self.assertEqual(second.revision, first.revision + 10**9 + 1000)

    def test_repeat(self) -> None:
        """A second such command changes nothing, and neither does one in a cluster that was never restored."""
        for store in (self.begun(self.backup, YEAR_2027_MS), self.backup):
            before = store.digest()
            apply(store, begin_history("other", revision=2**50, last_number=2**50))
            self.assertEqual(store.digest(), before)

    def test_wrong_clock(self) -> None:
        """With any clock, the margin is kept, and revisions stay far below the end of JavaScript's integers."""
        for backup in (self.backup, self.begun(self.backup, YEAR_2027_MS)):
            for wall_ms in (0, YEAR_2027_MS - 1, 2**60):
                self.assertIn(self.begun(backup, wall_ms).revision, range(10**9 + backup.revision, 2**52))

    def test_going_back(self) -> None:
        """The revision rises if an old backup is restored a second after that of a restored cluster."""
        for wall_ms in (YEAR_2027_MS, YEAR_2028_MS - 1000, YEAR_2028_MS + DAY_MS):
            first = self.begun(self.backup, wall_ms)
            second = self.begun(first, wall_ms + 1000)
            third = self.begun(self.backup, wall_ms + 2000)
            self.assertGreaterEqual(second.revision, first.revision + 50_000)
            self.assertGreaterEqual(third.revision, second.revision + 50_000)

    def test_after_restores_of_0_11_0(self) -> None:
        """A restore begins above a cluster that several restores of 0.11.0 have put ahead of the clock."""
        ahead = self.backup
        for _ in range(10):
            ahead = self.begun_by_0_11_0(ahead, YEAR_2028_MS - 1000)
        first = self.begun(ahead, YEAR_2028_MS)
        self.assertGreater(first.revision, ahead.revision + 10**9)
        self.assertGreater(self.begun(self.backup, YEAR_2028_MS + 1000).revision, first.revision)

    def test_digits(self) -> None:
        """Revisions have 14 digits, which Lua does not round, until 2051."""
        store = self.begun(self.backup, YEAR_2028_MS + 23 * 366 * DAY_MS - 30 * DAY_MS)
        self.assertEqual(len(str(self.begun(store, YEAR_2028_MS + 23 * 366 * DAY_MS).revision)), 14)

    def test_backup_ahead_of_the_clock(self) -> None:
        """The attempts also differ if 0.11.0 has restored their backup's cluster after the clock became slower."""
        wall_ms = YEAR_2028_MS + 100 * DAY_MS
        backup = self.begun_by_0_11_0(self.backup, wall_ms)
        first, second = (self.begun(backup, wall_ms + later_ms) for later_ms in (60_000, 61_000))
        self.assertGreater(first.revision, backup.revision + 10**9)
        self.assertEqual(second.revision - first.revision, 25_000)

    def test_given_margin(self) -> None:
        """A margin beyond the clock is the least amount that is added."""
        self.assertGreater(self.begun(self.backup, YEAR_2027_MS, 2**46).revision, self.backup.revision + 2**46)

    def test_lost_writes_of_a_restored_cluster(self) -> None:
        """Neither the token nor the lease of the first lost write is that of a holder after the next restore."""
        old = self.begun(self.backup, YEAR_2027_MS)
        apply(old, lock(b"l", ttl_ms=1000, wait_ms=99_000))
        backup = restore(snapshot(old))
        apply(old, unlock(b"l"))
        token, ((_, lease),) = old.lock(b"l").token, apply(old, grant(1000))
        for store in (self.restored(backup, None), self.begun(backup, YEAR_2027_MS + 1000)):
            refused = apply(store, fenced(b"l", token, put(b"k", b"")), keepalive(lease))
            self.assertEqual([result[0] for result in refused], [LOCK_NOT_HELD, LEASE_NOT_FOUND])

    def test_token_of_a_blocked_lock(self) -> None:
        """The next holder's token is greater than the one that the blocked lock has shown."""
        store = self.begun(self.begun(self.backup, YEAR_2027_MS), YEAR_2027_MS + 1000)
        shown = store.lock(b"l").token
        ((_, token, _, _),) = apply(store, lock(b"l", ttl_ms=1), at_ms=99_000)
        self.assertGreater(token, shown)

    def test_snapshot_in_progress(self) -> None:
        """A snapshot that has begun before the entry has the state before it."""
        self.backup.begin_anew(MARGIN)
        before, view = snapshot(self.backup), self.backup.capture()
        first = begin_history("id", revision=10**13, last_number=10**13)
        self.backup.apply(9, pack_batch(0, YEAR_2027_MS, [first, put(b"a", b"new"), delete(b"b")]))
        self.assertEqual([*view], [*before])

    def test_unknown_lock(self) -> None:
        """No lock is granted for ten seconds, and then a waiter gets its own although a known lock still waits."""
        store = self.begun(self.backup, YEAR_2027_MS)
        tried, waiting = apply(store, lock(b"m", ttl_ms=1), lock(b"n", ttl_ms=5000, wait_ms=99_000), at_ms=18_999)
        self.assertEqual((tried[0], waiting[:2]), (LOCK_HELD, (OK, 0)))
        _, free, known = apply(store, expire(9), lock(b"m", ttl_ms=1), lock(b"l", ttl_ms=1), at_ms=19_000)
        self.assertEqual((free[0], known[0]), (OK, LOCK_HELD))
        self.assertEqual(store.lock(b"n").ticket, waiting[3])

    def test_short_known_lock(self) -> None:
        """A known lock with a short time to live is not granted before the others: a later holder's may be longer."""
        apply(self.backup, lock(b"short", ttl_ms=1000))
        store = self.begun(self.backup, YEAR_2027_MS)
        apply(store, lock(b"short", ttl_ms=1000, wait_ms=99_000))
        apply(store, expire(9), at_ms=18_999)
        self.assertEqual(store.lock(b"short").waiting, 1)


class UpToTests(SynchronousTestCase):
    """Entries applied in part."""

    def test_middle_of_an_entry(self) -> None:
        """The commands of an entry are applied only up to the requested revision."""
        commands = [put(b"a", b"1"), delete(b"none"), put(b"b", b"2"), grant(1000), put(b"c", b"3")]
        payload = pack_batch(50, 0, commands)
        store, twin = Store(), Store()
        self.assertFalse(store.apply_up_to(1, payload, 2))
        twin.apply(1, pack_batch(50, 0, commands[:3]))
        self.assertEqual((store.digest(), store.applied_index), (twin.digest(), 1))
        self.assertEqual(store.cluster_time_ms, 50)
        self.assertRaises(InvariantViolation, store.apply_up_to, 1, payload, 2)
        self.assertRaises(InvariantViolation, store.apply_up_to, 2, b"\xc1", 9)

    def test_whole_entry(self) -> None:
        """An entry before the requested revision is applied completely."""
        store, twin = Store(), Store()
        a_life(twin)
        entries: tuple[tuple[int, list[Command]], ...] = (
            (5000, [put(b"a", b"1"), put(b"b", b"2"), put(b"gone", b"3")]),
            (6500, [put(b"a", b"4"), delete(b"gone"), grant(60_000)]),
            (7000, [put(b"c", b"5", lease=1), in_session(b"client", 7, put(b"d", b"6"))]),
            (9000, [lock(b"l", ttl_ms=60_000)]),
        )
        for index, (at_ms, commands) in enumerate(entries, 1):
            self.assertTrue(store.apply_up_to(index, pack_batch(at_ms, 0, commands), 99))
        self.assertEqual(snapshot(store), snapshot(twin))

    def test_several_revisions_at_once(self) -> None:
        """A command that uses several revisions may exceed the requested one."""
        store = Store()
        apply(store, grant(1000), grant(1000), put(b"a", b"", lease=1), put(b"b", b"", lease=2))
        store.apply_up_to(2, pack_batch(5000, 0, [expire(9)]), 3)
        self.assertEqual(store.revision, 4)


class WallTimeTests(SynchronousTestCase):
    """When an entry was made."""

    def test_read_without_the_commands(self) -> None:
        """The wall time of a payload can be read without unpacking its commands."""
        for cluster, wall in ((0, 0), (2**40, 1_795_408_000_123), (2**63, 2**63)):
            self.assertEqual(wall_time_ms(pack_batch(cluster, wall, [put(b"k", b"v" * 10_000)])), wall)
            self.assertEqual(wall_time_ms(pack_batch(cluster, wall, [])), wall)

    def test_garbage(self) -> None:
        """Malformed payloads are refused."""
        for payload in (
            b"",
            b"\x94\x02",
            b"\xc1" * 40,
            b"\x93\x02\x00\x00",
            b"\x94\x01\x00\x00\x90",
            b"\x94\x02\x00\xa0\x90",
        ):
            self.assertRaises(ValueError, wall_time_ms, payload)
