"""Simulated nodes return the space of deleted values without further writes."""

import errno
import itertools
import random
import re
from typing import Any

from raftkv.engine.engine_interface import TableSpace
from raftkv.errors import SnapshotFailed
from raftkv.kvstore.commands import Command, compact, delete_range, put
from raftkv.server.snapshots.engine_upkeep import EngineUpkeep
from raftkv.server.state import state_machine
from tests import marks
from tests.simulator.cluster.simulated_engine import SimulatedEngine
from tests.unit.engine.engine_test_case import EngineTestCase

TIER = marks.long

STATE_BYTES = 200_000


class ReclaimerTests(EngineTestCase):
    def fill(self, nodes: int = 1, **config: Any) -> None:
        """Start nodes that have saved a hundred values, and for whose log no snapshot is due."""
        self.begin(nodes, snapshot_threshold_bytes=10**6, **config)
        for number in range(100):
            self.run_command(put(b"big/%02d" % number, random.Random(number).randbytes(STATE_BYTES // 100)))
        self.write(1)
        for _ in range(2):
            self.write(1)
            self.finished(self.replica().backups.take("linearizable"))

    def run_command(self, command: Command) -> None:
        outcomes: list[Any] = []
        self.replica().write([command], outcomes.append)
        self.until(lambda: outcomes)

    def delete(self) -> None:
        self.run_command(delete_range(b"big/", b"big0"))
        self.write(1)  # the compacted revision itself keeps a few deleted values
        self.run_command(compact(self.replica().state().revision))

    def finished(self, deferred: Any) -> Any:
        results: list[Any] = []
        deferred.addBoth(results.append)
        self.until(lambda: results)
        return results[0]

    def saved_bytes(self) -> int:
        files = [
            f"{folder}/{name}" for folder in ("engine", "commits", "snapshots") for name in self.disk.names(folder)
        ]
        return sum(len(self.disk.read(file)) for file in files)

    def test_idle_engine(self) -> None:
        """Tables, commits and the snapshot lose the values, on the only voter and on one of three."""
        for nodes in (1, 3):
            self.fill(nodes)
            self.delete()
            self.until(lambda: self.saved_bytes() < STATE_BYTES / 10)
            taken = self.replica().snapshotter.taken
            self.advance(5)
            self.assertEqual(self.replica().snapshotter.taken, taken)
            self.restart()
            self.assert_has(self.acknowledged)

    def test_history_keeps_values(self) -> None:
        """A delete alone frees nothing, so it causes no commit."""
        self.fill()
        taken = self.replica().snapshotter.taken
        self.run_command(delete_range(b"big/", b"big0"))
        self.advance(5)
        self.assertEqual(self.replica().snapshotter.taken, taken)

    def test_waste_that_stays(self) -> None:
        """If commits do not free the waste, as without holes in files, they end."""
        self.patch(SimulatedEngine, "space", lambda engine, name: TableSpace(live_bytes=0, is_wasteful=True))
        self.fill()
        self.advance(10)
        taken = self.replica().snapshotter.taken
        self.advance(10)
        self.assertEqual(self.replica().snapshotter.taken, taken)

    def test_start_comes_first(self) -> None:
        """Waste is freed only after a start has replayed the log, which it would slow down."""
        self.fill()
        self.write(20)
        self.patch(SimulatedEngine, "space", lambda engine, name: TableSpace(live_bytes=0, is_wasteful=True))
        self.patch(state_machine, "_SLICE_COMMANDS", 1)
        self.patch(EngineUpkeep, "_throttle", lambda upkeep: 0.05 * next(pauses))
        pauses = itertools.cycle((1, 0))
        self.restart()
        last_index = self.replica().status()["last_index"]
        self.until(lambda: self.replica().snapshotter.is_writing or self.replica().snapshotter.taken)
        self.assertGreaterEqual(self.replica().state().applied_index, last_index)

    def test_defragment(self) -> None:
        """With each engine, one state and no old log are left, also on a node without a leader."""
        for engine in ("memory", "rocksdb"):
            self.fill(3, engine=engine)
            self.delete()
            for name in ("n2", "n3"):
                self.cluster.crash(name, power_loss=False)
            self.assertIsNone(self.finished(self.replica().backups.defragment()))
            self.assertLess(self.disk.used_bytes(), STATE_BYTES / 4)
            self.cluster.start_all()
            self.restart()
            self.assert_has(self.acknowledged)

    def test_simultaneous_defragments(self) -> None:
        """The calls that arrive during one share the next."""
        self.fill()
        snapshotter = self.replica().snapshotter
        before = snapshotter.taken
        self.finished(self.replica().backups.defragment())
        taken, before = snapshotter.taken - before, snapshotter.taken
        calls = [self.replica().backups.defragment() for _ in range(500)]
        self.assertEqual([*map(self.finished, calls)], [None] * 500)
        self.assertEqual(snapshotter.taken - before, 2 * taken)

    def test_many_refused_snapshots(self) -> None:
        """All requests that wait behind a failed export are refused, and a later one succeeds."""
        self.fill()
        self.write(1)
        self.disk.fail_next("write", "snapshots/", code=errno.ENOSPC)
        calls = [self.replica().backups.take("stale") for _ in range(500)]
        self.assertEqual({self.finished(call).type for call in calls}, {SnapshotFailed})
        self.advance(self.replica().snapshotter.settings.retry_seconds)
        self.assertIsInstance(self.finished(self.replica().backups.take("stale")), dict)

    def test_defragment_lacks_space(self) -> None:
        """The error names the missing bytes, with which it succeeds."""
        for engine in ("memory", "rocksdb"):
            self.fill(engine=engine)
            self.finished(self.replica().backups.defragment())
            self.write(1)
            self.disk.capacity_bytes = self.disk.used_bytes() + STATE_BYTES // 2
            needed = []  # a step may keep some of the space
            while (failure := self.finished(self.replica().backups.defragment())) is not None and len(needed) < 3:
                self.assertIsInstance(failure.value, SnapshotFailed)
                needed += [int(re.search(r"about (\d+) more bytes", str(failure.value))[1])]
                self.disk.capacity_bytes += needed[-1]
                self.advance(1)
            self.assertIsNone(failure)
            self.assertTrue(STATE_BYTES / 2 < sum(needed) < 3 * STATE_BYTES, needed)
