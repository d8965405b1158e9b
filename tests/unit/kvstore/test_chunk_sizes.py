"""Whatever the store accepts fits into the chunks of a snapshot or a commit, since these end by bytes."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.commands import delete_range, get, in_session, lock, put, transaction
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords
from tests.unit.kvstore.helpers import apply, restore, snapshot

MIB = 1024 * 1024


class ChunkSizeTests(SynchronousTestCase):
    def assert_small_chunks(self, store: Store) -> None:
        chunks = snapshot(store)
        self.assertLess(max(map(len, chunks)), 6 * MIB)
        self.assertEqual(restore(chunks).digest(), store.digest())

    def test_waiting_candidates(self) -> None:
        """Candidates that wait with large values are spread over several chunks."""
        store = Store()
        apply(store, *[lock(b"e", ttl_ms=1000, wait_ms=1000, key=b"e", value=bytes(MIB)) for _ in range(10)])
        self.assert_small_chunks(store)

    def test_large_results(self) -> None:
        """So are sessions with large results."""
        store = Store()
        apply(store, put(b"k", bytes(16_000)))
        read = transaction((), (get(b"k"), put(b"other", b"")), ())
        apply(store, *[in_session(b"client%d" % (number // 10), number, read) for number in range(500)])
        self.assert_small_chunks(store)

    def test_long_keys(self) -> None:
        """So are the longest keys in a commit, as changes and as history."""
        store = Store(OverlayRecords)
        apply(store, *[put(b"%065536d" % number, b"") for number in range(110)])
        apply(store, delete_range(b"", b"%065536d" % 5))
        self.assertLess(max(map(len, CommitView(store))), 2 * MIB)
