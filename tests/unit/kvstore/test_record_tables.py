"""A store whose records are in many dictionaries; ``test_twin`` and ``test_long_commands`` run all commands on one."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store, records, snapshot_chunks
from raftkv.kvstore.commands import delete, put
from raftkv.kvstore.namespaces import DEFAULT
from raftkv.kvstore.record_tables import RecordTable, ShardedRecordTable
from tests import marks
from tests.unit.kvstore.helpers import apply, restore, snapshot


def grow(store: Store, first: int, stop: int) -> Store:
    for start in range(first, stop, 10):
        apply(store, *[put(b"%04d" % number, b"v") for number in range(start, start + 10)])
    return store


class LargeStoreTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(records, "FIRST_TABLE_KEYS", 50)
        self.patch(snapshot_chunks, "CHUNK_RECORDS", 10)

    def test_no_large_dictionary(self) -> None:
        """No dictionary grows past the limit, neither by writes nor by a restore."""
        store = grow(Store(), 0, 1000)
        for each in (store, restore(snapshot(store))):
            self.assertEqual(max(map(len, each.records._by_key._tables)), 50)

    @marks.long
    def test_small_dictionaries_grow_at_different_times(self) -> None:
        """Their sizes spread over most of a doubling."""
        table = ShardedRecordTable(RecordTable())
        table.update((b"%d" % number, (b"", 1, 1, 1, 0)) for number in range(256_000))
        sizes = sorted(map(len, table._tables[1:]))
        self.assertGreater(sizes[-16] / sizes[16], 1.7)

    def test_each_key_once(self) -> None:
        """Earlier and later keys are overwritten, deleted and counted once."""
        store = grow(grow(Store(), 0, 100), 0, 100)
        apply(store, delete(b"0000"), delete(b"0099"))
        self.assertEqual((store.key_count, store.get(b"0000"), store.get(b"0099")), (98, None, None))
        self.assertEqual(store.records.usage.of(DEFAULT), (98, 98 * 5))

    def test_during_a_snapshot(self) -> None:
        """A snapshot that began with one dictionary is not affected by the others."""
        store = grow(Store(), 0, 40)
        expected, view = snapshot(store), store.capture()
        grow(store, 40, 100)
        apply(store, delete(b"0030"), put(b"0030", b"again"), put(b"0031", b"new"))
        self.assertEqual(list(view), expected)

    def test_freed_in_steps(self) -> None:
        """A replaced store frees the given number of records in each step."""
        replaced = grow(Store(), 0, 100).records
        for left in (70, 40, 10, 0, 0):
            replaced.discard(30)
            self.assertEqual(len(replaced), left)
