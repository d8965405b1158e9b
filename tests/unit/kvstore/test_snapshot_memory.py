"""The memory of a restored state, and its estimate."""

import tracemalloc

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Restorer, Store
from raftkv.kvstore.commands import EXISTS, compact, delete_range, grant, in_session, put
from raftkv.kvstore.snapshot_memory import memory_bytes, most_memory_bytes
from tests import marks
from tests.unit.kvstore.helpers import apply

COUNT = 4000
PUTS = [put(b"key/%08d" % number, bytes(20)) for number in range(COUNT)]


class MemoryTests(SynchronousTestCase):
    def measure(self, *commands):
        """Return the memory of the restored state, and the chunks."""
        store, restorer = Store(), Restorer()
        apply(store, *commands)
        chunks = list(store.capture())
        tracemalloc.start()
        try:
            for chunk in chunks:
                restorer.feed(chunk)
            return tracemalloc.get_traced_memory()[0], chunks
        finally:
            tracemalloc.stop()

    @marks.long
    def test_restored_records(self):
        """A restored record has one object for its two equal revisions, as a written one has."""
        restorer = Restorer()
        for chunk in self.measure(*PUTS)[1]:
            restorer.feed(chunk)
        _, created, modified, _, _ = restorer.finish().get(b"key/00001000")
        self.assertIs(created, modified)

    def test_kept_values(self):
        """Versions that have kept their value share it, so their number does not multiply the memory of a start."""
        size_bytes, _ = self.measure(put(b"key", bytes(100_000)), *[put(b"key", None, EXISTS)] * 100)
        self.assertLess(size_bytes, 300_000)

    @marks.long
    def test_deleted_records(self):
        """So has a deleted one. Else a node that was full before a large delete could not start after it."""
        restorer = Restorer()
        for chunk in self.measure(*PUTS, delete_range(b"", b""))[1]:
            restorer.feed(chunk)
        _, created, modified, _, _ = restorer.finish().get(b"key/00001000", COUNT)
        self.assertIs(created, modified)

    @marks.long
    def test_estimate(self):
        """The estimate is near the memory, whatever the state consists of."""
        cases = {
            "keys": PUTS,
            "deleted": [*PUTS, delete_range(b"", b""), compact(COUNT)],
            "leases": [grant(60_000)] * COUNT,
            "sessions": [in_session(b"client %d" % number, 1, delete_range(b"a", b"b")) for number in range(COUNT)],
        }
        ratios = {}
        for name, commands in cases.items():
            restored_bytes, chunks = self.measure(*commands)
            ratios[name] = memory_bytes(chunks) / restored_bytes
            self.assertLess(
                memory_bytes(chunks), most_memory_bytes(raw_bytes=len(b"".join(chunks)), chunks=len(chunks))
            )
        self.assertTrue(all(0.9 < ratio < 1.35 for ratio in ratios.values()), ratios)

    def test_malformed(self):
        """A malformed chunk is left to the restore."""
        for chunk in (b"", b"\x01", b"\x92\x01\x01", b"\x92\x04\x91\x01"):
            self.assertEqual(memory_bytes([chunk]), 0)
