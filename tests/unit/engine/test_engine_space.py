"""The engines return the space of deleted and overwritten values."""

import random
from collections.abc import Iterable
from itertools import count

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine import table_folders
from tests import marks
from tests.unit.engine.engine_stores import real_engine

TIER = marks.long

VALUE_BYTES = 50_000
MIB = 1024 * 1024


class RocksSpaceTests(SynchronousTestCase):
    """A table with 3 MB in 60 values, among many small ones."""

    engine_name = "rocksdb"

    def setUp(self) -> None:
        self.patch(table_folders, "_TOLERATED_WASTE_BYTES", 0)
        self.engine = real_engine(self.engine_name, self.mktemp())
        self.engine.disk.make_folder("engine")
        self.names, self.name, self.values, self.random = map(str, count()), "", {}, random.Random(1)
        self.large = [b"large/%02d" % number for number in range(60)]
        self.write((key, self.random.randbytes(VALUE_BYTES)) for key in self.large)
        self.write((b"small/%04d" % number, b"v") for number in range(2000))

    def write(self, changes: Iterable[tuple[bytes, bytes | None]] = (), **options: bool) -> None:
        """Replace the table, like a node that keeps one commit."""
        changes, previous, self.name = dict(changes), self.name, next(self.names)
        self.engine.write(self.name, previous, sorted(changes.items()), **options)
        self.peak_bytes = self.engine.size_bytes()
        self.table = self.engine.open(self.name)
        if previous:
            self.engine.remove(previous)
        self.values = {key: value for key, value in (self.values | changes).items() if value}
        self.assertEqual(dict(self.table.items(b"", None)), self.values)

    def assert_shrinks(self, large_values: int) -> None:
        """Check that a few tables without changes leave only the records."""
        for _ in range(4):
            if self.engine.space(self.name).is_wasteful:
                self.write()
        self.assertFalse(self.engine.space(self.name).is_wasteful)
        self.assertLess(self.engine.size_bytes(), 1.1 * large_values * VALUE_BYTES + 300_000)

    def test_deletes(self) -> None:
        """The space of a few large values returns, also among many other changes."""
        self.write([*((key, None) for key in self.large), *((b"new/%04d" % number, b"v") for number in range(3000))])
        self.assert_shrinks(0)

    def test_overwrites(self) -> None:
        """So does that of values that small ones replace."""
        self.write((key, b"small") for key in self.large)
        self.assert_shrinks(0)

    def test_scattered_deletes(self) -> None:
        """Small amounts add up over several tables."""
        for first in (0, 3):
            self.write((key, None) for key in self.large[first::6])
        self.assert_shrinks(50)  # a quarter of waste is tolerated

    def test_deletes_on_full_disk(self) -> None:
        """Deletes need little space, and free theirs."""
        size_bytes = self.engine.size_bytes() + MIB
        self.patch(self.engine.disk, "free_bytes", lambda: size_bytes - self.engine.size_bytes())
        self.write((key, None) for key in self.large[5:])
        self.assertLess(self.peak_bytes, size_bytes)
        self.assert_shrinks(5)

    def test_new_keys(self) -> None:
        """New keys among the others are no waste."""
        self.write((key + b"/new", self.random.randbytes(VALUE_BYTES)) for key in self.large[::6])
        self.assertFalse(self.engine.space(self.name).is_wasteful)

    def test_defragment(self) -> None:
        """A defragmented table has its changes, and also lacks the waste that is otherwise tolerated."""
        self.patch(table_folders, "_TOLERATED_WASTE_BYTES", 100 * MIB)
        self.write((key, None) for key in self.large[:30])
        self.assertGreater(self.engine.size_bytes(), 60 * VALUE_BYTES)
        self.write([(self.large[30], None), (b"new", b"v")], defragment=True)
        self.assertLess(self.engine.size_bytes(), 35 * VALUE_BYTES)
        self.assertApproximates(self.engine.space(self.name).live_bytes, self.engine.size_bytes(), 3 * VALUE_BYTES)


class LmdbSpaceTests(RocksSpaceTests):
    engine_name = "lmdb"
