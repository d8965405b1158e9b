"""RocksDB's tables under damage, and the process that writes them."""

import errno
import os
import random
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine.commit_files import export_snapshot, open_store, write_commit, write_long_commit
from raftkv.engine.job_process import run_in_child
from raftkv.errors import CorruptData, NoRoom, SnapshotFailed, StorageError
from raftkv.kvstore import Store
from raftkv.kvstore.commands import delete, in_session, pack_batch, put
from raftkv.kvstore.commit_chunks import SUMS, CommitView, OverlayRecords, chunk_kind, overlay_of
from raftkv.snapshot.snapshot_file import SnapshotInfo
from tests import marks
from tests.unit.engine.engine_stores import Commits, head_of
from tests.unit.kvstore.helpers import apply

if find_spec("rocksdict") is None:
    skip = "rocksdict is not installed"  # trial skips all tests of this module
else:
    import rocksdict

    from raftkv.engine.rocksdb_engine import RocksEngine, _change, engine_error


class TableTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.random = random.Random(1)
        self.root = self.mktemp()
        self.engine = RocksEngine(self.root)
        self.engine.disk.make_folder("engine")
        self.items = [(b"%04d" % number, self.random.randbytes(100)) for number in range(100)]
        self.engine.write("a", "", self.items)

    def test_tables_are_independent(self) -> None:
        """B110: later tables and their compactions do not change a table, and do not need it."""
        for previous, name in zip("abcdef", "bcdefg", strict=True):
            self.engine.write(name, previous, [(b"0000", None), (b"0001", name.encode())])
        self.assertEqual(list(self.engine.open("a").items(b"", None)), self.items)
        for name in "abcdef":
            self.engine.remove(name)
        self.assertEqual(list(self.engine.open("g").items(b"", None)), [(b"0001", b"g"), *self.items[2:]])
        self.assertLess(len(list(Path(self.root).glob("engine/g/*.sst"))), 5)

    def test_queue_leaves_no_files(self) -> None:
        """Keys that come and go between two commits leave no tombstones, and a key of the table is still deleted."""
        store, commits = Store(OverlayRecords), Commits(self.engine)
        apply(store, put(b"a", b""), put(b"b", b""))
        for number in range(8):
            apply(store, put(b"q%d" % number, b""), delete(b"q%d" % number))
            commits.commit(store)
        self.assertEqual(len([*Path(self.root).glob(f"engine/{commits.newest.table}/*.sst")]), 1)
        apply(store, delete(b"a"), put(b"a", b""), delete(b"a"), put(b"b", b"2"))
        commits.commit(store)
        self.assertEqual((commits.open().get(b"a"), commits.open().get(b"b")[0]), (None, b"2"))

    @marks.long
    def test_damage(self) -> None:
        """B113: with a flipped bit in any file, or a truncated or missing file, a read fails or is right."""
        detected = 0
        for path in sorted(Path(self.root, "engine/a").iterdir()):
            data = path.read_bytes()
            is_shared = path.suffix == ".sst"
            offsets = self.random.sample(range(len(data)), min(len(data), 40 if is_shared else 4))
            offsets += range(len(data) - 60, len(data)) if is_shared else ()
            flipped = [data[:at] + bytes([data[at] ^ 1 << at % 8]) + data[at + 1 :] for at in offsets]
            for damaged in (*flipped, data[:-9], None):
                path.unlink() if damaged is None else path.write_bytes(damaged)
                for kind in ("range", "keys"):
                    try:
                        table = RocksEngine(self.root).open("a")
                        found = (
                            table.items(b"", None) if kind == "range" else ((k, table.get(k)) for k, _ in self.items)
                        )
                        self.assertEqual(list(found), self.items)
                    except CorruptData:
                        detected += 1
            path.write_bytes(data)
        self.assertGreater(detected, 150)

    def test_prefetch(self) -> None:
        """B110, B113: prefetched records are those of the table, and a damaged block is not taken for missing keys."""
        store, commits = Store(OverlayRecords), Commits(self.engine)
        apply(store, put(b"a", b"1"), put(b"b", b"2"))
        commits.commit(store)
        apply(store, put(b"b", b"3"))
        payload = pack_batch(0, 0, [in_session(b"c", 1, put(b"a", b"")), put(b"b", b""), put(b"new", b"")])
        keys = overlay_of(store).base_keys(payload)
        self.assertEqual(keys, [b"a", b"new"])
        _, base = open_store(commits.newest, RocksEngine(self.root))
        base.prefetch(keys)
        self.assertEqual([base.get(key) for key in keys], [(b"1", 1, 1, 1, 0), None])
        [path] = Path(self.root).glob(f"engine/{commits.newest.table}/*.sst")
        path.write_bytes(b"damage" + path.read_bytes()[6:])
        _, base = open_store(commits.newest, RocksEngine(self.root))
        self.assertRaises(CorruptData, base.prefetch(keys))
        self.assertRaises(CorruptData, base.get, b"a")

    @marks.long
    def test_damage_in_compaction(self) -> None:
        """B113: a compaction reports a damaged block that no read has touched."""
        [path] = Path(self.root).glob("engine/a/*.sst")
        with path.open("r+b") as file:
            file.seek(6000)
            file.write(b"damage")
        with self.assertRaises(CorruptData):
            for previous, name in zip("abcdef", "bcdefg", strict=True):
                self.engine.write(name, previous, [(b"0001", b"v")])

    def test_wrong_records(self) -> None:
        """B113: a snapshot fails if the records have valid checksums, but not the digest of the commit."""
        store, commits = Store(OverlayRecords), Commits(self.engine)
        apply(store, put(b"k", b"v"))
        commits.commit(store)
        self.engine.remove(commits.newest.table)
        self.engine.write(commits.newest.table, "", [])
        self.assertIn("digest", str(self.assertRaises(CorruptData, commits.export)))

    def test_open_on_full_disk(self) -> None:
        """B112: if rocksdict cannot rewrite its settings, the error is that of a full disk."""

        def fail(*arguments: object) -> None:
            raise OSError("No space left on device (os error 28)")

        self.patch(rocksdict, "Rdict", fail)
        self.assertRaises(NoRoom, self.engine.open, "a")

    def test_full_disk_after_compaction(self) -> None:
        """A table fails if its compacted files cannot replace the others, although the compaction is optional."""
        rename = os.rename

        def fail_for_compacted(source: str, destination: str) -> None:
            if source.endswith(".sst"):
                raise OSError(errno.ENOSPC, "No space left on device")
            rename(source, destination)

        items = [(b"%05d" % number, b"value") for number in range(6000)]
        self.engine.write("b", "", items)
        self.patch(os, "rename", fail_for_compacted)
        self.assertRaises(NoRoom, self.engine.write, "c", "b", [(key, None) for key, _ in items[1:]])

    def test_error_texts(self) -> None:
        """The text of an error decides whether the node retries, stops or replaces its state."""
        for text, expected in {
            "IO error: No space left on device: While appending to file: 000009.sst": NoRoom,
            "IO error: While appending to file: 000009.sst: Disk quota exceeded": NoRoom,
            "IO error: While fdatasync: 000009.sst: Input/output error": StorageError,
            "Permission denied (os error 13)": StorageError,
            "IO error: No such file or directory: While open a file for random read": CorruptData,
            "Corruption: block checksum mismatch": CorruptData,
        }.items():
            self.assertIs(type(engine_error("write", "path", Exception(text))), expected)


class JobProcessTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.engine = RocksEngine(self.mktemp())
        self.store, self.commits = Store(OverlayRecords), Commits(self.engine)
        apply(self.store, put(b"k", b"v"))
        self.commits.commit(self.store)
        self.job = partial(export_snapshot, "job", self.commits.newest)

    @marks.long
    def test_result(self) -> None:
        """A job has the same result in a child process."""
        self.assertEqual(self.engine.run(self.job), self.commits.export())

    @marks.long
    def test_iterator(self) -> None:
        """The child fetches the items of an iterator; an error of the iterator ends it."""
        apply(self.store, put(b"k", b"w"))
        chunks = [chunk for chunk in CommitView(self.store) if chunk]
        sums = [*map(chunk_kind, chunks)].index(SUMS)

        def run(name: str, rest: Iterator[list[bytes]]) -> SnapshotInfo:
            arguments = (name, self.commits.newest, head_of(self.store), chunks[:sums])
            return self.engine.run(partial(write_long_commit, rest, write_commit, *arguments))[0]

        self.assertRaises(ZeroDivisionError, run, "failed", (1 / 0 for _ in "1"))
        self.commits.install("long", run("long", iter([[], chunks[sums : sums + 2], chunks[sums + 2 :]])))
        self.assertEqual(self.commits.open().digest(), self.store.digest())

    @marks.long
    def test_error(self) -> None:
        """It also has the same error."""
        self.engine.remove(self.commits.newest.table)
        expected = self.assertRaises(CorruptData, self.commits.export)
        self.assertEqual(str(self.assertRaises(CorruptData, self.engine.run, self.job)), str(expected))

    def test_no_result(self) -> None:
        """A job whose process ends without a result can be repeated."""
        self.assertRaises(SnapshotFailed, run_in_child, "raftkv.errors", "", self.job, bool)

    def test_cancelled(self) -> None:
        """The process of a cancelled job is killed."""
        self.assertIn("status -9", str(self.assertRaises(SnapshotFailed, self.engine.run, self.job, lambda: True)))


class _RecoveredDatabase:
    """Has recovered from a failed flush. Each write fills a buffer, which is flushed after two polls."""

    def __init__(self) -> None:
        self.stalled_writes = 0
        self._polls_left = 0

    def write(self, batch: object) -> None:
        self.stalled_writes += bool(self._polls_left)
        self._polls_left = 2

    def property_value(self, name: str) -> str:
        if name == "rocksdb.background-errors":
            return "1"
        self._polls_left = max(0, self._polls_left - 1)
        return str(self._polls_left)

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *_: None


class StallTests(SynchronousTestCase):
    def test_after_recovery(self) -> None:
        """Writes wait for a free buffer also after a recovery, which does not reset RocksDB's count of errors."""
        database = _RecoveredDatabase()
        _change(database, [(b"%d" % number, bytes(2**20)) for number in range(3)], bool)
        self.assertEqual(database.stalled_writes, 0)
