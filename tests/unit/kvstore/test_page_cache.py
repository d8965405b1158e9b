"""Cached pages have exactly the records of the store, and stay within their memory."""

import random
from ast import literal_eval

from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import Compacted
from raftkv.kvstore import Store, page_cache
from raftkv.kvstore import commands as c
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.kvstore.history import History
from raftkv.kvstore.page_cache import Encoding, PageCache
from tests import marks
from tests.unit.kvstore.helpers import apply

KEYS = [b"ns%02d" % number for number in range(40)]
LIMIT_BYTES = 1_000_000


class PageCacheTests(SynchronousTestCase):
    def setUp(self):
        self.used_bytes = self.encoded = 0
        self.cache = PageCache(lambda: LIMIT_BYTES, lambda: self.used_bytes)
        self.store = Store()

    def encode(self, items):
        self.encoded += len(items)
        return [repr(item).encode() for item in items]

    def page(self, start=b"", end=b"", limit=99, revision=0, max_bytes=10**6, **options):
        encoding = Encoding(self.encode, **options)
        return self.store.encoded_page(
            start, end, limit, encoding, cache=self.cache, revision=revision, max_bytes=max_bytes
        )

    def fill(self, value=b"v"):
        """Write all keys, and have their page cached."""
        apply(self.store, *(c.put(key, value) for key in KEYS))
        for _ in range(2):
            self.page()
        self.encoded = 0

    def check(self, rng):
        """Compare all pages of some range at some revision with those that the store reads."""
        store = self.store
        start, end = rng.choice(((b"ns", b""), (b"ns", b"ns30")))
        revision = max(store.revision - rng.choice((0, 0, 0, 1, 5)), store.compact_revision, 1)
        options = rng.choice(({}, {}, {"keys_only": True}, {"prefix_bytes": 2}))
        skipped, limit, max_bytes = options.get("prefix_bytes", 0), rng.choice((5, 99, 99)), rng.choice((200, 9999))
        expected = [
            (key[skipped:], (b"", *record[1:]) if "keys_only" in options else record)
            for key, record in store.page(start, end, 99, revision=revision).items
        ]
        while True:
            page = self.page(start, end, limit, revision, max_bytes, **options)
            found, expected = expected[: len(page.keys)], expected[len(page.keys) :]
            self.assertEqual(page.records, [repr(item).encode() for item in found])
            self.assertEqual((page.keys, page.size_bytes), ([key for key, _ in found], sum(map(len, page.records))))
            self.assertEqual(page.next, expected[0][0] if expected else None)
            self.assertTrue(len(found) <= limit and sum(map(len, page.records[:-1])) < max_bytes)
            if page.next is None:
                return
            start = start[:skipped] + page.next

    @marks.long
    def test_like_the_store(self):
        """That holds after any change, at any revision, and between the steps of a transaction that may be undone."""
        self.patch(page_cache, "PAGE_RECORDS", 12)
        rng = random.Random(1)
        for self.store in (Store(), Store(OverlayRecords)):
            store = self.store
            apply(store, c.set_feature_level(1))
            self.fill()
            for number in range(250):
                key, value = rng.choice(KEYS), b"%d" % number
                some = [c.delete_range(key, key[:3] + b"~"), c.put(b"ns%02d+" % rng.randrange(40), value)]
                undone = c.transaction([], [*some, c.put(b"other", value, lease=7)])
                compaction = c.compact(max(store.revision - rng.randrange(3), 1))
                others = (c.delete(key), c.put(b"other", value), c.transaction([], some), undone, compaction)
                command = c.put(key, value) if rng.random() < 0.7 else rng.choice(others)
                results = store.begin(store.applied_index + 1, c.pack_batch(0, 0, [command]), 2)
                while results is None:
                    self.check(rng)
                    results = store.resume()
                for _ in range(3):
                    self.check(rng)

    def test_only_changes_are_encoded(self):
        """A page that is read repeatedly costs as many encodings as its keys had changes."""
        self.fill()
        apply(self.store, c.put(KEYS[3], b"w"), c.put(KEYS[3], b"x"), c.delete(KEYS[5]), c.put(b"ns07+", b"new"))
        self.assertEqual((len(self.page().keys), len(self.page().keys), self.encoded), (40, 40, 2))

    def test_many_changes_in_few_revisions(self):
        """A page is read again at once if the history knows of too many changes, which it need not list for that."""
        self.fill()
        revision = self.store.revision
        for _ in range(20):
            apply(self.store, c.transaction([], [c.put(key, bytes(5000)) for key in KEYS]))
        self.patch(History, "slots_after", lambda *given: self.fail("the changes were listed"))
        self.assertEqual(self.page(revision=revision - 1).keys, KEYS[:-1])

    def test_next_key_is_deleted(self):
        """A page does not promise more keys after the last of them was deleted."""
        self.fill()
        self.assertEqual([self.page(b"ns3", limit=9).next for _ in range(2)], [KEYS[-1]] * 2)
        apply(self.store, c.delete(KEYS[-1]))
        self.assertIsNone(self.page(b"ns3", limit=9).next)

    def test_another_store(self):
        """The pages of a store that was replaced are not used, even at the same revision."""
        self.fill(b"damaged")
        self.store = Store()
        apply(self.store, *(c.put(key, b"repaired") for key in KEYS))
        self.assertEqual({literal_eval(each.decode())[1][0] for each in self.page().records}, {b"repaired"})

    def test_compacted(self):
        """A compacted revision is refused, although its page is in the cache."""
        self.fill()
        apply(self.store, c.put(b"other", b""), c.compact(41))
        self.assertRaises(Compacted, self.page, revision=40)

    def test_memory(self):
        """It keeps no page after one read, has a share of the limit, and gives that up to responses."""
        apply(self.store, *(c.put(key, b"v" * 1000) for key in KEYS))
        self.page()
        self.assertLess(self.cache.size_bytes, 1000)
        for key in KEYS[:10]:
            for _ in range(2):
                self.page(key)
                self.assertLessEqual(self.cache.size_bytes, LIMIT_BYTES / 16)
        self.assertGreater(self.cache.size_bytes, 30_000)
        self.used_bytes = LIMIT_BYTES + 1
        self.cache.trim()
        self.assertEqual((self.cache.size_bytes, len(self.page().keys), self.cache.size_bytes), (0, 40, 0))
