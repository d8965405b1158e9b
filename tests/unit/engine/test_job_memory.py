"""Commits, exports and starts need no second copy of the history, the leased keys and the sessions."""

import random
import tracemalloc
from collections.abc import Callable
from contextlib import closing

from twisted.trial.unittest import SynchronousTestCase

from raftkv.engine.commit_files import write_commit
from raftkv.kvstore import Store
from raftkv.kvstore.commands import grant, put, transaction
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords
from raftkv.kvstore.snapshot_memory import memory_bytes
from raftkv.snapshot.snapshot_file import SnapshotReader, open_reader
from tests import marks
from tests.unit.engine.engine_stores import Commits, head_of, real_engine
from tests.unit.kvstore.helpers import apply

TIER = marks.long

MIB = 1024 * 1024


def peak_bytes(function: Callable[[], object]) -> int:
    tracemalloc.start()
    try:
        function()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


class JobMemoryTests(SynchronousTestCase):
    """The state has 16 MB of leased keys, which are in the history too."""

    def setUp(self) -> None:
        self.store, self.commits = Store(OverlayRecords), Commits(real_engine("rocksdb", self.mktemp()))
        apply(self.store, grant(10**6))
        chance = random.Random(1)
        for _ in range(125):
            apply(self.store, transaction([], [put(chance.randbytes(1000), b"", lease=1) for _ in range(128)]))
        self.commits.commit(self.store)

    def test_commit(self) -> None:
        """A commit takes the rest of the state chunk by chunk."""
        rest = ([chunk] for chunk in CommitView(self.store) if chunk)
        arguments = ("next", self.commits.newest, head_of(self.store), [], self.commits.engine)
        self.assertLess(peak_bytes(lambda: write_commit(*arguments, rest=rest)), 10 * MIB)

    def test_export(self) -> None:
        """An export does not load the state."""
        self.assertLess(peak_bytes(self.commits.export), 10 * MIB)


class LmdbTests(SynchronousTestCase):
    def test_large_delete(self) -> None:
        """The deleted values reach the undo log in small steps."""
        engine, keys = real_engine("lmdb", self.mktemp()), [b"%05d" % number for number in range(2000)]
        Commits(engine)
        engine.write("a", "", [(key, bytes(10_000)) for key in keys])
        self.assertLess(peak_bytes(lambda: engine.write("b", "a", [(key, None) for key in keys])), 20 * MIB)


class LoadedStateTests(SynchronousTestCase):
    """The history has 4 MB of short values, and as much of long ones."""

    def setUp(self) -> None:
        store, self.commits = Store(OverlayRecords), Commits(real_engine("rocksdb", self.mktemp()))
        chance = random.Random(1)
        for _ in range(40):
            short = [put(b"%d" % number, chance.randbytes(1000)) for number in range(100)]
            apply(store, transaction([], [*short, put(b"long", chance.randbytes(10**5))]))
        self.commits.commit(store)

    def test_start(self) -> None:
        """A start has each short value in memory once, although the commit has it twice."""
        self.assertLess(peak_bytes(self.commits.open), 9 * MIB)  # the buffers of the file take 2.5 MiB

    def test_estimate(self) -> None:
        """The estimate for a snapshot has only what stays in memory."""
        name = self.commits.export().name
        with closing(open_reader(SnapshotReader, self.commits.engine.disk, f"snapshots/{name}")) as reader:
            self.assertApproximates(memory_bytes(reader.chunks(), has_engine=True), 5 * MIB, MIB / 2)
