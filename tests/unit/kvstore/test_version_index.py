"""Reads of keys with many versions."""

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Restorer, Store, history
from raftkv.kvstore import commands as c
from raftkv.kvstore.store_restorer import StartRestorer
from tests import marks
from tests.support.executed_lines import executed_lines
from tests.unit.kvstore.helpers import apply, snapshot

KEYS = [b"a", b"b", b"c"]


def restored(store, kind):
    restorer = kind()
    for chunk in snapshot(store):
        restorer.feed(chunk)
    return restorer.finish()


class BusyKeyTests(SynchronousTestCase):
    def setUp(self):
        self.patch(history, "SEGMENT_REVISIONS", 32)

    def test_work(self):
        """No pattern of writes makes a read visit more than a few versions, also after a restart."""
        put, other = c.put(b"k", b""), c.put(b"other", b"")
        for writes in (
            [put] * 500,
            [other] * 500 + [put] * 500,
            [put, c.delete(b"k")] * 250,
            [c.transaction([], [other, put])] * 500,
        ):
            written = Store()
            apply(written, c.put(b"k", b"first"), *writes)
            for store in (written, restored(written, Restorer), restored(written, StartRestorer)):
                self.assertEqual(store.get(b"k", 1)[0], b"first")
                for revision in (1, 250):
                    self.assertLess(executed_lines(lambda s=store, r=revision: s.get(b"k", r)), 500)

    @marks.long
    def test_random_writes(self):
        """Each revision reads as when it was current, after failed transactions, compactions and restarts."""
        rng, store, states = Random(1), Store(), {}
        for number in range(1, 1200):
            puts = [c.put(key, b"%d" % number) for key in rng.sample(KEYS, 2)]
            failing = c.transaction([], [*puts, c.put(b"z", b"", lease=9)])
            writes = [puts[0], c.transaction([], puts), failing, c.delete(puts[0][2]), c.delete_range(b"b", b"")]
            apply(store, *rng.choices(writes, [20, 10, 3, 2, 1]))
            states[store.revision] = store.page(b"", b"", 9).items
            if not number % 170:
                apply(store, c.compact(store.revision - 100))
            if not number % 130:
                store = restored(store, rng.choice((Restorer, StartRestorer)))
            if not number % 50:
                for revision in range(store.revision, max(store.compact_revision - 1, 0), -1):
                    self.assertEqual(store.page(b"", b"", 9, revision=revision).items, states[revision])
                    self.assertEqual(store.count(b"", b"", revision), len(states[revision]))

    def test_count_after_restart(self):
        """A range loads a postponed history in its steps."""
        store = Store()
        apply(store, *[c.put(b"k", b"")] * 3500)
        self.assertGreater(len([*restored(store, StartRestorer).count_in_steps(b"", b"", 1)]), 3)

    def test_restored_in_steps(self):
        """The last step of a restore does not index the whole history."""
        lines = []
        for count in (320, 3200):
            store, restorer = Store(), Restorer()
            apply(store, *[c.put(b"k", b"")] * count)
            *chunks, last = snapshot(store)
            for chunk in chunks:
                restorer.feed(chunk)
            lines.append(executed_lines(lambda r=restorer, end=last: (r.feed(end), r.finish())))
        self.assertLess(lines[1], 2 * lines[0])

    def test_freed(self):
        """A compaction frees the index with the history."""
        store = Store()
        apply(store, *[c.transaction([], [c.put(b"%d" % key, b"") for key in range(100)])] * 81)
        self.assertEqual(len(store.records.history.versions), 1000)
        apply(store, c.compact(81))
        while store.tidy(1):
            pass
        self.assertEqual(len(store.records.history.versions), 0)
