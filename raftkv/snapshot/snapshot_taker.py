"""Takes a snapshot while the node serves requests.

The reactor thread creates the chunks in short time slices, and a worker writes them.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Protocol

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from raftkv.errors import InvariantViolation, NoRoom, SnapshotFailed
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotWriter

_CALM_SLICES: Final = 8  # the reactor counts as idle after this many slices on time
_SPREAD_SLICES: Final = 8  # earned time is spent in so many slices, so that one long turn hardly lengthens them


@dataclass(frozen=True, slots=True, kw_only=True)
class SliceSettings:
    """How much of the reactor's time snapshots may use.

    :ivar slice_seconds: length of a slice; a single chunk may take longer.
    :ivar pause_seconds: pause after a slice.
    :ivar late_seconds: the reactor counts as busy if a slice starts later than planned by more than this.
    :ivar busy_pauses: if the reactor is busy, a slice creates one chunk, and the pause is this many times as long as
        the slice.
    :ivar longest_pause_seconds: maximum pause; a slice can take long because the machine is busy.
    :ivar longest_slice_seconds: maximum slice of an urgent snapshot, which delays requests by so much.
    :ivar max_waiting_chunks: maximum number of chunks that are queued for the disk, or read ahead.
    :ivar max_waiting_bytes: with so many bytes in these chunks, no further one is added.
    :ivar lacks_memory: returns whether only one chunk may be queued for the disk.
    """

    slice_seconds: float = 0.005
    pause_seconds: float = 0.005
    late_seconds: float = 0.002
    busy_pauses: float = 64.0
    longest_pause_seconds: float = 0.12
    longest_slice_seconds: float = 0.05
    max_waiting_chunks: int = 64
    max_waiting_bytes: int = 8 * 1024 * 1024
    lacks_memory: Callable[[], bool] = bool

    def earned_seconds(self, other_seconds: float, share: float) -> float:
        """Return the slice that has a share of the time, after so much other work.

        If the reactor's turns are long, shorter pauses cannot reach a share, but longer slices can.
        """
        return min(other_seconds * share / (1 - share), self.longest_slice_seconds)

    def without_pauses(self) -> SliceSettings:
        """Return settings for a node that serves no requests."""
        return replace(self, pause_seconds=0.0, late_seconds=math.inf)


class ChunkSource(Protocol):
    """The state at one moment as an iterator of chunks; ``Store.capture()`` returns one."""

    def __iter__(self) -> Iterator[bytes]:
        """Start to create chunks; called once."""

    def close(self) -> None:
        """Release the captured state."""


class SnapshotTaker:
    """Takes one snapshot at a time.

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
        self._taking: _Taking | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is in progress."""
        return self._taking is not None

    def take(
        self,
        view: ChunkSource,
        meta: SnapshotMeta,
        revision: int,
        share: Callable[[], float] = float,
        *,
        is_without_users: bool = False,
    ) -> Deferred[SnapshotInfo]:
        """Write a snapshot of a captured state.

        :param view: the state; always closed.
        :param meta: of the last applied entry, which must be on this node's disk.
        :param revision: of the state.
        :param share: returns the part of a busy reactor's time that the snapshot needs, below 1; 0 if it is not urgent.
        :return: fires when the file was synced and read back. Fails with :exc:`raftkv.errors.SnapshotFailed` if the
            disk is full, with the error of the view, or with :exc:`twisted.internet.defer.CancelledError` after
            :meth:`cancel`; the file is then removed. Fails with :exc:`raftkv.errors.StorageError` if the disk fails
            otherwise.
        """
        if self._taking is not None:
            raise InvariantViolation("a snapshot was started while another one is in progress")
        self._taking = _Taking(self._clock, self._calls, view, self._settings, share)
        finished = self._taking.begin(
            partial(self._directory.create, meta, revision, is_without_users=is_without_users)
        )
        return finished.addBoth(self._finished)

    def hurry(self) -> None:
        """Continue without pauses, because the node has stopped serving requests."""
        self._settings = self._settings.without_pauses()
        if self._taking is not None:
            self._taking.hurry(self._settings)

    def cancel(self) -> Deferred[None]:
        """Cancel the current snapshot; fires when its file was removed."""
        if self._taking is None:
            idle: Deferred[None] = Deferred()
            idle.callback(None)
            return idle
        return self._taking.cancel()

    def _finished(self, result: SnapshotInfo | Failure) -> SnapshotInfo | Failure:
        self._taking = None
        return result


class _Taking:
    """One snapshot in progress.

    Slices create chunks while the queue to the disk is not full. The first error ends the snapshot. Unless it is
    urgent, a busy reactor spends little time on it: with the pauses of an idle one, the throughput of a busy leader
    would be halved.
    """

    def __init__(
        self,
        clock: IReactorTime,
        calls: BlockingCalls,
        view: ChunkSource,
        settings: SliceSettings,
        share: Callable[[], float],
    ) -> None:
        self._share = share
        self._clock = clock
        self._calls = calls
        self._view = view
        self._settings = settings
        self._chunks: Iterator[bytes] = iter(())
        self._writer: SnapshotWriter | None = None
        self._waiting_chunks = self._waiting_bytes = 0
        self._next_slice: IDelayedCall | None = None
        self._due = clock.seconds()  # planned start of the next slice
        self._earned_seconds = 0.0  # of an urgent snapshot: its share of the time that is not yet spent
        self._pause_seconds = settings.pause_seconds
        self._gentle_slices = 0  # slices on time until the reactor counts as idle
        self._ending = False  # the file is being finished or removed
        self._failure: Failure | None = None  # the first error
        self._finished: Deferred[SnapshotInfo] = Deferred()
        self._cancelled: list[Deferred[None]] = []

    def begin(self, create: partial[SnapshotWriter]) -> Deferred[SnapshotInfo]:
        self._calls.run(create).addCallbacks(self._created, self._not_created)
        return self._finished

    def cancel(self) -> Deferred[None]:
        cancelled: Deferred[None] = Deferred()
        self._cancelled.append(cancelled)
        self._give_up(Failure(CancelledError("the snapshot was cancelled")))
        return cancelled

    def hurry(self, settings: SliceSettings) -> None:
        self._settings = settings
        if self._next_slice is not None:
            self._next_slice.reset(0)

    def _created(self, writer: SnapshotWriter) -> None:
        self._writer = writer
        if self._ending:
            self._remove()
            return
        self._chunks = iter(self._view)
        self._due = self._clock.seconds()
        self._slice()

    def _slice(self) -> None:
        """Create chunks until the time slice ends, the queue is full, or the state is complete."""
        self._next_slice = None
        writer = self._writer
        if writer is None:
            raise InvariantViolation("a chunk was created before the file")
        settings, began = self._settings, self._clock.seconds()
        is_busy = self._is_reactor_busy(began)
        share = self._share() if is_busy else 0.0
        busy_slice_seconds = self._earn(self._pause_seconds + began - self._due, share)
        end = began + (busy_slice_seconds if is_busy else settings.slice_seconds)
        while self._has_room:
            try:
                chunk = next(self._chunks, None)
            except Exception:  # an error of the view is reported to the caller, with its traceback
                self._give_up(Failure())
                return
            if chunk is None:
                self._commit(writer)
                return
            self._waiting_chunks += 1
            self._waiting_bytes += len(chunk)
            writing = self._calls.run(partial(writer.write, chunk))
            writing.addCallbacks(self._written, self._give_up, callbackArgs=(len(chunk),))
            if self._clock.seconds() >= end:
                break
        spent_seconds = self._clock.seconds() - began
        self._earned_seconds = max(self._earned_seconds - spent_seconds, 0.0)
        self._pause_seconds = settings.pause_seconds
        if self._earned_seconds > _SPREAD_SLICES * settings.slice_seconds:
            self._pause_seconds /= _SPREAD_SLICES  # more slices delay requests less than longer ones
        elif is_busy and not share:
            busy_seconds = min(settings.busy_pauses * spent_seconds, settings.longest_pause_seconds)
            self._pause_seconds = max(settings.pause_seconds, busy_seconds)
        self._schedule()

    def _earn(self, other_seconds: float, share: float) -> float:
        """Add the share of other work; return the length of the next slice on a busy reactor.

        :param other_seconds: since that slice was scheduled. So waiting for the disk earns nothing.
        """
        seconds = self._settings.earned_seconds(other_seconds, share)
        limit_seconds = _SPREAD_SLICES * self._settings.longest_slice_seconds if share else 0.0
        self._earned_seconds = min(self._earned_seconds + seconds, limit_seconds)
        usual_seconds = self._earned_seconds / _SPREAD_SLICES
        return usual_seconds - max(seconds - usual_seconds, 0.0)  # shorter if requests have waited longer than usual

    @property
    def _has_room(self) -> bool:
        settings = self._settings
        max_chunks = 1 if settings.lacks_memory() else settings.max_waiting_chunks
        return self._waiting_chunks < max_chunks and self._waiting_bytes < settings.max_waiting_bytes

    def _is_reactor_busy(self, now: float) -> bool:
        """Return whether this slice or one of the last few started late."""
        if now - self._due > self._settings.late_seconds:
            self._gentle_slices = _CALM_SLICES
        else:
            self._gentle_slices = max(self._gentle_slices - 1, 0)
        return self._gentle_slices > 0

    def _schedule(self) -> None:
        if self._next_slice is None and self._has_room:
            self._due = self._clock.seconds() + self._pause_seconds
            self._next_slice = self._clock.callLater(self._pause_seconds, self._slice)

    def _written(self, _none: None, size_bytes: int) -> None:
        self._waiting_bytes -= size_bytes
        self._waiting_chunks -= 1
        if not self._ending:
            self._schedule()

    def _commit(self, writer: SnapshotWriter) -> None:
        self._ending = True
        self._view.close()
        self._calls.run(writer.commit).addCallbacks(self._report, self._commit_failed)

    def _commit_failed(self, failure: Failure) -> None:
        self._failure = self._failure or failure
        self._remove()

    def _not_created(self, failure: Failure) -> None:
        self._failure = failure
        if not self._ending:
            self._view.close()
        self._report(failure)

    def _give_up(self, failure: Failure) -> None:
        if self._ending:
            # Later chunks fail for the same reason. A commit in progress continues, because it may succeed.
            if self._failure is None and not failure.check(CancelledError):
                self._failure = failure
            return
        self._ending = True
        self._failure = failure
        if self._next_slice is not None:
            self._next_slice.cancel()
            self._next_slice = None
        self._view.close()
        if self._writer is not None:
            self._remove()

    def _remove(self) -> None:
        if self._writer is not None:
            self._calls.run(self._writer.abort).addBoth(self._report)

    def _report(self, result: SnapshotInfo | Failure | None) -> None:
        if self._failure is None and isinstance(result, SnapshotInfo):
            self._finished.callback(result)
        else:
            self._finished.errback(self._failed())
        cancelled, self._cancelled = self._cancelled, []
        for each in cancelled:
            each.callback(None)

    def _failed(self) -> Failure:
        failure = self._failure
        if failure is None:
            return Failure(InvariantViolation("a snapshot ended without a result"))
        is_nameless = self._writer is None or not self._writer.is_whole
        if isinstance(failure.value, NoRoom) and is_nameless:
            return Failure(SnapshotFailed(f"not enough disk space for the snapshot: {failure.value}"))
        return failure
