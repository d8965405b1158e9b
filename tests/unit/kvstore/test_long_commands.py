"""Commands that take several steps: their results, and the state between two steps."""

import random
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import BadRequest, Compacted, InvariantViolation, NoLeader
from raftkv.kvstore import Restorer, Store, history, ordered_keys, overlay, records
from raftkv.kvstore import commands as c
from raftkv.kvstore.command_checks import CommandLimits
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords
from raftkv.kvstore.namespaces import DEFAULT
from raftkv.kvstore.work_steps import complete
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.unit.engine.engine_stores import Commits, head_of
from tests.unit.kvstore.helpers import apply, snapshot
from tests.unit.kvstore.long_entries import TEAM, fingerprint, key_of, payloads


def restored(chunks: Any) -> Store:
    restorer = Restorer()
    for chunk in chunks:
        restorer.feed(chunk)
    return restorer.finish()


def visible(store: Store) -> tuple[Any, ...]:
    """Return what clients can read."""
    leases = [(each, store.lease_keys(each.lease, limit=5)) for each in store.leases(limit=99)]
    return (
        store.revision,
        store.page(b"", b"", 9999),
        store.page(b"", b"", 9, reverse=True, revision=max(store.revision - 2, store.compact_revision)),
        (store.get(key_of(300)), store.count(b"", None), store.key_count, store.usage(DEFAULT), store.usage(TEAM)),
        (leases, store.lock(b"l"), store.lock(TEAM.key(b"l"))),
        store.authors.first_revision and store.authors.of(store.revision)[1:],
    )


class ShortRangeTests(SynchronousTestCase):
    def test_one_step(self) -> None:
        """A step takes 80 transactions with a short range, but not any number, nor as many counts or further ranges."""
        owner, count = c.sorted_range(b"a", b"b", 1), c.range_of(b"a", b"b", 1, c.COUNT_ONLY)
        for operations, times, fits in (
            ([owner], 80, True),
            ([owner], 200, False),
            ([count], 80, False),
            ([owner] * 2, 40, False),
        ):
            payload = c.pack_batch(0, 0, [c.transaction([], operations, [])] * times)
            self.assertEqual(Store().begin(1, payload) is not None, fits, (operations, times))


@marks.long
class RandomLogTests(SynchronousTestCase):
    def test_as_earlier_releases(self) -> None:
        """Results, digests and snapshots are those of revision fb1ed04, which applies each entry at once."""
        self.assertEqual(fingerprint(4), "3394a8cf51443dff")

    def compare(self, seed: int, commits: Commits | None) -> None:
        self.patch(ordered_keys, "BLOCK_KEYS", 32)
        self.patch(ordered_keys, "_FEW", 2)
        self.patch(history, "INTERVAL_MS", 1)  # a store that is restored without marks adds its next one earlier
        rng, whole, single, checked = random.Random(seed), Store(), Store(), 0
        store = Store(OverlayRecords) if commits else Store()
        for index, payload in enumerate(payloads(seed, whole), 1):
            digest, chunks, head = whole.digest(), snapshot(whole), head_of(store)
            states = [visible(single)] + [visible(single) for _ in single.apply_by_command(index, payload)]
            view: Any = CommitView(store) if commits else store.capture()
            step_keys = rng.choice((1, 7, 60))
            results = store.begin(index, payload, step_keys)
            while results is None:
                store.tidy(50)
                if rng.random() < step_keys / 150:
                    self.assertEqual((store.applied_index, store.digest()), (index - 1, digest))
                    if store.is_readable:
                        self.assertTrue(visible(store) in states, f"entry {index}")
                    elif same := [state[:2] for state in states if state[0] == store.revision]:
                        self.assertTrue(visible(store)[:2] in same, f"entry {index}")
                    checked += 1
                    if commits and view and rng.random() < 0.2:
                        commits.finish(view, head)
                        view = view.close()
                results = store.resume()
            self.assertEqual(results, whole.apply(index, payload))
            if not commits:
                self.assertEqual([chunk[:40] for chunk in set(view) ^ set(chunks)], [], f"before entry {index}")
            elif view:
                view.close()
            if index % 8 == 0 and commits:
                commits.commit(store)
                store = commits.open()
            elif index % 8 == 0:
                store = restored(store.capture())
        self.assertTrue(snapshot(store) == snapshot(whole))
        self.assertGreater(checked, 10)

    def test_in_memory(self) -> None:
        """Small steps change no result, and neither readers nor a running snapshot see a part of a command."""
        self.patch(records, "FIRST_TABLE_KEYS", 100)
        for seed in range(2):
            self.compare(seed, None)

    def test_with_engine(self) -> None:
        """The same holds with a storage engine, whose commits end between two steps, or fail."""
        self.patch(overlay, "_LAYER_KEYS", 150)
        self.patch(overlay, "_SWEEP_KEYS", 20)
        for seed in range(2, 4):
            self.compare(seed, Commits(SimulatedEngine(MemoryDisk())))


class StepTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = Store()
        apply(self.store, c.grant(1000), *[c.put(key_of(number), b"v", lease=1) for number in range(1000)])
        self.all_new = c.compare(c.TARGET_VERSION, c.EQUAL, b"k", 1, end=b"")

    def test_each_kind_pauses(self) -> None:
        """Each command or entry that visits a thousand keys takes several steps of a hundred."""
        operations = (
            c.delete_range(b"", b"", c.PREVIOUS),
            c.sorted_range(b"", b"", 1, sort_by=c.TARGET_VERSION),
            c.sorted_range(b"", b"", 1, min_mod_revision=5000),
            c.range_of(b"", b"", 2, 0, 1),
        )
        for at_ms, batch in (
            *[(0, [c.transaction([], [each])]) for each in operations],
            (0, [c.transaction([self.all_new], [])]),
            (0, [c.delete_range(b"", b"")]),
            (0, [c.delete_range(b"", key_of(number)) for number in range(0, 1000, 10)]),
            (0, [c.revoke(1)]),
            (1000, [c.expire(1)]),
            (1000, [c.grant(1000, 1)]),
        ):
            self.setUp()
            steps = [self.store.begin(2, c.pack_batch(at_ms, 0, batch), 100), *[self.store.resume() for _ in range(7)]]
            self.assertEqual(steps, [None] * 8, batch[0])
            self.assertRaises(InvariantViolation, self.store.capture)
            self.assertRaises(InvariantViolation, self.store.skip, 3)

    def test_count_at_recent_revision(self) -> None:
        """The work of a page at a revision depends on the changes since then, if they are fewer than the keys."""
        apply(self.store, c.delete_range(b"", key_of(30)), c.put(key_of(5), b""), c.put(b"z", b""))
        command = c.transaction([], [c.put(b"k", b""), c.range_of(b"k", b"l", 1, c.COUNT_ONLY, 990)])
        results, steps = self.store.begin(3, c.pack_batch(0, 0, [command]), 10), 1
        while results is None:
            results, steps = self.store.resume(), steps + 1
        self.assertEqual(results[0][3][1], (c.RANGE, (), 990, None))
        self.assertLess(steps, 10)

    def test_count_beside_writes(self) -> None:
        """A count that begins during a failing delete ignores it and later writes; a compaction ends the count."""
        failing = c.transaction([], [c.delete_range(b"k", b"l"), c.put(b"b", b"", lease=9)])
        self.assertIsNone(self.store.begin(2, c.pack_batch(0, 0, [failing]), 10))
        steps, late = (self.store.count_in_steps(b"k", b"l", 100) for _ in range(2))
        next(steps), next(late)
        while self.store.resume() is None:
            pass
        apply(self.store, c.delete_range(b"", key_of(50)), c.compact(100))
        self.assertEqual(complete(steps), 100)
        apply(self.store, c.compact(101))
        self.assertRaises(Compacted, next, late)

    def test_scan_limit_at_a_revision(self) -> None:
        """A page of a range above the limit is refused only at an old revision, or if it is sorted."""
        limits = CommandLimits(max_transaction_scan_keys=500)
        self.store.check_scans(c.transaction([], [c.range_of(b"", b"", 1, 0, 998)]), limits)
        for each in (c.range_of(b"", b"", 1, 0, 1), c.sorted_range(b"", b"", 1, 0, 998, sort_by=c.TARGET_VALUE)):
            self.assertRaises(BadRequest, self.store.check_scans, c.transaction([], [each]), limits)
            self.store.check_scans(c.transaction([], [each]), CommandLimits())  # unlimited by default

    def test_number_of_a_failing_transaction(self) -> None:
        """A number that may be taken back is hidden: a later ticket with this number would seem to have ended."""
        failing = c.transaction([], [c.increment(b"a", 1, 1000), c.delete_range(b"k", b"l"), c.put(b"b", b"", lease=9)])
        self.assertIsNone(self.store.begin(2, c.pack_batch(0, 0, [failing]), 100))
        self.assertEqual(self.store.last_number, 1)

    def test_size_of_restored_history(self) -> None:
        """The values of transactions count against the limit of the history after a restore, too."""
        apply(self.store, c.transaction([], [c.put(key, bytes(100_000)) for key in (b"a", b"b")]))
        self.assertGreater(restored(self.store.capture()).history_bytes, 200_000)

    def begin_read(self) -> Any:
        steps = self.store.read_transaction(c.transaction([self.all_new] * 2, [c.get(key_of(999))]))
        next(steps)
        return steps

    def test_read_at_one_revision(self) -> None:
        """A transaction outside the log does not see later writes, and does not disturb an incomplete one."""
        steps = self.begin_read()
        self.store.begin(2, c.pack_batch(0, 0, [c.put(key_of(999), b"new"), c.delete_range(b"", b"")]), 100)
        self.assertEqual(complete(steps), (c.OK, 1000, True, ((c.GET, (b"v", 1000, 1000, 1, 1)),)))
        self.assertEqual((self.store.revision, self.store.key_count), (1001, 1000))

    def test_read_of_a_lost_revision(self) -> None:
        """It fails if its revision is compacted, or the store is replaced."""
        first, second = self.begin_read(), self.begin_read()
        apply(self.store, c.put(b"a", b""), c.compact(1001))
        self.assertRaises(Compacted, complete, first)
        self.store.discard(1)
        self.assertRaises(NoLeader, complete, second)
