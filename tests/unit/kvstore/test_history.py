"""Reads and events of earlier revisions, compaction, and the cost of the history."""

import itertools

import msgpack
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Compacted, FutureRevision
from raftkv.kvstore import Store, entry_execution, history
from raftkv.kvstore.commands import (
    COMPACTED,
    FUTURE_REVISION,
    OK,
    REVERSE,
    compact,
    delete,
    delete_range,
    get,
    put,
    range_of,
    transaction,
)
from raftkv.kvstore.history import SEGMENT_REVISIONS
from raftkv.kvstore.snapshot_chunks import HISTORY
from raftkv.kvstore.work_steps import PORTION_KEYS
from tests.unit.kvstore.helpers import apply, restore, snapshot


class PastTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.store = Store()
        apply(self.store, put(b"a", b"1"), put(b"b", b"1"), put(b"a", b"2"), delete(b"b"), put(b"b", b"2"))

    def test_get(self) -> None:
        """A key can be read at any revision, before and after deletions."""
        self.assertEqual([self.store.get(b"a", r) for r in (1, 2, 3)], [(b"1", 1, 1, 1, 0)] * 2 + [(b"2", 1, 3, 2, 0)])
        self.assertEqual([self.store.get(b"b", r) for r in (1, 2, 3)], [None, *[(b"1", 2, 2, 1, 0)] * 2])
        self.assertEqual([self.store.get(b"b", r) for r in (4, 5)], [None, (b"2", 5, 5, 1, 0)])

    def test_range(self) -> None:
        """A range at an earlier revision has the keys of that time, including deleted ones."""
        apply(self.store, delete_range(b"", b""))
        self.assertEqual([self.store.count(b"", b"", r) for r in range(1, 7)], [1, 2, 2, 1, 2, 0])
        page = self.store.page(b"", b"", 9, revision=3)
        self.assertEqual(page.items, [(b"a", (b"2", 1, 3, 2, 0)), (b"b", (b"1", 2, 2, 1, 0))])

    def test_future(self) -> None:
        """B58, B59: a future revision cannot be read, and a watch from it gets no earlier events."""
        self.assertRaises(FutureRevision, self.store.get, b"a", 6)
        self.assertRaises(FutureRevision, self.store.page, b"", b"", 1, revision=6)
        self.assertRaises(FutureRevision, self.store.count, b"", b"", 6)
        self.assertEqual(self.store.changes(6, 10), [])
        self.assertEqual(self.store.changes(7, 10), [])
        apply(self.store, put(b"c", b""))
        self.assertEqual([revision for revision, _ in self.store.changes(6, 10)], [6])

    def test_pages_of_one_moment(self) -> None:
        """Pages at one revision have neither gaps nor duplicates, in spite of writes in between."""
        apply(self.store, *(put(b"k%02d" % n, b"") for n in range(20)))
        pinned = self.store.revision
        start: bytes | None = b"k"
        seen: list[bytes] = []
        while start is not None:
            page = self.store.page(start, b"", 3, revision=pinned)
            seen += [key for key, _ in page.items]
            start = page.next
            apply(self.store, delete(seen[-1]), put(b"k%02d+" % len(seen), b""), delete(b"k%02d" % (len(seen) + 1)))
        self.assertEqual(seen, [b"k%02d" % n for n in range(20)])

    def test_size_of_a_page(self) -> None:
        """A page ends when its keys and values reach a size, and the next one continues after it."""
        apply(self.store, *(put(b"k%d" % n, b"x" * 100) for n in range(5)))
        page = self.store.page(b"k", b"l", 9, max_bytes=150)
        self.assertEqual(([key for key, _ in page.items], page.next), ([b"k0", b"k1"], b"k2"))


