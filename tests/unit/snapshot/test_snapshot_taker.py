"""Taking and restoring snapshots in slices, beside other work."""

import errno
import gc
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from twisted.internet.defer import CancelledError
from twisted.internet.task import Clock

from raftkv.errors import CorruptData, InvariantViolation, SnapshotFailed, StorageError
from raftkv.persistence.worker import BlockingCalls
from raftkv.snapshot.snapshot_restorer import SnapshotRestorer
from raftkv.snapshot.snapshot_taker import SliceSettings, SnapshotTaker
from raftkv.testing.worker import ClockWorker
from tests.unit.snapshot.snapshot_test_case import SnapshotTestCase, meta_at

SETTINGS = SliceSettings(slice_seconds=0.004, pause_seconds=0.001, max_waiting_chunks=8)


class WorkClock(Clock):
    """A clock that work advances without running timers, like a busy reactor."""

    def work(self, seconds: float) -> None:
        """Let time pass in the middle of a turn."""
        self.rightNow += seconds


class View:
    """A captured state: some chunks, each a millisecond of work."""

    def __init__(self, clock: WorkClock, count: int) -> None:
        self.clock = clock
        self.count = count
        self.made = 0
        self.closed = 0
        self.fails_at: int | None = None

    def __iter__(self) -> Iterator[bytes]:
        for number in range(self.count):
            if number == self.fails_at:
                raise InvariantViolation("the state is wrong")
            self.clock.work(0.001)
            self.made += 1
            yield b"chunk %d" % number

    def close(self) -> None:
        self.closed += 1


class Sink:
    """Collects chunks, each a millisecond of work."""

    def __init__(self, clock: WorkClock) -> None:
        self.clock = clock
        self.chunks: list[bytes] = []
        self.refuses: bytes | None = None

    def feed(self, chunk: bytes) -> None:
        if chunk == self.refuses:
            raise ValueError("not a chunk")
        self.clock.work(0.001)
        self.chunks.append(chunk)

    def finish(self) -> list[bytes]:
        return self.chunks


class SliceTestCase(SnapshotTestCase):
    """A worker on a clock, and a check that no timers or files remain."""

    def setUp(self) -> None:
        super().setUp()
        self.clock = WorkClock()
        self.delay = 0.001
        self.worker = ClockWorker(self.clock, lambda _items: self.delay)
        self.calls = BlockingCalls(self.worker)
        self.calls.start()
        self.taker = SnapshotTaker(self.clock, self.calls, self.directory, SETTINGS)
        self.restorer = SnapshotRestorer(self.clock, self.calls, self.directory, SETTINGS)
        self.longest_turn = 0.0

    def tearDown(self) -> None:
        stopped = self.calls.stop()
        self.turns(20)
        self.successResultOf(stopped)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def turns(self, count: int) -> None:
        """Let the reactor run, and note how long its longest turn was."""
        for _turn in range(count):
            before = self.clock.seconds()
            self.clock.advance(0.001)
            self.longest_turn = max(self.longest_turn, self.clock.seconds() - before - 0.001)

    def chunks_of(self, count: int) -> list[bytes]:
        """Return the chunks of a view."""
        return [b"chunk %d" % number for number in range(count)]


