"""LMDB's tables with long keys, interrupted writes and damage."""

import errno
import multiprocessing
import os
import random
import resource
import signal
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine import lmdb_buckets, table_folders
from raftkv.errors import CorruptData, NoRoom, StorageError
from tests import marks

if find_spec("lmdb") is None:
    skip = "lmdb is not installed"  # trial skips all tests of this module
else:
    import lmdb

    from raftkv.engine import lmdb_engine
    from raftkv.engine.lmdb_engine import LmdbEngine, lmdb_error


def status_in_child(function: Callable[[], object]) -> int | None:
    child = multiprocessing.get_context("fork").Process(target=function)
    child.start()
    child.join()
    return child.exitcode


class LmdbTableTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.random = random.Random(1)
        self.engine = LmdbEngine(self.mktemp())
        self.engine.disk.make_folder("engine")
        self.values = {b"%04d" % number: self.random.randbytes(100) for number in range(100)}
        self.engine.write("a", "", self.values.items())
        self.data = Path(self.engine.disk.root, "engine/a/data.mdb")
        self.patch(lmdb_engine, "STEP_BYTES", 20_000)
        self.patch(lmdb_engine, "UNDO_BYTES", 20_000)

    def assert_table(self, name: str, values: dict[bytes, bytes]) -> None:
        table = self.engine.open(name)
        self.assertEqual({key: table.get(key) for key in values}, values)
        self.assertEqual(list(table.items(b"", None)), sorted(values.items()))

    @marks.long
    def test_any_table(self) -> None:
        """B110: each table keeps its records, whichever one the next derives from, with keys around LMDB's limit."""
        self.write_random_tables()

    def test_folder_of_another_user(self) -> None:
        """A folder beside the tables that the node may not enter, such as ``lost+found``, does not fail a write."""
        self.engine.disk.make_folder("engine/lost+found")
        stat = os.stat

        def stat_as_other_user(path: str, **options: object) -> os.stat_result:
            if "/lost+found/" in str(path):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
            return stat(path, **options)

        self.patch(os, "stat", stat_as_other_user)
        self.engine.write("b", "a", [(b"new", b"value")])
        self.assert_table("b", {**self.values, b"new": b"value"})
        self.assert_table("a", self.values)

    @marks.long
    def test_any_table_on_full_disk(self) -> None:
        """The same holds while deleted buckets are hidden, removed later, and their pages become holes."""
        self.patch(self.engine.disk, "free_bytes", lambda: self.random.choice((0, 1000, 50_000)))
        self.patch(lmdb_engine, "_MIN_STEP_BYTES", 300)
        self.patch(self.engine, "_check_room", lambda *arguments: None)
        self.patch(table_folders, "_MIN_WASTE_BYTES", 0)
        self.write_random_tables()

    def write_random_tables(self) -> None:
        rng, tables = self.random, {"a": self.values}
        stems = (b"k", b"k" * 508, b"k" * 509, b"k" * 3000, b"\xff" * 509)
        ends = (b"", b"\x00", b"a", b"\xff")
        keys = sorted({*self.values, *(stem + one + two for stem in stems for one in ends for two in ends)})
        for name in map(str, range(25)):
            previous, kept = rng.choice(list(tables)), rng.choice((0, 0.5, 1))
            changes = {
                key: rng.randbytes(rng.choice((1, 100, 5000))) if rng.random() < kept else None
                for key in sorted(rng.sample(keys, rng.choice((0, 5, 60, len(keys)))))
            }
            self.engine.write(name, previous, changes.items())
            tables[name] = {key: value for key, value in (tables[previous] | changes).items() if value}
            if len(tables) > 3:
                self.engine.remove(removed := rng.choice(list(tables)))
                del tables[removed]
            for each, values in tables.items():
                self.assert_table(each, values)
                table, (start, end) = self.engine.open(each, for_long=rng.random() < 0.2), sorted(rng.sample(keys, 2))
                self.assertEqual(table.get_many(keys), list(map(values.get, keys)))
                expected = sorted(item for item in values.items() if start <= item[0] < end)
                self.assertEqual(list(table.items(start, end)), expected)
                self.assertEqual(list(table.items(start, end, reverse=True)), expected[::-1])

    def test_put_between_hidden_buckets(self) -> None:
        """A new key is not hidden with its deleted neighbours, wherever the steps end."""
        self.patch(self.engine.disk, "free_bytes", lambda: 0)
        self.engine.write("b", "", [(key, bytes(1000)) for key in (b"1", b"2", b"3")])
        self.patch(lmdb_engine, "_MIN_STEP_BYTES", 1)
        self.patch(self.engine, "_check_room", lambda *arguments: None)
        self.engine.write("c", "b", [(b"1", None), (b"2", None)])
        self.engine.write("d", "b", [(b"1", None), (b"15", b"new"), (b"2", None), (b"3", None), (b"4", b"new")])
        self.assert_table("c", {b"3": bytes(1000)})
        self.assert_table("d", {b"15": b"new", b"4": b"new"})

    def test_changes_that_cannot_fit(self) -> None:
        """A commit for which the disk is too small takes none of its space."""
        self.patch(self.engine.disk, "free_bytes", lambda: 500_000)
        size_bytes = self.engine.size_bytes()
        self.assertRaises(NoRoom, self.engine.write, "b", "a", [(key, bytes(10_000)) for key in self.values])
        self.assertEqual(self.engine.size_bytes(), size_bytes)

    def test_holes_spare_readers(self) -> None:
        """Pages stay while an open table can read them, even if that table has been removed."""
        self.patch(self.engine.disk, "free_bytes", lambda: 0)
        self.patch(table_folders, "_MIN_WASTE_BYTES", 0)
        table = self.engine.open("a")
        for previous, name in zip("abcd", "bcde", strict=True):
            self.engine.write(name, previous, [(key, None) for key in self.values])
            self.engine.remove(previous)
        self.assertEqual(dict(table.items(b"", None)), self.values)

    @marks.long
    def test_replaced_values_stay_on_disk(self) -> None:
        """After a commit that did not count, neither reading the earlier table nor the next write holds all values."""
        values = {b"%03d" % number: self.random.randbytes(20_000) for number in range(200)}
        self.engine.write("b", "", values.items())
        self.engine.write("c", "b", [(key, b"small") for key in values])
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        table = self.engine.open("b")
        self.engine.write("d", "b", [])
        self.assertLess(tracemalloc.get_traced_memory()[1], 1_000_000)
        self.assertEqual(dict(table.items(b"", None)), values)
        self.assert_table("d", values)

    @marks.long
    def test_small_address_space(self) -> None:
        """With little address space, the limit of the database is smaller."""
        engine = f"{lmdb_engine.__name__}.LmdbEngine({self.engine.disk.root!r})"
        code = f"import {lmdb_engine.__name__}; {engine}.write('b', 'a', [(b'0050', None)])"
        limit = partial(resource.setrlimit, resource.RLIMIT_AS, (2**39, 2**39))
        subprocess.run([sys.executable, "-c", code], check=True, preexec_fn=limit)
        self.assertIsNone(self.engine.open("b").get(b"0050"))

    def test_killed_writer(self) -> None:
        """B111: the steps of a killed writer appear neither in the previous table nor in the next one."""

        def write() -> None:
            change = lmdb_buckets.BucketWriter.change

            def stop_in_second_step(*arguments) -> bool:
                lmdb_buckets.BucketWriter.change = lambda *_: os.kill(os.getpid(), signal.SIGSTOP)
                return change(*arguments)

            lmdb_buckets.BucketWriter.change = stop_in_second_step
            self.engine.write("b", "a", [(key, b"lost") for key in self.values])

        child = multiprocessing.get_context("fork").Process(target=write)
        child.start()
        self.addCleanup(child.kill)
        os.waitpid(child.pid or 0, os.WUNTRACED)
        table = self.engine.open("a")  # so LMDB does not reset the lock that the writer holds
        child.kill()
        child.join()
        self.assertIn(b"lost", self.data.read_bytes())
        self.assertRaises(CorruptData, self.engine.open, "b")
        self.engine.write("c", "a", [(b"0001", b"new")])
        self.assertEqual(dict(table.items(b"", None)), self.values)
        self.assert_table("a", self.values)
        self.assert_table("c", self.values | {b"0001": b"new"})

    @marks.long
    def test_failed_readers(self) -> None:
        """Processes that end while they read, like failed snapshots on a full disk, do not use up LMDB's readers."""
        table, database = self.engine.open("a"), lmdb_engine._open_database(str(self.data.parent), 0)
        opening = f"{lmdb_engine.__name__}.LmdbEngine({self.engine.disk.root!r}).open('a')"
        code = f"import os, {lmdb_engine.__name__}; table = {opening}; os._exit(0)"
        for _ in range(2):
            subprocess.run([sys.executable, "-c", code], check=True)
        _heading, *readers = database.readers().splitlines()  # this process and the last child
        self.assertEqual((len(readers), table.get(b"0001")), (2, self.values[b"0001"]))

    def test_space_is_reused(self) -> None:
        """The file stops growing under overwrites, also while a snapshot is written."""
        exported, sizes = self.engine.open("a", for_long=True), []
        for previous, name in zip(("a", *map(str, range(15))), map(str, range(16)), strict=True):
            self.engine.write(name, previous, [(key, self.random.randbytes(100)) for key in self.values])
            self.engine.remove(previous)
            sizes.append(self.engine.size_bytes())
        self.assertLess(sizes[-1], 1.2 * sizes[5])
        self.assertEqual(dict(exported.items(b"", None)), self.values)

    @marks.long
    def test_damage(self) -> None:
        """B113: with a flipped bit in the structure or the records of any page, reads are right or report damage."""

        def read() -> None:
            try:
                self.assert_table("a", self.values)
            except CorruptData:
                os._exit(7)

        self.engine.write("b", "a", [(b"0050", None)])
        data, statuses = self.data.read_bytes(), []
        for page in range(0, len(data), 4096):
            for at in (10, 12, 16, 17, 128, 144, 4074, 4088, *self.random.sample(range(4096), 2)):
                damaged = bytearray(data)
                damaged[page + at] ^= 1 << self.random.randrange(8)
                self.data.write_bytes(damaged)
                self.data.with_name("fault").write_bytes(b"")
                statuses.append(status_in_child(read) and status_in_child(read))  # the first one may be killed
        self.assertEqual(set(statuses), {0, 7})

    def test_newer_format(self) -> None:
        """An existing database in the format of LMDB 1.0 is read and written."""
        newer = Path(self.mktemp())
        with (
            lmdb.open(str(self.data.parent)) as source,
            lmdb.open(str(newer), lib_version=1) as target,
            source.begin() as reading,
        ):
            for _ in range(source.info()["last_txnid"]):
                with target.begin(write=True) as writing:
                    writing.cursor().putmulti(reading.cursor())
        self.data.write_bytes((newer / "data.mdb").read_bytes())
        self.engine.write("b", "a", [(b"0050", b"v")])
        self.assert_table("b", {**self.values, b"0050": b"v"})

    def test_hidden_keys(self) -> None:
        """B113: the keys of a bucket that LMDB has lost do not count as missing."""
        with lmdb.open(str(self.data.parent)) as database, database.begin(write=True) as transaction:
            cursor = transaction.cursor()
            cursor.set_range(lmdb_buckets.place_of(b"0050"))
            cursor.delete()
        self.assertRaises(CorruptData, self.engine.open("a").get, b"0050")
        self.assertRaises(CorruptData, self.engine.write, "b", "a", [(b"0050", b"v")])

    def test_lost_transaction(self) -> None:
        """B113: a database that has gone back to an earlier transaction is damaged."""
        earlier = self.data.read_bytes()
        self.engine.write("b", "a", [(b"0050", None)])
        with self.data.open("r+b") as file:
            file.write(earlier)
        self.assertRaises(CorruptData, self.engine.open, "b")

    def test_missing_files(self) -> None:
        """B113: a missing file or a truncated database is reported before LMDB reads it."""
        for path in list(self.data.parent.iterdir()):
            moved = path.rename(path.with_name("moved"))
            self.assertRaises(CorruptData, self.engine.open, "a")
            moved.rename(path)
        os.truncate(self.data, 8192)
        self.assertIn("truncated", str(self.assertRaises(CorruptData, self.engine.open, "a")))

    def test_fatal_page(self) -> None:
        """B113: a database that has killed a process is not opened again; a crash elsewhere does not count."""

        def crash(*, in_lmdb: bool) -> None:
            table = self.engine.open("a")
            os.truncate(self.data, 8192) if in_lmdb else os.abort()
            table.get(b"0050")

        data = self.data.read_bytes()
        self.assertEqual(status_in_child(partial(crash, in_lmdb=False)), -signal.SIGABRT)
        self.assertEqual(status_in_child(partial(crash, in_lmdb=True)), -signal.SIGBUS)
        self.data.write_bytes(data)
        self.assertIn("has killed a process", str(self.assertRaises(CorruptData, self.engine.open, "a")))

    def test_errors(self) -> None:
        """The error decides whether the node retries, stops or replaces its state."""
        for code, is_nearly_full, expected in (
            (errno.ENOSPC, False, NoRoom),
            (errno.EIO, True, NoRoom),
            (errno.EIO, False, StorageError),
            (errno.EINVAL, False, CorruptData),
        ):
            self.patch(lmdb_engine, "_NEARLY_FULL_BYTES", is_nearly_full * 2**60)
            self.assertIs(type(lmdb_error("write", ".", lmdb.Error(f"mdb_txn_commit: {os.strerror(code)}"))), expected)