class EventTests(SynchronousTestCase):
    def test_order_and_previous(self) -> None:
        """B55, B60: each revision comes once and complete, with the previous value of each key."""
        store = Store()
        apply(store, put(b"a", b"1"))
        apply(store, transaction([], [put(b"b", b"1"), put(b"a", b"2")]), delete(b"a"))
        old, new = (b"1", 1, 1, 1, 0), (b"2", 1, 2, 2, 0)
        self.assertEqual(
            store.changes(1, 9),
            [
                (1, [(b"a", old, None)]),
                (2, [(b"b", (b"1", 2, 2, 1, 0), None), (b"a", new, old)]),
                (3, [(b"a", None, new)]),
            ],
        )

    def test_limit(self) -> None:
        """Events are returned in groups of whole revisions."""
        store = Store()
        apply(store, *(put(b"a", b"%d" % n) for n in range(5)), transaction([], [put(b"b", b""), put(b"c", b"")]))
        self.assertEqual([revision for revision, _ in store.changes(2, 3)], [2, 3, 4])
        self.assertEqual([len(changes) for _, changes in store.changes(5, 9)], [1, 2])

    def test_delete_at_the_compact_revision(self) -> None:
        """B57: a deletion at the compact revision itself is returned, with the deleted value."""
        store = Store()
        apply(store, put(b"a", b"1"), delete(b"a"), put(b"b", b"1"))
        apply(store, compact(2))
        for each in (store, restore(snapshot(store))):
            self.assertEqual(each.changes(2, 1), [(2, [(b"a", None, (b"1", 1, 1, 1, 0))])])
            self.assertIsNone(each.get(b"a", 2))
            self.assertRaises(Compacted, each.changes, 1, 1)


