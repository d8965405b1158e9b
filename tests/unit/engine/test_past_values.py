"""With an engine, the large values of the history stay on disk, and work on large values is divided by their bytes."""

import tracemalloc
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgpack
from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine import commit_files
from raftkv.engine.engine_interface import StorageEngine
from raftkv.errors import CorruptData
from raftkv.kvstore import Store, commands
from raftkv.kvstore.account_commands import free_namespace, remove_namespace, set_namespace
from raftkv.kvstore.commands import Command, delete, delete_range, grant, put, range_of, revoke, transaction
from raftkv.kvstore.commit_chunks import PAST, CommitView, OverlayRecords, chunk_kind, overlay_of
from raftkv.kvstore.work_steps import complete
from raftkv.snapshot.snapshot_file import SnapshotReader, SnapshotWriter, open_reader
from raftkv.testing.disk import MemoryDisk
from tests import marks
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.unit.engine.engine_stores import Commits, head_of, real_engine
from tests.unit.kvstore.helpers import apply, snapshot

VALUE_BYTES = 200_000
KEYS = [b"k%03d" % number for number in range(100)]
FEW_BYTES = len(KEYS) * VALUE_BYTES // 3


def value_of(key: bytes) -> bytes:
    return key * (VALUE_BYTES // len(key))


class CountingTable:
    """Adds the bytes that are read from a table to its engine."""

    reads_in_parallel = True

    def __init__(self, table: Any, read: list[int]) -> None:
        self._table, self._read = table, read

    def get(self, key: bytes) -> bytes | None:
        self._read.append(len((value := self._table.get(key)) or b""))
        return value  # type: ignore[no-any-return]

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def items(self, *bounds: Any, **order: bool) -> Iterator[tuple[bytes, bytes]]:
        for item in self._table.items(*bounds, **order):
            self._read.append(len(item[1]))
            yield item


class LargeValuesTestCase(SynchronousTestCase):
    def make_engine(self) -> StorageEngine:
        return real_engine("rocksdb", self.mktemp())

    def setUp(self) -> None:
        """Commit 20 MB with the lease 1, and none of it in the history."""
        engine, self.read = self.make_engine(), list[int]()
        opened = engine.open
        self.patch(engine, "open", lambda name, **options: CountingTable(opened(name, **options), self.read))
        self.commits, self.store = Commits(engine), Store(OverlayRecords)
        apply(self.store, grant(1000), *[put(key, value_of(key), lease=1) for key in KEYS], put(b"z", b""))
        self.before = self.store.revision
        apply(self.store, commands.compact(self.before))
        self.commits.commit(self.store)
        self.store = self.commits.open()

    def assert_little_memory(self, work: Callable[[], object]) -> None:
        tracemalloc.start()
        try:
            work()
            self.assertLess(tracemalloc.get_traced_memory()[1], FEW_BYTES)
        finally:
            tracemalloc.stop()

    def assert_past_is_readable(self) -> None:
        for key in KEYS[::9]:
            self.assertEqual((self.store.get(key, self.before) or [None])[0], value_of(key))
        self.assertEqual(self.store.count(b"k", b"l", self.before), len(KEYS))


@marks.long
class MemoryTests(LargeValuesTestCase):
    def replace(self, *batch: Command) -> None:
        """Apply commands, commit twice, restart, export and ingest."""

        def reopen() -> None:
            self.store = self.commits.open()

        for work in (
            partial(apply, self.store, *batch),
            partial(self.commits.commit, self.store),
            partial(apply, self.store, put(b"z", b"")),
            partial(self.commits.commit, self.store),
            reopen,
            lambda: self.commits.ingest(self.commits.export()),
            reopen,
        ):
            self.assert_little_memory(work)
            self.assert_past_is_readable()

    def test_range(self) -> None:
        """The values of a deleted range stay on disk, and can be read at the revision before."""
        self.replace(delete_range(b"k", b"l"))

    def test_overwrites(self) -> None:
        """So do those of single overwrites and deletes, also in a transaction."""
        batch = [put(key, b"") for key in KEYS[::2]] + [delete(key) for key in KEYS[1::2]]
        self.replace(*batch[:60], transaction((), tuple(batch[60:]), ()))

    def test_end_of_lease(self) -> None:
        """So do those of a lease that ends."""
        self.replace(revoke(1))

    def test_failed_transaction(self) -> None:
        """So do those of a delete that is undone."""
        self.replace(transaction((), (delete_range(b"k", b"l"), put(b"z", b"", lease=2)), ()))
        self.assertEqual(self.store.key_count, len(KEYS) + 1)

    def test_sorted_range(self) -> None:
        """Sorting a range by revision holds only the values that it returns."""
        newest = transaction((), (commands.sorted_range(b"k", b"l", 60, commands.REVERSE, sort_by=2),), ())
        self.assert_little_memory(lambda: self.assertEqual(apply(self.store, newest), [(commands.ANSWER_TOO_LARGE,)]))
        newest = transaction((), (commands.sorted_range(b"k", b"l", 1, commands.REVERSE, sort_by=2),), ())
        self.assertEqual(complete(self.store.read_transaction(newest))[3][0][1][0][1][0], value_of(KEYS[-1]))

    def test_recent_values(self) -> None:
        """A commit also takes the values out of memory that were written and replaced since the last one."""
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        apply(self.store, *[put(b"hot", value_of(key)) for key in KEYS])
        self.commits.commit(self.store)
        self.assertLess(tracemalloc.get_traced_memory()[0], FEW_BYTES)
        change = self.store.changes_of(self.before + 2, 0, 1)[0]
        self.assertEqual([record and record[0] for record in change[1:]], [value_of(KEYS[1]), value_of(KEYS[0])])


@marks.long
class LmdbMemoryTests(LargeValuesTestCase):
    def make_engine(self) -> StorageEngine:
        return real_engine("lmdb", self.mktemp())

    def test_range(self) -> None:
        """The values of a deleted range are found before and after LMDB has changed its file."""
        self.assert_little_memory(partial(apply, self.store, delete_range(b"k", b"l")))
        self.assert_past_is_readable()
        self.commits.commit(self.store)
        self.assert_past_is_readable()


@marks.long
class ReadTests(LargeValuesTestCase):
    def assert_reads_little(self, work: Callable[[], object]) -> Any:
        self.read.clear()
        result = work()
        self.assertLess(sum(self.read), FEW_BYTES)
        return result

    def apply_in_steps(self, *batch: Command, at_ms: int = 0) -> None:
        payload = commands.pack_batch(at_ms, 0, batch)
        results = self.assert_reads_little(partial(self.store.begin, self.store.applied_index + 1, payload, 512))
        while results is None:
            results = self.assert_reads_little(self.store.resume)
        self.assertEqual([result[0] for result in results], [commands.OK] * len(batch))

    def test_count(self) -> None:
        """Counting keys reads few values, at the current revision and at an earlier one."""
        self.assertEqual(self.assert_reads_little(partial(self.store.count, b"k001", b"k099")), 98)
        apply(self.store, *[put(b"z", b"")] * 200)
        self.assertEqual(self.assert_reads_little(partial(self.store.count, b"k001", b"k099", self.before)), 98)

    def test_deleted_keys(self) -> None:
        """A range does not read the values of the deleted keys that it passes."""
        apply(self.store, *map(delete, KEYS[1:-1]))
        for reverse in (False, True):
            page = self.assert_reads_little(partial(self.store.page, b"k", b"l", 10, reverse=reverse))
            self.assertEqual(sorted(key for key, _ in page.items), [KEYS[0], KEYS[-1]])

    def test_prefetch(self) -> None:
        """Large values are not read in advance."""
        base: Any = overlay_of(self.store).base
        self.assert_reads_little(base.prefetch(KEYS))

    def test_steps(self) -> None:
        """An entry is divided by the bytes that it reads, whatever its commands."""
        compares = tuple(commands.compare(commands.TARGET_VERSION, commands.GREATER, key, 0) for key in KEYS)
        counts = tuple(range_of(key, b"l", 1, commands.KEYS_ONLY) for key in KEYS)
        self.apply_in_steps(transaction(compares, counts, ()))
        self.apply_in_steps(*[put(key, b"") for key in KEYS])

    def test_expiry(self) -> None:
        """So is the end of many keys with a time to live."""
        apply(self.store, *[put(key, value_of(key), ttl_ms=5) for key in KEYS])
        self.commits.commit(self.store)
        self.apply_in_steps(commands.expire(1000), at_ms=10)
        self.assertEqual(self.store.key_count, 1)

    def test_namespace(self) -> None:
        """So is the removal of a namespace, whose values stay on disk."""
        apply(self.store, commands.set_feature_level(2), set_namespace("a"))
        stored = self.store.accounts.namespace_by_number(1).key  # type: ignore[union-attr]
        apply(self.store, *[put(stored(key), value_of(key)) for key in KEYS])
        self.commits.commit(self.store)
        self.assert_little_memory(lambda: self.apply_in_steps(remove_namespace("a", force=True), free_namespace(1000)))
        self.assertEqual(self.store.key_count, len(KEYS) + 1)


class FileTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = MemoryDisk()
        self.commits, self.store, self.twin = Commits(SimulatedEngine(self.disk)), Store(OverlayRecords), Store()
        self.apply(*[put(key, key * 1000) for key in KEYS])
        self.commits.commit(self.store)

    def apply(self, *batch: Command) -> None:
        self.assertEqual(apply(self.store, *batch), apply(self.twin, *batch))

    def test_delete_during_commit(self) -> None:
        """Values that are replaced while a commit runs or fails are found after it."""
        self.apply(delete_range(b"", b"k030"))
        CommitView(self.store).close()
        self.apply(transaction((), (delete_range(b"", b""), put(b"z", b"", lease=2)), ()), delete_range(b"", b"k060"))
        view, head = CommitView(self.store), head_of(self.store)
        self.apply(delete_range(b"", b"k090"))
        self.commits.finish(view, head)
        self.assertEqual(snapshot(self.store), snapshot(self.twin))
        self.commits.commit(self.store)
        self.assertEqual(snapshot(self.commits.open()), snapshot(self.twin))

    def test_released_format(self) -> None:
        """A commit of ad3ab6f, which divides changes anywhere and knows no sizes of records, is read and continued."""
        self.apply(delete_range(b"k010", b""))
        self.commits.commit(self.store)
        name = f"commits/{self.commits.newest.info.name}"
        chunks = [*open_reader(SnapshotReader, self.disk, name).chunks()]
        writer = SnapshotWriter(self.disk, temporary=name, name="", head=head_of(self.store), install=lambda _, i: i)
        for number, chunk in enumerate(chunks):
            if chunk_kind(chunk) == PAST:
                for part in msgpack.unpackb(chunk)[1]:
                    writer.write(msgpack.packb((PAST, [part])))
            elif number == 1 or chunk_kind(chunk) != commit_files.TABLE:
                writer.write(chunk)
        writer.commit()
        self.store = self.commits.open()
        self.assertEqual(snapshot(self.store), snapshot(self.twin))
        self.apply(delete(KEYS[0]))
        self.commits.commit(self.store)
        self.assertEqual(snapshot(self.store), snapshot(self.twin))

    def test_damage(self) -> None:
        """A damaged value is reported, not returned."""
        self.apply(delete_range(b"", b""))
        self.commits.commit(self.store)
        name = f"commits/{self.commits.newest.info.name}"
        self.disk.flip_bit(name, len(self.disk.read(name)) // 3)
        self.assertRaises(CorruptData, self.store.page, b"", b"", 100, revision=100)