class TakingTests(SliceTestCase):
    """Taking."""

    def test_takes(self) -> None:
        """B48: a snapshot holds the chunks of the view in their order, and the view is closed."""
        view = View(self.clock, 50)
        taken = self.taker.take(view, meta_at(7), 70)
        self.turns(200)
        info = self.successResultOf(taken)
        self.assertEqual((info.meta, info.revision, info.chunks), (meta_at(7), 70, 50))
        self.assertEqual(list(self.directory.open(info).chunks()), self.chunks_of(50))
        self.assertEqual(view.closed, 1)
        self.assertFalse(self.taker.is_busy)

    def test_short_turns(self) -> None:
        """No turn of the reactor takes longer than a slice and a chunk."""
        taken = self.taker.take(View(self.clock, 100), meta_at(7), 70)
        self.turns(300)
        self.successResultOf(taken)
        self.assertGreater(self.longest_turn, 0.003)
        self.assertLess(self.longest_turn, 0.0065)

    def test_busy_reactor(self) -> None:
        """A reactor that is busy with others gives a snapshot a small part of its time, a chunk at once, and ends it
        all the same; once it is idle again, it gives more."""
        view = View(self.clock, 4000)
        taken = self.taker.take(view, meta_at(7), 70)
        self.turns(5)
        made, began = view.made, self.clock.seconds()
        for turn in range(200):
            before = view.made
            self.clock.work(0.007)  # other work in this iteration
            self.clock.advance(0)
            self.assertLessEqual(view.made, before + (1 if turn else 4))
        share = (view.made - made) * 0.001 / (self.clock.seconds() - began)
        self.assertTrue(0.01 < share < 0.03, share)
        self.turns(1000)
        made, began = view.made, self.clock.seconds()
        self.turns(20)
        self.assertGreater((view.made - made) * 0.001 / (self.clock.seconds() - began), 0.5)
        self.turns(5000)
        self.successResultOf(taken)

    def test_urgent(self) -> None:
        """An urgent snapshot gets its share of a busy reactor, however long the other work of a turn is."""
        taker = SnapshotTaker(self.clock, self.calls, self.directory, replace(SETTINGS, max_waiting_chunks=256))
        for share, turns in (
            (1 / 3, [0.007]),
            (1 / 3, [0.014]),
            (1 / 2, [0.007]),
            (2 / 3, [0.02]),
            (2 / 3, [0.001, 0.001, 0.02]),
        ):
            view = View(self.clock, 9000)
            taken = taker.take(view, meta_at(7), 70, lambda share=share: share)
            self.turns(5)
            made, began = view.made, self.clock.seconds()
            for other_seconds in turns * 100:
                self.clock.work(other_seconds)
                self.clock.advance(0)
            self.assertApproximates((view.made - made) * 0.001 / (self.clock.seconds() - began), share, 0.06, turns)
            taker.cancel()
            self.turns(20)
            self.failureResultOf(taken, CancelledError)

    def test_long_turn_not_doubled(self) -> None:
        """One long turn of the reactor, such as a garbage collection, is not followed by a long slice."""
        taker = SnapshotTaker(self.clock, self.calls, self.directory, replace(SETTINGS, max_waiting_chunks=64))
        view, made = View(self.clock, 4000), []
        taken = taker.take(view, meta_at(7), 70, lambda: 1 / 2)
        self.turns(5)
        for other_seconds in [0.008] * 30 + [0.04] + [0.008] * 3:
            before = view.made
            self.clock.work(other_seconds)
            self.clock.advance(0)
            made.append(view.made - before)
        self.assertIn(max(made), range(8, 20))
        self.assertEqual(made[30], 1)
        taker.cancel()
        self.turns(20)
        self.failureResultOf(taken, CancelledError)

    def test_short_turns_have_short_slices(self) -> None:
        """A large share is reached by a slice after each turn, not by long slices after several."""
        taker = SnapshotTaker(self.clock, self.calls, self.directory, replace(SETTINGS, max_waiting_chunks=64))
        view, made = View(self.clock, 4000), []
        taken = taker.take(view, meta_at(7), 70, lambda: 2 / 3)
        for _ in range(200):
            before = view.made
            self.clock.work(0.004)
            self.clock.advance(0)
            made.append(view.made - before)
        self.assertEqual(set(made[100:]) - {7, 8, 9}, set())
        taker.cancel()
        self.turns(20)
        self.failureResultOf(taken, CancelledError)

    def test_waiting_for_the_disk_earns_nothing(self) -> None:
        """A slow disk does not lengthen the slices of an urgent snapshot."""
        taker = SnapshotTaker(self.clock, self.calls, self.directory, replace(SETTINGS, max_waiting_chunks=64))
        view, made, self.delay = View(self.clock, 4000), [], 0.5
        taken = taker.take(view, meta_at(7), 70, lambda: 1 / 2)
        for _ in range(2000):
            before = view.made
            self.clock.work(0.008)
            self.clock.advance(0)
            made.append(view.made - before)
        self.assertIn(max(made), range(6, 12))
        self.delay = 0.001
        taker.cancel()
        self.turns(2000)
        self.failureResultOf(taken, CancelledError)

    def test_bounded_in_bytes(self) -> None:
        """While the disk hangs, large chunks wait in smaller numbers."""
        taker = SnapshotTaker(self.clock, self.calls, self.directory, replace(SETTINGS, max_waiting_bytes=14))
        view = View(self.clock, 9)
        taken = taker.take(view, meta_at(7), 70)
        while not view.made:
            self.turns(1)
        self.worker.stall()
        self.turns(100)
        self.assertEqual(view.made, 2)
        self.worker.resume()
        self.turns(100)
        self.successResultOf(taken)

    def test_bounded(self) -> None:
        """While the disk hangs, no more chunks are made than the bound allows."""
        view = View(self.clock, 100)
        taken = self.taker.take(view, meta_at(7), 70)
        self.turns(3)
        self.worker.stall()
        self.turns(100)
        self.assertNoResult(taken)
        self.assertLessEqual(view.made, 2 * SETTINGS.max_waiting_chunks)
        before = view.made
        self.turns(100)
        self.assertEqual(view.made, before)
        self.worker.resume()
        self.turns(400)
        self.successResultOf(taken)

    def test_one_at_a_time(self) -> None:
        """A second snapshot at once is a mistake of the caller."""
        taken = self.taker.take(View(self.clock, 3), meta_at(7), 70)
        self.assertRaises(InvariantViolation, self.taker.take, View(self.clock, 3), meta_at(8), 80)
        self.turns(50)
        self.successResultOf(taken)
        again = self.taker.take(View(self.clock, 3), meta_at(8), 80)
        self.turns(50)
        self.successResultOf(again)

    def test_cancel(self) -> None:
        """A snapshot can be given up at any moment: the view is closed, and either nothing is left or all of it."""
        for moment in range(60):
            view = View(self.clock, 20)
            outcome: list[Any] = []
            self.taker.take(view, meta_at(moment + 1), 1).addBoth(outcome.append)
            self.turns(moment)
            cancelled = self.taker.cancel()
            self.turns(100)
            self.successResultOf(cancelled)
            self.assertEqual((len(outcome), view.closed), (1, 1))
            names = [info.name for info in self.directory.list()]
            if hasattr(outcome[0], "trap"):
                outcome[0].trap(CancelledError)
                self.assertEqual([name for name in self.disk.names("snapshots") if name not in names], [])
            else:
                self.assertIn(outcome[0].name, names)

    def test_disk_error(self) -> None:
        """B43: an error of the disk ends the snapshot and removes the file; the error distinguishes a full disk."""
        for operation, code, error in (
            ("create", errno.ENOSPC, SnapshotFailed),
            ("write", errno.EDQUOT, SnapshotFailed),
            ("sync", errno.ENOSPC, SnapshotFailed),
            ("rename", errno.ENOSPC, StorageError),
            ("create", errno.EIO, StorageError),
            ("write", errno.EIO, StorageError),
            ("sync", errno.EIO, StorageError),
            ("read", errno.EIO, StorageError),
        ):
            self.disk.fail_next(operation, "snapshots/", code=code)
            view = View(self.clock, 20)
            taken = self.taker.take(view, meta_at(7), 70)
            self.turns(200)
            self.failureResultOf(taken, error)
            self.assertEqual((self.disk.names("snapshots"), view.closed), ([], 1), operation)

    def test_disk_error_before_a_commit(self) -> None:
        """B43: with its commit already under way, a snapshot of which a chunk cannot be written gets no name."""
        taken = self.taker.take(View(self.clock, 2), meta_at(7), 70)
        self.turns(1)
        self.disk.fail_next("write", "snapshots", code=errno.ENOSPC)
        self.turns(20)
        self.failureResultOf(taken, SnapshotFailed)
        self.assertEqual(self.disk.names("snapshots"), [])

    def test_chunks_of_a_failed_snapshot(self) -> None:
        """Chunks that could not be written are freed at once: a full disk repeats this far more often than the garbage
        collector looks for cycles."""
        freed = []

        class Chunk(bytes):
            def __del__(self) -> None:
                freed.append(len(self))

        class ObservedView(View):
            def __iter__(self) -> Iterator[bytes]:
                return map(Chunk, super().__iter__())

        gc.disable()
        self.addCleanup(gc.enable)
        view = ObservedView(self.clock, 20)
        taken = self.taker.take(view, meta_at(7), 70)
        self.turns(1)
        self.disk.fail_next("write", "snapshots", code=errno.ENOSPC)
        self.turns(20)
        self.failureResultOf(taken, SnapshotFailed)
        self.assertGreater(view.made, 2)
        self.assertEqual(len(freed), view.made)

    def test_view_error(self) -> None:
        """An error of the state ends the snapshot with that error and leaves nothing."""
        view = View(self.clock, 20)
        view.fails_at = 9
        taken = self.taker.take(view, meta_at(7), 70)
        self.turns(100)
        self.failureResultOf(taken, InvariantViolation)
        self.assertEqual((self.disk.names("snapshots"), view.closed), ([], 1))