class CompactionTests(SynchronousTestCase):
    def filled(self) -> Store:
        """Return a store with four segments of history, and keys that are no more."""
        store = Store()
        for _ in range(4):
            apply(store, *(put(b"%d" % (n % 100), b"x" * 50) for n in range(SEGMENT_REVISIONS)))
        apply(store, delete_range(b"5", b"9"))
        return store

    def test_bounds(self) -> None:
        """B59: a compaction can go up to the current revision, can be repeated, and cannot go back."""
        store = Store()
        apply(store, put(b"a", b"1"), put(b"a", b"2"), put(b"a", b"3"))
        answers = apply(store, compact(4), compact(2), compact(2), compact(1), compact(3))
        expected = [(FUTURE_REVISION, 3), (OK, 2), (OK, 2), (COMPACTED, 2), (OK, 3)]
        self.assertEqual((answers, store.compact_revision, store.revision), (expected, 3, 3))

    def test_reads(self) -> None:
        """The compact revision can be read; earlier ones cannot."""
        store = Store()
        apply(store, put(b"a", b"1"), put(b"b", b"1"), put(b"a", b"2"), compact(2))
        self.assertEqual(store.get(b"a", 2), (b"1", 1, 1, 1, 0))
        with self.assertRaises(Compacted) as caught:
            store.get(b"a", 1)
        self.assertEqual(caught.exception.compact_revision, 2)
        self.assertEqual(store.get(b"b"), (b"1", 2, 2, 1, 0))

    def test_transaction(self) -> None:
        """B33: whether a transaction can read an earlier revision depends only on the log, not on the freed memory of a
        node.
        """
        nodes = [Store(), Store()]
        read = transaction([], [put(b"c", b""), get(b"a", 1)])
        answers = []
        for number, store in enumerate(nodes):
            apply(store, put(b"a", b"1"), put(b"a", b"2"), compact(2))
            while number and store.tidy(1):
                pass
            answers.append(apply(store, read, transaction([], [range_of(b"", b"", 9, 0, 9)]), put(b"d", b"")))
        self.assertEqual(answers, [[(COMPACTED, 2), (FUTURE_REVISION, 2), (OK, 3)]] * 2)
        self.assertEqual(nodes[0].digest(), nodes[1].digest())

    def test_where_the_next_page_begins(self) -> None:
        """B33: the next page of a range in a transaction depends only on the log, not on deleted keys in the memory of
        a node.
        """
        self.patch(entry_execution, "_FREED_AT_ONCE", 0)
        nodes = [Store(), Store()]
        answers = []
        for number, store in enumerate(nodes):
            apply(store, put(b"a", b""), put(b"b", b""), put(b"c", b""), delete(b"b"), *[put(b"d", b"")] * 10)
            apply(store, compact(14))
            while number and store.tidy(1):
                pass
            answers.append(apply(store, transaction([], [range_of(b"", b"d", 1, REVERSE, 14)])))
        self.assertEqual(answers[0], answers[1])
        self.assertEqual(nodes[0].digest(), nodes[1].digest())

    def test_progress_is_invisible(self) -> None:
        """Digest and snapshot do not depend on how much compacted memory was freed."""
        store, twin = self.filled(), self.filled()
        for each in (store, twin):
            apply(each, compact(each.revision - 10))
        while store.tidy(100):
            pass
        self.assertGreater(twin._records.tombstones.size, 0)
        self.assertEqual((store.digest(), snapshot(store)), (twin.digest(), snapshot(twin)))

    def test_when_a_key_was_deleted_is_forgotten(self) -> None:
        """The history of a key that is created again does not depend on whether the node remembers its deletion."""
        writes = [put(b"a", b""), delete(b"a"), put(b"b", b""), compact(3)]
        store, twin = Store(), Store()
        apply(store, *writes, put(b"a", b""))
        apply(twin, *writes)
        apply(twin, put(b"a", b""))
        told = [[chunk for chunk in snapshot(each) if msgpack.unpackb(chunk)[0] == HISTORY] for each in (store, twin)]
        self.assertEqual((len(told[0]), told[0]), (1, told[1]))

    def test_freed_in_slices(self) -> None:
        """Compacted revisions are freed in small portions."""
        store = self.filled()
        apply(store, compact(store.revision))
        slices = 1
        while store.tidy(100):
            slices += 1
        self.assertGreater(slices, 4 * SEGMENT_REVISIONS // 100)
        self.assertEqual((len(store._records.history.removed), store.history_revisions), (0, 0))
        apply(store, put(b"a", b""), compact(store.revision + 1))
        while store.tidy(100):
            pass
        self.assertEqual(list(store._records.tombstones.revisions), [])

    def test_one_large_revision_is_freed_in_slices(self) -> None:
        """A revision that deleted thousands of keys is freed in small portions, too."""
        store = Store()
        apply(store, *(put(b"%04d" % n, b"") for n in range(3000)))
        apply(store, delete_range(b"", b""), put(b"a", b""))
        apply(store, compact(store.revision))
        tombstones = [store._records.tombstones.size]
        while store.tidy(500):
            tombstones.append(store._records.tombstones.size)
        self.assertEqual(list(store._records.tombstones.revisions), [])
        self.assertLessEqual(max(a - b for a, b in itertools.pairwise(tombstones)), 500 + PORTION_KEYS)

    def test_freed_while_a_snapshot_is_taken(self) -> None:
        """B48: a snapshot has the history of its moment, even if it is compacted and freed meanwhile."""
        expected = snapshot(self.filled())
        store = self.filled()
        taken = []
        for chunk in store.capture():
            taken.append(chunk)
            if store.compact_revision < store.revision:
                apply(store, compact(min(store.revision, store.compact_revision + 1500)))
            store.tidy(700)
            apply(store, put(b"new", b""), delete_range(b"", b"3"))
        self.assertEqual(taken, expected)

    def test_applying_keeps_pace(self) -> None:
        """Each entry frees as many revisions as it creates, so memory does not grow."""
        store = self.filled()
        for _ in range(100):
            apply(store, *(put(b"a", b"") for _ in range(50)), compact(store.revision))
        kept = sum(len(segment) for _, segment in store._records.history.removed) // 3
        self.assertLess(kept, 100)

    def test_size(self) -> None:
        """The size of the history follows the entries, and decreases with a compaction or a restored snapshot."""
        store = self.filled()
        self.assertGreater(store.history_bytes, 4 * SEGMENT_REVISIONS * 50)
        half = store.first_within(store.history_bytes // 2)
        self.assertTrue(store.revision // 4 < half < 3 * store.revision // 4 + 2, half)
        whole = store.history_bytes
        apply(store, compact(half))
        self.assertLess(store.history_bytes, 0.6 * whole)
        self.assertApproximates(restore(snapshot(store)).history_bytes / store.history_bytes, 1, 0.2)

    def test_time_of_revisions(self) -> None:
        """The revision at a cluster time is known to the second, also after a restore."""
        store = Store()
        for n in range(10):
            apply(store, put(b"a", b""), at_ms=500 * n)
        for each in (store, restore(snapshot(store))):
            self.assertEqual([each.revision_at(at) for at in (-1, 0, 999, 1000, 2400, 9999)], [0, 1, 1, 3, 5, 9])
            self.assertEqual([each.age_ms(revision) for revision in (1, 2, 3, 10)], [4500, 3500, 3500, 0])
        apply(store, compact(4))
        self.assertEqual([store.revision_at(at) for at in (0, 1500, 2000)], [0, 0, 5])


class BoundedTests(SynchronousTestCase):
    """Reads of past revisions take little work, regardless of the number of later changes."""

    def setUp(self) -> None:
        self.store = Store()
        apply(self.store, put(b"a", b""), put(b"m", b""), put(b"z", b""))
        apply(self.store, *(put(b"f%03d" % n, b"x" * 50) for n in range(100)), delete(b"m"))

    def pages(self, *, reverse: bool, delimiter: bytes = b"") -> list[tuple[int, list[bytes]]]:
        """Return all pages of at most seven looks, each with what it found."""
        pages = []
        start, end = b"", b""
        while True:
            page = self.store.page(start, end, 9, revision=3, reverse=reverse, delimiter=delimiter, max_looks=7)
            pages.append((len(page.items), [*(key for key, _ in page.items), *page.folders]))
            if page.next is None:
                return pages
            start, end = (start, page.next) if reverse else (page.next, end)

    def test_looks(self) -> None:
        """Keys missing at the revision count as checked, and all pages together are complete in both directions."""
        for reverse in (False, True):
            for delimiter in (b"", b"/"):
                pages = self.pages(reverse=reverse, delimiter=delimiter)
                self.assertGreaterEqual(len(pages), 103 // 7)
                found = [key for _, keys in pages for key in keys]
                self.assertEqual(found, [b"z", b"m", b"a"] if reverse else [b"a", b"m", b"z"])

    def test_count(self) -> None:
        """A count is correct whether it examines the changes or the keys."""
        asked = [(b"", 0), (b"", 103), (b"", 3), (b"g", 3)]
        self.assertEqual([self.store.count(start, b"", revision) for start, revision in asked], [102, 103, 3, 2])

    def test_size_of_folders(self) -> None:
        """Folders count towards the size of a page."""
        page = self.store.page(b"f", b"g", 999, prefix=b"f0", delimiter=b"1", max_bytes=120)
        self.assertEqual(
            ([key for key, _ in page.items], page.folders, page.next), ([b"f000", b"f002", b"f003"], [b"f001"], b"f004")
        )


class CompactRevisionTests(SynchronousTestCase):
    """The compact revision keeps its changes, but not the large state before it."""

    def replaced(self, keys: int, value_bytes: int) -> Store:
        store = Store()
        apply(store, *[put(b"%04d" % number, bytes(value_bytes)) for number in range(keys)])
        apply(store, transaction((), (put(b"0000", b"new"), delete_range(b"0001", b"")), ()))
        return store

    def test_large(self) -> None:
        """Compacting at a large delete frees its values, and watches still get its events."""
        for keys in (20, 1000):
            store = self.replaced(keys, 10_000_000 // keys)
            self.assertEqual(store.replaced_bytes, 10_000_000)
            apply(store, compact(store.revision), put(b"0001", b"again"))
            self.assertLess(sum(map(len, snapshot(store))), 100_000)
            for each in (store, restore(snapshot(store))):
                changes = each.changes_of(keys + 1, 0, keys)
                self.assertEqual(changes[0], (b"0000", (b"new", 1, keys + 1, 2, 0), None))
                self.assertEqual(changes[1:], [(b"%04d" % number, None, None) for number in range(1, keys)])
                self.assertEqual(each.replaced_bytes, 0)

    def test_small(self) -> None:
        """A few previous values stay."""
        store = self.replaced(20, 1000)
        apply(store, compact(store.revision))
        self.assertEqual(store.changes_of(21, 1, 1)[0].previous, (bytes(1000), 2, 2, 1, 0))

    def test_running_snapshot(self) -> None:
        """A snapshot that began before the compaction keeps the values."""
        store, twin = self.replaced(1000, 10_000), self.replaced(1000, 10_000)
        for each in (store, twin):
            apply(each, put(b"large", bytes(history.SEGMENT_BYTES)))
        view = store.capture()
        apply(store, compact(1001))
        self.assertTrue(list(view) == snapshot(twin))

    def test_released_snapshot(self) -> None:
        """The values that ad3ab6f has saved for the compact revision are freed when its snapshot is loaded."""
        store = self.replaced(20, 500_000)
        limit = self.patch(history, "KEPT_PREVIOUS_BYTES", 2**40)
        apply(store, compact(store.revision))
        limit.restore()
        self.assertEqual((store.replaced_bytes, restore(snapshot(store)).replaced_bytes), (10_000_000, 0))
