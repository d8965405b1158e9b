"""Copies committed log entries to the archive before compaction removes them from the log.

Only entries that are committed and on this node's disk are archived, so an archived entry never changes. The file
format is in :mod:`raftkv.snapshot.log_archive`.

**Errors.** An error of the archive does not stop the node. It raises an alarm, and the archiver tries again. Meanwhile,
the log is kept. If it exceeds a maximum size or the disk is nearly full, and one more attempt does not help, it is
compacted anyway, so that entries are missing in the archive.

**Gaps.** Entries are also missing if the node received a snapshot from the leader instead of them, or if archiving was
enabled after the first compaction. The entries after a gap are useful only with a snapshot, so the newest one is copied
to the archive first.

**Other histories.** A cluster that is founded again has the same folder. The node writes nothing there while the last
file is from another history. Each restored cluster has its own folder.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import Conflict, KeyUnavailable, RaftKVError, ShuttingDown, StorageError
from raftkv.interfaces import IBatchWorker, Identity, IDisk, IStorage
from raftkv.kvstore import Store
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.messages import Entry
from raftkv.raft.node import RaftNode
from raftkv.snapshot.log_archive import ArchiveFolder, ArchiveInfo, ArchiveWriter
from raftkv.snapshot.snapshot_directory import SnapshotDirectory

MIB: Final = 1024 * 1024
_PORTION_BYTES: Final = MIB  # size of the entries that are read and written at a time
_RETRY_SECONDS: Final = 10.0
_MAX_CHECK_SECONDS: Final = 1.0
_FINISH_CHECK_SECONDS: Final = 0.01
_STALL_SECONDS: Final = 10.0  # without progress, after which an archive counts as hanging


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveSettings:
    """Limits of the archiver.

    :ivar interval_seconds: after this time a committed entry is in the archive.
    :ivar max_lag_bytes: maximum size of the log that waits for the archive.
    """

    interval_seconds: float
    max_lag_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveEnvironment:
    """The archive and the worker that writes it.

    :ivar disk: the directory of the archive.
    :ivar worker: runs blocking operations of the archive; a separate worker, because the archive can hang.
    :ivar file_bytes: approximate size of a file; small in tests.
    """

    disk: IDisk
    worker: IBatchWorker
    file_bytes: int = 64 * MIB


@dataclass(slots=True, kw_only=True)
class _LastAttempt:
    """The attempt to archive before the log is compacted anyway.

    :ivar deadline: postponed by each progress.
    :ivar max_lag_bytes: with more, the archive is slower than the writes.
    """

    deadline: float
    max_lag_bytes: int
    has_failed: bool = False


class ArchiveGap(Exception):
    """The log does not continue where the archive ends."""


class _NotYet(Exception):
    """The node is still catching up, so the attempt is repeated without an alarm."""


class Archiver(Service):
    """Archives the log of one node.

    :param archive: the archive; its worker has no other user, and is started and stopped here.
    :param identity: returns that of the node, with what it knows about its history.
    :param store: returns its state, which has a part of the folder's name.
    :param snapshot_calls: runs blocking operations on snapshots.
    :param may_copy: returns whether the node's snapshots can be trusted.
    :param export: provides a snapshot with at least this index, on a node with a storage engine.
    :param caught_up: called when log that was kept for the archive may be removable.
    :ivar position: last archived index; ``None`` until the archive was read.
    :ivar archived_entries: number since the start; likewise ``files``, ``failures`` and ``gaps``.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        storage: IStorage,
        archive: ArchiveEnvironment,
        identity: Callable[[], Identity],
        store: Callable[[], Store],
        directory: SnapshotDirectory,
        snapshot_calls: BlockingCalls,
        clock: IReactorTime,
        settings: ArchiveSettings,
        may_copy: Callable[[], bool],
        caught_up: Callable[[], object],
        export: Callable[[int], Deferred[Any]] | None,
    ) -> None:
        self._export = export
        self.position: int | None = None
        self.archived_entries = 0
        self.files = 0
        self.failures = 0
        self.gaps = 0
        self._node = node
        self._identity = identity
        self._storage = storage
        self._store = store
        self._open_folder = partial(
            ArchiveFolder,
            archive.disk,
            cluster_id=identity().cluster_id,
            node_id=node.node_id,
            keyring=directory.keyring,
        )
        self._folder = self._open_folder()  # replaced before the position is known
        self._file_bytes = archive.file_bytes
        self._directory = directory
        self._calls = BlockingCalls(archive.worker)
        self._snapshot_calls = snapshot_calls
        self._clock = clock
        self._settings = settings
        self._may_copy = may_copy
        self._caught_up = caught_up
        self._needs_base = False
        self._failure = ""  # error of the last attempt; empty if there was none
        self._holds_back = False  # whether log is kept only for the archive
        self._was_overrun = False  # whether unarchived entries were compacted
        self._last_attempt: _LastAttempt | None = None
        self._last_term = 0  # term of the entry at ``position``
        self._began = 0.0  # start of the last attempt
        self._complete_since = 0.0  # entries that were committed at this time are archived
        self._not_before = 0.0
        self._progress_at = 0.0
        self._run: Deferred[Any] | None = None
        self._waiting: list[tuple[int, Deferred[dict[str, Any]]]] = []
        self._loop = LoopingCall(self.check)
        self._loop.clock = clock

    # -- start and stop ------------------------------------------------------------------------------------------

    def startService(self) -> None:
        super().startService()
        self._calls.start()
        self._not_before = self._clock.seconds()
        self._complete_since = self._clock.seconds() - self._settings.interval_seconds
        self._loop.start(min(self._settings.interval_seconds / 4, _MAX_CHECK_SECONDS), now=False)

    async def finish(self, last_index: int, patience_seconds: float) -> None:
        """Archive all committed entries before a stop, unless that fails or makes no progress for some time.

        :param last_index: the end of the log when the stop began. Any entry up to it may have been acknowledged.
        """
        self._progress_at, is_committed = self._clock.seconds(), self._target >= last_index
        errors: list[str] = []
        done = self.archive_now().addErrback(lambda failure: errors.append(failure.getErrorMessage()))
        while not done.called and self._clock.seconds() < self._progress_at + patience_seconds:
            await deferLater(self._clock, _FINISH_CHECK_SECONDS)
        if not done.called:
            errors.append("the archive hangs")
        if not is_committed and (self.position or 0) < last_index:
            errors.append("no leader has confirmed its last entries; start a majority, and stop it when it is ready")
        if errors:
            self._log.warn(
                "{node_id} stops, although its archive may lack acknowledged writes: {reason}",
                node_id=self._node.node_id,
                reason="; ".join(errors),
            )

    def stopService(self) -> Deferred[None]:
        """Cancel the current attempt; fires when it has ended."""
        super().stopService()
        if self._loop.running:
            self._loop.stop()
        if self._run is not None:
            self._run.cancel()
        self._answer(Failure(ShuttingDown()))
        return self._calls.stop()

    # -- state for other services and operators ---------------------------------------------------------------------

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        raised = {
            "archive_behind": self._was_overrun or self.lag_bytes > self._settings.max_lag_bytes,
            "archive_failed": bool(self._failure),
            "archive_gap": self._needs_base,
        }
        return [name for name, is_raised in raised.items() if is_raised]

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {
            "archived_entries": self.archived_entries,
            "archive_files": self.files,
            "archive_failures": self.failures,
            "archive_gaps": self.gaps,
        }

    @property
    def lag_bytes(self) -> int:
        """Size of the log that is not archived."""
        return self._storage.log_bytes_behind(self.position or 0)

    def facts(self) -> dict[str, Any]:
        """Return the state as a JSON object for the HTTP API."""
        return {"archived_index": self.position or 0, "lag_bytes": self.lag_bytes, "failure": self._failure or None}

    def compaction_limit(self, index: int) -> int:
        """Return up to which index the log can be compacted, at most ``index``."""
        held = self.position or 0
        if index <= held:
            return index
        is_too_much = self.lag_bytes > self._settings.max_lag_bytes
        # A gap in the archive is better than a full disk, which would stop the node.
        is_urgent = is_too_much or self._node.disk_lacks_room
        if not is_urgent:
            self._last_attempt = None
        elif self._last_attempt is None:
            self._not_before = now = self._clock.seconds()
            self._last_attempt = _LastAttempt(
                deadline=now + _STALL_SECONDS,
                max_lag_bytes=self.lag_bytes + max(self._settings.max_lag_bytes, self._file_bytes),
            )
        elif self._is_hopeless:
            self._was_overrun, self._holds_back = True, False
            self._log.error(
                "{node_id}: the log is compacted up to {index}, but archived only up to {last_index}: {reason}",
                node_id=self._node.node_id,
                reason="the unarchived log exceeds raft.archiveMaxLag" if is_too_much else "the disk is nearly full",
                index=index,
                last_index=held,
                alarm="archive_behind",
            )
            return index
        self._holds_back = True
        if is_urgent:
            self.check()
        return held

    @property
    def _is_hopeless(self) -> bool:
        attempt = self._last_attempt
        if attempt is None:
            return False
        return attempt.has_failed or self._clock.seconds() >= attempt.deadline or self.lag_bytes > attempt.max_lag_bytes

    def _note_progress(self) -> None:
        self._progress_at = self._clock.seconds()
        if self._last_attempt is not None:
            self._last_attempt.deadline = self._clock.seconds() + _STALL_SECONDS

    def archive_now(self) -> Deferred[dict[str, Any]]:
        """Archive all entries that are committed now; fires with :meth:`facts`.

        Fails with :exc:`raftkv.errors.Conflict` if the archive cannot be written.
        """
        if not self.running:
            return fail(ShuttingDown())
        done: Deferred[dict[str, Any]] = Deferred()
        self._waiting.append((self._target, done))
        self._not_before = self._clock.seconds()
        self.check()
        return done

    # -- schedule ------------------------------------------------------------------------------------------------

    @property
    def _target(self) -> int:
        """The last entry that is committed and on this node's disk."""
        return min(self._node.commit_index, self._node.stable_index)

    def check(self) -> None:
        """Start to archive if it is due."""
        now = self._clock.seconds()
        if self.running and self._holds_back and self._is_hopeless:
            self._release_log()
        if not self.running or self._run is not None or now < self._not_before:
            return
        if self.position is None and not self._knows_folder():
            self._answer(Failure(Conflict("the archive cannot be written: this node has no state of its cluster yet")))
            return
        if self.position is not None and not self._needs_base:
            if self._target <= self.position:
                self._completed(now)
                return
            is_old = now - self._complete_since >= self._settings.interval_seconds
            is_much = self.lag_bytes >= self._file_bytes
            if not (is_old or is_much or self._waiting or self._last_attempt or self._holds_back):
                return
        self._began = now
        run = self._run = ensureDeferred(self._archive())
        run.addCallbacks(self._succeeded, self._failed)

    def _knows_folder(self) -> bool:
        store = self._store()
        return store.applied_index > 0 and not store.awaits_history

    def _succeeded(self, _: object) -> None:
        self._run = None
        if self._failure:
            self._log.info("{node_id}: the archive is writable again", node_id=self._node.node_id)
            self._failure = ""
        if self._holds_back:
            self._release_log()
        self._was_overrun, self._last_attempt = False, None
        self._completed(self._began)
        if self._waiting:  # for entries that were committed in the meantime
            self.check()

    def _release_log(self) -> None:
        self._holds_back = False
        self._caught_up()

    def _completed(self, since: float) -> None:
        self._complete_since = since
        position = self.position or 0
        finished = [done for target, done in self._waiting if target <= position]
        self._waiting = [each for each in self._waiting if each[0] > position]
        for done in finished:
            done.callback(self.facts())

    def _failed(self, failure: Failure) -> None:
        self._run = None
        if failure.check(CancelledError, ShuttingDown):
            return
        self._not_before = self._clock.seconds() + min(self._settings.interval_seconds, _RETRY_SECONDS)
        if failure.check(_NotYet):
            self._answer(Failure(Conflict(f"the archive cannot be written: {failure.value}")))
            return
        if not failure.check(StorageError, ArchiveGap, KeyUnavailable):
            self._log.failure("{node_id}: internal error while archiving", failure, node_id=self._node.node_id)
        reason = str(failure.value)
        self.failures += 1
        if reason != self._failure:
            self._log.warn(
                "{node_id}: the log cannot be archived, and will be tried again: {reason}",
                node_id=self._node.node_id,
                reason=reason,
            )
        self._failure = reason
        if self._last_attempt is not None:
            self._last_attempt.has_failed = True
        self._answer(Failure(Conflict(f"the archive cannot be written: {reason}")))

    def _answer(self, failure: Failure) -> None:
        waiting, self._waiting = self._waiting, []
        for _target, done in waiting:
            done.errback(failure)

    # -- writing ------------------------------------------------------------------------------------------------

    async def _archive(self) -> None:
        """Write files until all entries that were committed at the start are archived."""
        target = self._target
        if self.position is None:
            origin = self._store().origin
            self._folder = self._open_folder(origin_id=origin.history_id if origin else "")
            self._find_position(await self._calls.run(self._folder.last))
        while True:
            self._notice_gap()
            if self._needs_base:
                await self._copy_base()
            if self.position is None or self.position >= target:
                return
            await self._write_file(self.position, target)

    def _find_position(self, last: ArchiveInfo | None) -> None:
        """Continue after the last archived entry."""
        if last is None:
            self._start_after(self._node.first_index - 1)
            self._needs_base = self.position != 0
            return
        own = self._identity()
        if last.head.marks and last.head.marks.isdisjoint({own.history_id, *own.founders}):
            if not own.history_id:
                raise _NotYet("this node does not know its history yet; wait until the cluster has a leader")
            raise self._foreign("is from another history of this cluster, which was founded or restored again")
        self.position, self._last_term = last.last_index, last.tail.last_term
        if self.position <= self._target:  # a later entry may still be replaced, as on an old copy of a disk
            self._check_term(self.position)

    def _check_term(self, position: int) -> None:
        if (term := self._node.term_at(position)) not in (None, self._last_term):
            self.position = None  # the next attempt reads the folder again
            raise self._foreign(
                f"is the archive of a different log: its entry {position} has term {self._last_term}, not {term}"
            )

    def _foreign(self, problem: str) -> ArchiveGap:
        folder = f"{self._folder.disk.root}/{self._folder.path}"
        return ArchiveGap(f"{folder} {problem}; move the old folders out of raft.archiveDir")

    def _start_after(self, index: int) -> None:
        self.position, self._last_term = index, self._node.term_at(index) or 0

    def _notice_gap(self) -> None:
        base_index = self._node.first_index - 1
        if self.position is not None and self.position < base_index:
            self.gaps += 1
            self._log.warn(
                "{node_id}: entries {index} to {last_index} are neither in the log nor in the archive; a snapshot is "
                "archived instead",
                node_id=self._node.node_id,
                index=self.position + 1,
                last_index=base_index,
            )
            self._start_after(base_index)
            self._needs_base = True

    async def _copy_base(self) -> None:
        if self._export is not None and self._may_copy():
            try:
                await self._export(self.position or 0)
            except Conflict as error:  # the engine is loading the snapshot that has caused the gap
                raise _NotYet(f"there is no snapshot to archive yet: {error}") from error
            except RaftKVError as error:
                raise ArchiveGap(f"there is no snapshot to archive: {error}") from error
        if not self._may_copy():
            raise ArchiveGap("no snapshot is archived, because this node's state differs from the majority's")
        reader = await self._snapshot_calls.run(self._directory.open_pinned)
        if reader is None:
            raise ArchiveGap("there is no readable snapshot to archive")

        def unpin[T](result: T) -> T:
            self._snapshot_calls.run(partial(self._directory.unpin, reader)).addErrback(_ignore_stop)
            return result

        if reader.info.meta.index < (self.position or 0):
            unpin(None)
            raise ArchiveGap(f"the newest readable snapshot ends at entry {reader.info.meta.index}")
        # A "finally" would also run when the coroutine of a crashed node is collected, and use its stopped worker.
        await self._calls.run(partial(self._folder.copy_base, reader)).addBoth(unpin)
        self._needs_base = False
        self._log.info(
            "{node_id}: archived the snapshot at index {index}",
            node_id=self._node.node_id,
            index=reader.info.meta.index,
        )

    async def _write_file(self, position: int, target: int) -> None:
        self._check_term(position)
        own = self._identity()
        begin = partial(
            self._folder.begin,
            first_index=position + 1,
            previous_term=self._last_term,
            history_id=own.history_id or "",
            incarnations=own.founders,
        )
        writer = await self._calls.run(begin)
        try:
            while writer.last_index < target and writer.raw_bytes < self._file_bytes:
                room = min(_PORTION_BYTES, self._file_bytes - writer.raw_bytes)
                entries = await self._read(writer.last_index + 1, target + 1, room)
                if not entries:
                    break  # compacted in the meantime: keep the written entries, and treat the rest as a gap
                await self._calls.run(partial(writer.write, entries))
                self._note_progress()
            if writer.last_index == position:
                if self._node.first_index <= position + 1:
                    raise ArchiveGap(f"entry {position + 1} cannot be read from the log")
                self._calls.run(partial(_discard, writer)).addErrback(_ignore_stop)
                return
            info = await self._calls.run(writer.commit)
        except Exception:
            self._calls.run(partial(_discard, writer)).addErrback(_ignore_stop)
            raise
        self.position, self._last_term = info.last_index, info.tail.last_term
        self.files += 1
        self.archived_entries += info.last_index - position
        self._log.debug("{node_id}: archived {path}", node_id=self._node.node_id, path=info.name)

    def _read(self, start: int, stop: int, max_bytes: int) -> Deferred[Sequence[Entry]]:
        read: Deferred[Sequence[Entry]] = Deferred()

        def done(entries: Sequence[Entry]) -> None:
            if not read.called:  # else it was cancelled
                read.callback(entries)

        self._storage.read(start, stop, max_bytes, done)
        return read


def _discard(writer: ArchiveWriter) -> None:
    """Remove an incomplete file; if that fails, the next start removes it."""
    try:
        writer.abort()
    except StorageError:
        return


def _ignore_stop(failure: Failure) -> None:
    failure.trap(ShuttingDown)
