"""Backups for operators: takes snapshots on request, and gives access to their files.

The snapshotter takes them. This module adds what a request needs: a minimum freshness of the state, one snapshot for
several simultaneous requests, and a file that is kept while it is read.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail
from twisted.python.failure import Failure
from zope.interface import implementer

from raftkv.errors import (
    Conflict,
    CorruptData,
    Fenced,
    NotFound,
    Overloaded,
    RaftKVError,
    ShuttingDown,
    SnapshotFailed,
    StorageError,
)
from raftkv.interfaces import Consistency, IBackup, IBackups
from raftkv.kvstore import Store
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.node import RaftNode
from raftkv.server.snapshots.log_archiver import Archiver
from raftkv.server.snapshots.snapshotter import Snapshotter
from raftkv.server.snapshots.space_reclaimer import SpaceReclaimer
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo, SnapshotReader

MAX_OPEN_BACKUPS: Final = 16  #: maximum number of open backups; each has an open file


Barrier = Callable[[Consistency, Callable[[RaftKVError | None], None]], None]


def describe(info: SnapshotInfo) -> dict[str, Any]:
    """Return the description of a snapshot for the HTTP API."""
    return {
        "cluster_id": info.cluster_id,
        "index": info.meta.index,
        "term": info.meta.term,
        "revision": info.revision,
        "bytes": info.size_bytes,
        "checksum": info.digest,
    }


@implementer(IBackup)
class OpenBackup:
    """A snapshot that is being read by a client.

    :param may_give: returns whether it can still be trusted.
    :param finished: called when its last byte has been read, unless the client reports the outcome itself.
    :param closed: called once when it is closed.
    """

    def __init__(
        self,
        reader: SnapshotReader,
        directory: SnapshotDirectory,
        calls: BlockingCalls,
        *,
        may_give: Callable[[], bool],
        finished: Callable[[], None],
        closed: Callable[[], None],
    ) -> None:
        self.awaits_report = False
        self._finished = finished
        self._closed = closed
        self.facts = describe(reader.info)
        self._reader: SnapshotReader | None = reader
        self._directory = directory
        self._calls = calls
        self._may_give = may_give

    def read(self, offset: int, length: int) -> Deferred[bytes]:
        reader = self._reader
        if reader is None or not self._may_give():
            return fail(Fenced())

        def noted(data: bytes) -> bytes:
            if offset < reader.info.size_bytes <= offset + len(data) and not self.awaits_report:
                self._finished()
            return data

        return self._calls.run(partial(reader.read_raw, offset, length)).addCallbacks(noted, _refusal)

    def close(self) -> None:
        reader, self._reader = self._reader, None
        if reader is not None:
            self._closed()
            # Queued after the pending reads.
            self._calls.run(partial(self._directory.unpin, reader)).addErrback(_close_here, reader)


@implementer(IBackups)
class Backups:
    """The backups of a member.

    :param node: the Raft core.
    :param store: returns the current state.
    :param barrier: waits until the state can be read.
    :param may_give: returns whether the state, and so its snapshots, are known to be correct.
    :param times_quarantined: returns how often the node was in quarantine; reads of earlier backups fail after one.
    :param archiver: archives the log; ``None`` without an archive.
    :param wall_seconds: returns the Unix time.
    """

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        barrier: Barrier,
        snapshotter: Snapshotter,
        directory: SnapshotDirectory,
        calls: BlockingCalls,
        may_give: Callable[[], bool],
        times_quarantined: Callable[[], int],
        archiver: Archiver | None,
        reclaimer: SpaceReclaimer,
        wall_seconds: Callable[[], float],
    ) -> None:
        self._wall_seconds = wall_seconds
        self._last_backup_seconds = self._failed_seconds = 0.0
        self._reclaimer = reclaimer
        self._archiver = archiver
        self._node = node
        self._store = store
        self._barrier = barrier
        self._snapshotter = snapshotter
        self._directory = directory
        self._calls = calls
        self._may_give = may_give
        self._times_quarantined = times_quarantined
        self._open_count = 0

    def counters(self) -> dict[str, float]:
        """Return values for the metrics."""
        return {"last_backup_timestamp": self._last_backup_seconds, "failed_backup_timestamp": self._failed_seconds}

    def report(self, is_saved: bool) -> None:
        if is_saved:
            self._last_backup_seconds, self._failed_seconds = self._wall_seconds(), 0.0
        else:
            self._failed_seconds = self._wall_seconds()

    def take(self, consistency: Consistency) -> Deferred[dict[str, Any]]:
        return ensureDeferred(self._take_and_rotate(consistency)).addCallback(describe).addErrback(_refusal)

    def compact(self) -> Deferred[dict[str, Any]]:
        return ensureDeferred(self._compact()).addCallback(describe).addErrback(_refusal)

    def defragment(self) -> Deferred[None]:
        return self._reclaimer.defragment().addErrback(_refusal) if self._may_give() else fail(Fenced())

    def progress(self) -> Deferred[dict[str, Any]]:
        def measure() -> dict[str, Any]:
            newest = next(iter(self._directory.list()), None)
            written_bytes = sum(each.unfinished_bytes() for each in {self._directory, self._snapshotter.states.states})
            return {"index": index, "written_bytes": written_bytes, "previous_bytes": newest and newest.size_bytes}

        index = self._node.snapshot_index
        return self._run(measure).addErrback(_refusal)

    def list(self) -> Deferred[list[dict[str, Any]]]:
        listing: Deferred[Any] = self._run(self._directory.list)
        return listing.addCallback(lambda found: [describe(info) for info in found]).addErrback(_refusal)

    def open(self, consistency: Consistency | None) -> Deferred[IBackup]:
        return ensureDeferred(self._counted(lambda: self._open(consistency))).addErrback(_refusal)

    def open_again(self, checksum: str) -> Deferred[IBackup | None]:
        return ensureDeferred(self._counted(lambda: self._open_again(checksum))).addErrback(_refusal)

    def archive(self) -> Deferred[dict[str, Any]]:
        if self._archiver is None:
            return fail(NotFound("this node has no archive: raft.archiveDir is not set"))
        return self._archiver.archive_now()

    async def _counted[BackupT: IBackup | None](self, opening: Callable[[], Awaitable[BackupT]]) -> BackupT:
        """Open a backup, unless too many are open: their files could use up the file descriptors of the process."""
        if self._open_count >= MAX_OPEN_BACKUPS:
            raise Overloaded(f"{MAX_OPEN_BACKUPS} backups are being read from this node")
        self._open_count += 1
        backup = None
        try:
            backup = await opening()
        finally:
            if backup is None:
                self._backup_closed()
        return backup

    def _backup_closed(self) -> None:
        self._open_count -= 1

    async def _take_and_rotate(self, consistency: Consistency) -> SnapshotInfo:
        info = await self._take(consistency)
        if self._directory.keyring.is_rotating:
            if self._snapshotter.states.has_other_key:
                await self._snapshotter.save_again()
            if self._archiver is not None:  # it keeps the log, and reports its own errors; not awaited, as it may hang
                self._archiver.archive_now().addErrback(lambda failure: failure.trap(RaftKVError))
            await self._snapshotter.remove_other_keys()
        return info

    async def _compact(self) -> SnapshotInfo:
        """The log is removed in whole files. So end the current one, and take a snapshot that includes all of it."""
        await self._until_readable("linearizable")
        wanted_index = self._store().applied_index
        last_index = await self._snapshotter.end_segment()
        if last_index is None:
            raise SnapshotFailed("not enough disk space for a new segment of the log")
        while self._store().applied_index < (last_index := min(last_index, self._node.last_index)):
            await self._until_readable("linearizable")
        info = await self._take_and_rotate("linearizable")
        if self._archiver is not None:
            await self._archiver.archive_now()
        await self._snapshotter.keep_newest()
        if self._snapshotter.min_snapshot_index < max(wanted_index, last_index):
            raise Conflict("the log was not compacted, because the state is being replaced")
        return info

    def _has_active_key(self, info: SnapshotInfo) -> bool:
        return info.key_id == self._directory.keyring.keys.active

    async def _take(self, consistency: Consistency) -> SnapshotInfo:
        await self._until_readable(consistency)
        return await self._snapshotter.export(self._store().applied_index)

    async def _open(self, consistency: Consistency | None) -> IBackup:
        if consistency is not None:
            await self._take(consistency)
        elif self._snapshotter.states.fallback_index is not None and self._node.snapshot_index:
            await self._snapshotter.export(self._node.snapshot_index)
        reader = await self._run(self._directory.open_pinned)
        if reader is not None and not self._has_active_key(reader.info):
            await self._calls.run(partial(self._directory.unpin, reader)).addErrback(_close_here, reader)
            reader, consistency = None, "stale"
        if reader is None:
            await self._take(consistency or "linearizable")
            reader = await self._run(self._directory.open_pinned)
        if reader is None:
            raise Conflict("the snapshot that has just been taken cannot be read")
        return self._opened(reader)

    async def _open_again(self, checksum: str) -> IBackup | None:
        reader = await self._run(partial(self._directory.open_pinned, checksum))
        return None if reader is None else self._opened(reader)

    def _opened(self, reader: SnapshotReader) -> IBackup:
        doubted = self._times_quarantined()
        return OpenBackup(
            reader,
            self._directory,
            self._calls,
            may_give=lambda: self._may_give() and self._times_quarantined() == doubted,
            finished=partial(self.report, True),
            closed=self._backup_closed,
        )

    def _until_readable(self, consistency: Consistency) -> Deferred[None]:
        readable: Deferred[None] = Deferred()

        def done(error: RaftKVError | None) -> None:
            if error is None:
                readable.callback(None)
            else:
                readable.errback(error)

        self._barrier(consistency, done)
        return readable

    def _run[T](self, function: Callable[[], T]) -> Deferred[T]:
        return self._calls.run(function) if self._may_give() else fail(Fenced())


@implementer(IBackups)
class NoBackups:
    """The backups of a node that does not participate in the cluster: every request fails.

    :param refusal: returns the error.
    """

    def __init__(self, refusal: Callable[[], RaftKVError]) -> None:
        self._refusal = refusal

    def report(self, is_saved: bool) -> None:
        raise self._refusal()

    def take(self, consistency: Consistency) -> Deferred[dict[str, Any]]:
        return fail(self._refusal())

    def compact(self) -> Deferred[dict[str, Any]]:
        return fail(self._refusal())

    def defragment(self) -> Deferred[None]:
        return fail(self._refusal())

    def progress(self) -> Deferred[dict[str, Any]]:
        return fail(self._refusal())

    def list(self) -> Deferred[list[dict[str, Any]]]:
        return fail(self._refusal())

    def open(self, consistency: Consistency | None) -> Deferred[IBackup]:
        return fail(self._refusal())

    def open_again(self, checksum: str) -> Deferred[IBackup | None]:
        return fail(self._refusal())

    def archive(self) -> Deferred[dict[str, Any]]:
        return fail(self._refusal())


def _refusal(failure: Failure) -> Failure:
    """Return the error for the client. A disk error that stops the node has done so already."""
    if failure.check(CancelledError):
        return Failure(Conflict("the snapshot was cancelled, because the state was replaced"))
    if failure.check(CorruptData):
        return Failure(Conflict(str(failure.value)))
    if failure.check(StorageError):
        return Failure(ShuttingDown())
    return failure


def _close_here(failure: Failure, reader: SnapshotReader) -> None:
    """The worker has stopped, so no read is pending."""
    failure.trap(ShuttingDown)
    reader.close()
