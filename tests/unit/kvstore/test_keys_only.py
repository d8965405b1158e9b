"""The size of a step that lists only keys."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.access.reads.range_reads import RangeRequest, RangeSteps
from raftkv.kvstore import Store, commands
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.kvstore.page_cache import Encoding, PageCache

KEYS = [b"%02d" % number for number in range(20)]


class KeysOnlyTests(SynchronousTestCase):
    def lengths(self, store, *, keys_only, max_bytes=4000):
        """Return the numbers of records in first steps: plain, reversed, with folders, encoded; now and in the past."""
        writes = [commands.put(key, bytes(1000)) for key in KEYS]
        store.apply(1, commands.pack_batch(0, 0, [*writes, writes[0]]))
        found = set()
        for revision in (store.revision, store.revision - 1):
            for options in ({"reverse": True}, {"delimiter": b"/"}, {}):
                request = RangeRequest(start=b"", end=b"", keys_only=keys_only, **options)
                steps = RangeSteps(request, lambda: store, revision=revision, position=None)
                found.add(len(steps.page(None, 0, max_bytes).items))
            encoding = Encoding(lambda items: [key for key, _ in items], keys_only)
            found.add(len(steps.encoded_page(None, 0, max_bytes, encoding, PageCache(lambda: 0, lambda: 0)).keys))
        return found

    def test_values_in_memory(self):
        """Values that are neither read nor sent do not shorten a step."""
        self.assertEqual(self.lengths(Store(), keys_only=True), {20})

    def test_keys_count(self):
        """The keys do."""
        self.assertEqual(self.lengths(Store(), keys_only=True, max_bytes=10), {5})

    def test_values_count(self):
        """So do values that are sent, or that an engine has to read."""
        self.assertEqual(self.lengths(Store(), keys_only=False), {4})
        self.assertEqual(self.lengths(Store(OverlayRecords), keys_only=True), {4})