class RestoringTests(SliceTestCase):
    """Restoring."""

    def setUp(self) -> None:
        super().setUp()
        self.info = self.take(7, self.chunks_of(60))
        self.sink = Sink(self.clock)

    def test_restores(self) -> None:
        """The sink gets every chunk in order, in short turns."""
        restored = self.restorer.restore(self.info, self.sink)
        self.turns(400)
        self.assertEqual(self.successResultOf(restored), self.chunks_of(60))
        self.assertLess(self.longest_turn, 0.0065)

    def test_damage(self) -> None:
        """A file that rots after it was verified is found out, and no state comes of it."""
        self.spoil(self.info, self.info.size_bytes // 2)
        restored = self.restorer.restore(self.info, self.sink)
        self.turns(400)
        self.failureResultOf(restored, CorruptData)

    def test_refused_chunk(self) -> None:
        """An error of the sink ends the restore with this error."""
        self.sink.refuses = b"chunk 40"
        restored = self.restorer.restore(self.info, self.sink)
        self.turns(400)
        self.failureResultOf(restored, ValueError)

    def test_missing_file(self) -> None:
        """A file that is gone ends the restoration with an error that names it."""
        self.disk.remove(f"snapshots/{self.info.name}")
        restored = self.restorer.restore(self.info, self.sink)
        self.turns(10)
        self.assertIn(self.info.name, str(self.failureResultOf(restored, StorageError).value))

    def test_cancel(self) -> None:
        """A restoration can be given up at any moment."""
        for moment in range(0, 120, 3):
            sink = Sink(self.clock)
            restored = self.restorer.restore(self.info, sink)
            self.turns(moment)
            restored.cancel()
            fed = len(sink.chunks)
            self.turns(100)
            self.assertEqual(len(sink.chunks), fed)
            restored.addErrback(lambda failure: failure.trap(CancelledError))
