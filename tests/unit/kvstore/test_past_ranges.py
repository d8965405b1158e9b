"""Ranges at earlier revisions: their results, compared with a dictionary, and their work."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, history
from raftkv.kvstore import commands as c
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.kvstore.store_restorer import StartRestorer
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.support.executed_lines import executed_lines
from tests.unit.engine.engine_stores import Commits
from tests.unit.kvstore.helpers import apply, snapshot

FEW_KEYS = [b"%c/%d" % (folder, number) for folder in b"abc" for number in range(6)]
KEYS = [b"k/%03d" % number for number in range(200)]


def restarted(store):
    """Return the store of a node that has just started, and has not loaded its history."""
    restorer = StartRestorer()
    for chunk in snapshot(store):
        restorer.feed(chunk)
    return restorer.finish()


@marks.long
class ModelTests(SynchronousTestCase):
    """Blocks and segments are small, so that some keys go back through their versions and others do not."""

    def setUp(self):
        self.patch(history, "SEGMENT_REVISIONS", 16)
        self.patch(history, "PORTION_KEYS", 3)

    def write(self, rng, store, model):
        """Apply a random write, and return the next state of the model."""
        keys, revision, model = rng.sample(FEW_KEYS, rng.choice((1, 1, 2, 9))), store.revision + 1, dict(model)
        if rng.random() < 0.05:
            start, end = sorted(rng.sample(FEW_KEYS, 2))
            apply(store, c.delete_range(start, end))
            return {key: record for key, record in model.items() if not start <= key < end}
        writes = []
        for key in keys:
            _, created, _, version, _ = model.pop(key, (b"", revision, 0, 0, 0))
            if rng.random() < 0.1:
                writes.append(c.delete(key))
            else:
                model[key] = (b"%d" % revision * rng.choice((1, 4)), created, revision, version + 1, 0)
                writes.append(c.put(key, model[key][0]))
        apply(store, c.transaction([], writes) if len(writes) > 1 else writes[0])
        return model

    def check(self, rng, store, revision, model):
        start, end = sorted(rng.sample([b"a", *FEW_KEYS, b"d"], 2))
        expected = sorted(item for item in model.items() if start <= item[0] < end)
        for reverse in (False, True):
            found, bounds = [], (start, end)
            while bounds:
                limit, looks = rng.choice((1, 5, 99)), rng.choice((None, 4))
                page = store.page(*bounds, limit, revision=revision, reverse=reverse, max_looks=looks)
                found += page.items
                bounds = page.next and ((start, page.next) if reverse else (page.next, end))
            self.assertEqual(found, expected[:: -1 if reverse else 1])
        self.assertEqual(store.count(start, end, revision), len(expected))
        folders = store.page(start, end, 9, revision=revision, delimiter=b"/").folders
        self.assertEqual(folders, sorted({key[:2] for key, _ in expected}))

    def compare(self, seed, store, renew):
        rng, states = Random(seed), {0: {}}
        for number in range(1, 300):
            model = self.write(rng, store, states[store.revision])
            states[store.revision] = model
            if not number % 110:
                apply(store, c.compact(store.revision - 60))
                store.tidy(rng.choice((0, 30, 1000)))
            if not number % 35:
                store = renew(store)
            if not number % 20:
                for revision in rng.choices(range(max(store.compact_revision, 1), store.revision + 1), k=6):
                    self.check(rng, store, revision, states[revision])

    def test_in_memory(self):
        """Pages, counts and folders are those of their revision, after deletes, compactions and restarts."""
        for seed in range(3):
            self.compare(seed, Store(), restarted)

    def test_with_an_engine(self):
        """So they are if records and past values are on disk."""
        commits = Commits(SimulatedEngine(MemoryDisk()))

        def commit(store):
            commits.commit(store)
            return commits.open() if store.revision % 2 else store

        self.compare(3, Store(OverlayRecords), commit)


class WorkTests(SynchronousTestCase):
    def lines(self, *writes):
        """Return the lines for each key of a range before some writes: to read it, and to count it."""
        store = Store()
        apply(store, *[c.put(key, b"") for key in KEYS], *writes)
        reads = (
            lambda: store.page(b"k/", b"k0", 999, revision=len(KEYS)),
            lambda: store.count(b"k/", b"k0", len(KEYS)),
        )
        return [executed_lines(read) / len(KEYS) for read in reads]

    def test_busy_range(self):
        """Keys with most of the writes are read and counted without going back through their versions."""
        puts = [c.put(key, b"") for key in KEYS]
        for writes in ([c.transaction([], puts[:100]), c.transaction([], puts[100:])] * 20, puts * 20):
            page, count = self.lines(*writes)
            self.assertLess(page, 25)
            self.assertLess(count, 10)

    def test_random_groups(self):
        """Neither do most keys that transactions have written in random groups among ten times as many others."""
        puts, chance = [c.put(key, b"") for key in (*KEYS, *(b"o/%d" % number for number in range(2000)))], Random(1)
        rounds = [chance.sample(puts, len(puts)) for _ in range(10)]
        page, _ = self.lines(*[c.transaction([], each[at : at + 100]) for each in rounds for at in range(0, 2200, 100)])
        self.assertLess(page, 50)

    def test_quiet_range(self):
        """The work for keys with few of the writes does not grow with the other writes."""
        other, puts = c.transaction([], [c.put(b"a", b""), c.put(b"b", b"")]), [c.put(key, b"") for key in KEYS]
        few, many = (self.lines(*[other] * count, *puts * 3)[0] for count in (400, 2000))
        self.assertLess(many, 1.1 * few)

    def test_postponed_history(self):
        """A range does not load the history of a snapshot unless its keys need it."""
        store = Store()
        apply(store, c.put(b"k", b"first"), *[c.put(b"other", b"")] * 3000)
        store = restarted(store)
        apply(store, *[c.put(b"k", b"")] * 3)
        self.assertEqual(store.page(b"k", b"l", 9, revision=1).items[0][1][0], b"first")
        self.assertTrue(store.load_history_for(1))
