"""Restores a snapshot: a worker reads the chunks, and the reactor thread loads them in short time slices."""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, Protocol

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from raftkv.errors import InvariantViolation, ShuttingDown
from raftkv.persistence.worker import BlockingCalls
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotReader
from raftkv.snapshot.snapshot_taker import SliceSettings

_FIRST_READS: Final = 4  # chunks that are requested when none is waiting


class ChunkSink[S](Protocol):
    """Builds a state from the chunks of a snapshot; ``Restorer`` of the store implements it."""

    def feed(self, chunk: bytes) -> None:
        """Load the next chunk."""

    def finish(self) -> S:
        """Return the state after the last chunk."""


class SnapshotRestorer:
    """Restores snapshots without blocking the reactor.

    :param clock: measures slices and pauses.
    :param calls: runs blocking operations; started and stopped by its owner.
    :param directory: of the snapshots.
    """

    def __init__(
        self, clock: IReactorTime, calls: BlockingCalls, directory: SnapshotDirectory, settings: SliceSettings
    ) -> None:
        self._clock = clock
        self._calls = calls
        self._directory = directory
        self._settings = settings

    def restore[T](
        self,
        info: SnapshotInfo,
        sink: ChunkSink[T],
        progress: Callable[[int, int], None] = lambda done, all_of_it: None,
    ) -> Deferred[T]:
        """Load a snapshot into a sink.

        :param progress: called with the number of loaded chunks and the total.
        :return: fires with the state; can be cancelled. Fails with :exc:`raftkv.errors.CorruptData` if the file is
            damaged, or with the error of the sink.
        """
        restoring = _Restoring(self._clock, self._calls, sink, self._settings, lambda done: progress(done, info.chunks))
        return restoring.begin(partial(self._directory.open_for_restore, info))


class _Restoring[T]:
    """The restore of one snapshot. A limited number of chunks is read ahead."""

    def __init__(
        self,
        clock: IReactorTime,
        calls: BlockingCalls,
        sink: ChunkSink[T],
        settings: SliceSettings,
        progress: Callable[[int], None],
    ) -> None:
        self._progress = progress
        self._fed = 0
        self._clock = clock
        self._calls = calls
        self._sink = sink
        self._settings = settings
        self._reader: SnapshotReader | None = None
        self._chunks: Iterator[bytes] = iter(())
        self._waiting: deque[bytes] = deque()
        self._asked = 0  # reads that have not returned
        self._chunk_bytes = 0  # the size that the next chunks probably have
        self._exhausted = False
        self._next_slice: IDelayedCall | None = None
        self._ended = False
        self._finished: Deferred[T] = Deferred(lambda _deferred: self._end(Failure(CancelledError())))

    def begin(self, open_reader: partial[SnapshotReader]) -> Deferred[T]:
        self._calls.run(open_reader).addCallback(self._opened).addErrback(self._end)
        return self._finished

    def _opened(self, reader: SnapshotReader) -> None:
        self._reader = reader
        if self._ended:
            self._close()
            return
        self._chunks = reader.chunks()
        self._chunk_bytes = reader.info.raw_bytes // max(reader.info.chunks, 1)
        self._read_ahead()

    def _read_ahead(self) -> None:
        settings = self._settings
        max_chunks = min(settings.max_waiting_chunks, settings.max_waiting_bytes // max(self._chunk_bytes, 1) + 1)
        # The worker returns its results only when all queued reads are done. So while few chunks are waiting, few are
        # requested; otherwise the reactor would be idle until then.
        max_chunks = min(max_chunks, 2 * len(self._waiting) + _FIRST_READS)
        while not self._exhausted and self._asked + len(self._waiting) < max_chunks:
            self._asked += 1
            self._calls.run(partial(next, self._chunks, None)).addCallbacks(self._arrived, self._end)

    def _arrived(self, chunk: bytes | None) -> None:
        self._asked -= 1
        if self._ended:
            return
        if chunk is None:
            self._exhausted = True
        else:
            self._waiting.append(chunk)
            self._chunk_bytes = max(len(chunk), self._chunk_bytes // 2)
        if self._next_slice is None:
            self._next_slice = self._clock.callLater(0, self._slice)

    def _slice(self) -> None:
        """Load the available chunks until the time slice ends."""
        self._next_slice = None
        self._read_ahead()
        end = self._clock.seconds() + self._settings.slice_seconds
        try:
            while self._waiting:
                self._sink.feed(self._waiting.popleft())
                self._fed += 1
                if self._clock.seconds() >= end:
                    break
            if self._exhausted and not self._waiting and not self._asked:
                self._end(self._sink.finish())
                return
            self._progress(self._fed)
        except Exception:  # an error of the sink is reported to the caller, with its traceback
            self._end(Failure())
            return
        self._read_ahead()
        if self._waiting:
            self._next_slice = self._clock.callLater(self._settings.pause_seconds, self._slice)

    def _end(self, result: T | Failure) -> None:
        if self._ended:
            return
        self._ended = True
        self._waiting.clear()
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None
        if self._reader is not None:
            self._close()
        self._finished.callback(result)

    def _close(self) -> None:
        if self._reader is None:
            raise InvariantViolation("a snapshot was closed before it was opened")
        # Runs after the pending reads.
        self._calls.run(self._reader.close).addErrback(self._close_here, self._reader)

    def _close_here(self, failure: Failure, reader: SnapshotReader) -> None:
        """Close the file in the reactor thread, because the worker has stopped and reads no more."""
        failure.trap(ShuttingDown)
        reader.close()
