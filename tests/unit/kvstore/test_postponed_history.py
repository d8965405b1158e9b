"""A starting node loads the history of its snapshot while it serves. This changes no result."""

import random
import tracemalloc

import msgpack
from crc32c import crc32c
from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, history, snapshot_chunks, store_restorer
from raftkv.kvstore.commands import OK, Command, compact, delete, delete_range, get, pack_batch, put, transaction
from raftkv.kvstore.snapshot_chunks import END, HISTORY
from raftkv.kvstore.store_restorer import StartRestorer
from tests import marks
from tests.unit.kvstore.helpers import apply, restore, snapshot

KEYS = [b"%02d" % number for number in range(12)]


def start(chunks: list[bytes]) -> Store:
    restorer = StartRestorer()
    for chunk in chunks:
        restorer.feed(chunk)
    return restorer.finish()


def steps_left(store: Store) -> int:
    return sum(iter(store.load_history, False))


def draw_write(rng: random.Random) -> Command:
    first, second = sorted(rng.sample(KEYS, 2))
    write = put(first, rng.randbytes(rng.randrange(40)))
    return rng.choice(
        (write, write, write, delete(first), delete_range(first, second), transaction((), (write, delete(second)), ()))
    )


class PostponedHistoryTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(snapshot_chunks, "CHUNK_CHANGES", 3)
        self.store = Store()
        apply(self.store, *[put(b"key", b"%d" % number) for number in range(28)], put(b"gone", b"v"), delete(b"gone"))

    @marks.long
    def test_like_a_complete_restore(self) -> None:
        """Writes, transactions with past reads, and compactions have the same effect at any point of the loading."""
        for module in (history, store_restorer):
            self.patch(module, "SEGMENT_REVISIONS", 4)
        self.patch(history, "KEPT_PREVIOUS_BYTES", 30)
        for seed in range(300):
            rng, twin = random.Random(seed), Store()
            self.patch(store_restorer, "POSTPONED_CHUNKS", rng.choice((2, 100)))
            apply(twin, *[draw_write(rng) for _ in range(rng.randrange(60))])
            apply(twin, compact(rng.randint(1, twin.revision // 2 + 1)))
            store = start(snapshot(twin))
            for _ in range(rng.randrange(25)):
                past, command = rng.randint(1, twin.revision + 1), draw_write(rng)
                if rng.random() < 0.1:
                    command = compact(past)
                elif rng.random() < 0.03:
                    command = transaction((), (put(KEYS[0], b"v"), get(rng.choice(KEYS), revision=past)), ())
                results = store.begin(store.applied_index + 1, pack_batch(0, 0, [command]), 1)
                while results is None:
                    store.load_history()
                    store.tidy(seed % 3)
                    results = store.resume()
                self.assertEqual(results, apply(twin, command), seed)
                store.tidy(rng.randrange(3))
                if rng.random() < 0.3:
                    store.load_history()
            oldest = max(twin.compact_revision, 1)
            self.assertEqual(snapshot(store), snapshot(twin), seed)
            self.assertEqual(store.changes(oldest, 1000), twin.changes(oldest, 1000), seed)
            self.assertEqual(store.replaced_bytes, twin.replaced_bytes, seed)

    def test_work_that_needs_no_history(self) -> None:
        """Writes, reads of later revisions, and a compaction within the postponed changes load nothing."""
        store = start(snapshot(self.store))
        self.assertEqual(apply(store, put(b"gone", b"back"), compact(20)), [(OK, 31), (OK, 20)])
        self.assertEqual(len(store.changes(31, 10)), 1)
        self.assertEqual(steps_left(store), 10)
        self.assertEqual([revision for revision, _ in store.changes(20, 2)], [20, 21])

    def test_deletion_at_any_place_of_a_chunk(self) -> None:
        """Its tombstone is known before the history is loaded, also beside empty revisions and misleading values."""
        for value, empty_revisions in ((b"plain", 0), (b"plain", 1), (b"\xc3\x94\xc3", 0)):
            for later_puts in range(7):
                twin = Store()
                apply(twin, put(b"gone", value))
                for _ in range(empty_revisions):
                    twin.records.commit([])
                apply(twin, delete(b"gone"), *[put(b"key", value)] * later_puts)
                store = start(snapshot(twin))
                for each in (store, twin):
                    apply(each, put(b"gone", b"back"))
                self.assertEqual(snapshot(store), snapshot(twin))

    def test_loaded_when_needed(self) -> None:
        """Questions about earlier revisions get complete answers."""
        for ask in (
            lambda store: store.changes(1, 100),
            lambda store: store.first_within(500),
            lambda store: store.last_replacing(10),
            lambda store: apply(store, transaction((), (get(b"key", revision=2),), ())),
        ):
            self.assertEqual(ask(start(snapshot(self.store))), ask(restore(snapshot(self.store))))

    def test_later_compaction_in_steps(self) -> None:
        """A compaction after the snapshot's revision loads one chunk in each step."""
        store = start(snapshot(self.store))
        apply(store, put(b"key", b"new"))
        steps = [store.begin(store.applied_index + 1, pack_batch(0, 0, [compact(31)]), 1)]
        while steps[-1] is None:
            steps.append(store.resume())
        self.assertEqual(steps, [*[None] * 10, [(OK, 31)]])

    def test_limit(self) -> None:
        """Of a long history, only a limited part is postponed, since a read may have to wait for it."""
        self.patch(store_restorer, "POSTPONED_CHUNKS", 4)
        self.assertEqual(steps_left(start(snapshot(self.store))), 4)

    @marks.long
    def test_memory_of_compaction(self) -> None:
        """A compaction that has waited for the history does not keep the records of a large delete twice."""
        self.patch(snapshot_chunks, "CHUNK_CHANGES", 500)
        self.patch(store_restorer, "POSTPONED_CHUNKS", 1)
        self.patch(history, "KEPT_PREVIOUS_BYTES", 0)
        apply(self.store, *[put(b"many/%d" % number, b"value") for number in range(20_000)])
        apply(self.store, compact(self.store.revision), delete_range(b"many/", b"many0"))
        chunks = snapshot(self.store)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        store = start(chunks)
        before_bytes, _ = tracemalloc.get_traced_memory()
        tracemalloc.reset_peak()
        apply(store, compact(store.revision))
        steps_left(store)
        self.assertLess(tracemalloc.get_traced_memory()[1], 1.1 * before_bytes)

    def test_discarded(self) -> None:
        """A store that was replaced stops loading."""
        store = start(snapshot(self.store))
        store.discard(1)
        self.assertFalse(store.load_history())

    def test_malformed(self) -> None:
        """Changes that do not fit the records are never served, and are not taken for the fault of a command."""
        chunks = snapshot(self.store)[:-1]
        chunks.remove([chunk for chunk in chunks if msgpack.unpackb(chunk)[0] == HISTORY][3])
        store = start([*chunks, msgpack.packb((END, len(chunks), crc32c(b"".join(chunks))))])
        self.assertRaises(history.WrongHistory, apply, store, transaction((), (get(b"key", revision=2),), ()))
        self.assertRaises(history.WrongHistory, store.changes, 30, 1)
