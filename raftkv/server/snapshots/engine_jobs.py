"""Runs the jobs of a storage engine for a node: commits, loads and exports. The snapshotter decides when.

Jobs have their own workers, so that an export does not delay commits. Their files are renamed and removed by the worker
of the snapshots, in one order with all other changes of these folders.

The first commit after a change of the encryption key writes all records to a new table. If that table does not fit,
the commit keeps the old key, since only commits free space.
"""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.engine import commit_files
from raftkv.engine.commit_files import EngineCommit, temporary_file
from raftkv.engine.engine_directory import SavedStates
from raftkv.engine.engine_interface import StorageEngine, TableSpace
from raftkv.engine.sealed_engine import SealedEngine, table_key_id, table_label, table_name
from raftkv.engine.table_base import TableBase
from raftkv.errors import CorruptData, NoRoom, ShuttingDown, SnapshotFailed, StorageError
from raftkv.interfaces import IBatchWorker
from raftkv.kvstore import Store
from raftkv.kvstore.commit_chunks import SUMS, CommitView, chunk_kind
from raftkv.kvstore.overlay import Overlay
from raftkv.persistence.data_directory import COMMIT_FOLDER, ENGINE_FOLDER, SNAPSHOT_FOLDER
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.worker import BlockingCalls
from raftkv.snapshot.snapshot_file import SnapshotInfo, discard
from raftkv.snapshot.snapshot_format import SnapshotHead
from raftkv.snapshot.snapshot_taker import SliceSettings

_Written = tuple[SnapshotInfo, list[bytes]]  # the result of write_commit

_SLICE_SECONDS: Final = 0.003
_MIN_PREFETCH_KEYS: Final = 16  # fewer are not worth a switch of threads
_RECORD_BYTES: Final = 64  # in a table, besides key and value: revisions, nonce and tag
_SPARE_SHARE: Final = 4  # of a new table's estimated size, for its error and for the log
_KEY_PAUSE_FACTOR: Final = 10  # after a failed change of the key, commits keep the old one for so many times as long


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineEnvironment:
    """The engine of a node, and the threads that wait for its jobs.

    :ivar in_reactor: lets such a thread call a function in the reactor, and wait for its result.
    :ivar packed_bytes: how much of the state besides its changes is packed before a commit's job starts. The job
        fetches the rest while it writes, so that the history and the sessions are not in memory twice.
    """

    engine: StorageEngine
    commit_worker: IBatchWorker
    export_worker: IBatchWorker
    in_reactor: Callable[[Callable[[], list[bytes]]], list[bytes]]
    packed_bytes: int = 4 * 1024 * 1024


@dataclass(slots=True, eq=False)
class _Job:
    name: str  # of its table and its temporary file
    source: str  # the table that it reads
    engine: SealedEngine  # with the keys at its start
    is_cancelled: bool = False

    @property
    def key_id(self) -> str:
        return self.engine.keyring.keys.active

    def new_label(self) -> bytes:
        return self.engine.keyring.new_cipher().label

    def check(self) -> None:
        if self.is_cancelled:
            raise CancelledError("the job of the engine was cancelled")


class _ViewSlices:
    """Packs the view of a commit in slices of the reactor's time, and closes it at its end.

    :ivar state_bytes: size of the chunks so far, from the end of the changes on.
    """

    def __init__(
        self, view: CommitView, job: _Job, *, clock: IReactorTime, share: Callable[[], float], most_bytes: int
    ) -> None:
        self.state_bytes = 0
        self.has_ended = False
        self._view, self._chunks = view, iter(view)
        self._job = job
        self._clock = clock
        self._share = share
        self._most_bytes = most_bytes
        self._paused = clock.seconds()

    def take(self) -> list[bytes]:
        """Return the next chunks."""
        self._job.check()  # the store of a cancelled job may be discarded
        now, taken, full_bytes = self._clock.seconds(), [], self.state_bytes + self._most_bytes
        end = now + max(_SLICE_SECONDS, SliceSettings().earned_seconds(now - self._paused, self._share()))
        for chunk in self._chunks:
            taken += [chunk] if chunk else []
            if self.state_bytes or chunk_kind(chunk) == SUMS:
                self.state_bytes += len(chunk)
            self._paused = self._clock.seconds()
            if self._paused >= end or self.state_bytes >= full_bytes:
                return taken
        self.has_ended = True
        self._view.close()
        return taken


class EngineJobs:
    """The jobs of one node. Each may fail with ``CancelledError``, ``SnapshotFailed`` or ``StorageError``.

    :param calls: the worker of the snapshots.
    :param make_id: returns a new random id, as hex.
    :param disk_failed: called if unused files cannot be removed.
    :ivar current: the commit that is the base of the state, if any; its table is never removed.
    :ivar disk_bytes: size of all tables, as of the last job.
    :ivar space: of the newest table.
    """

    _log = Logger()

    def __init__(
        self,
        environment: EngineEnvironment,
        *,
        saved: SavedStates,
        calls: BlockingCalls,
        clock: IReactorTime,
        make_id: Callable[[], str],
        disk_failed: Callable[[Failure], None],
    ) -> None:
        self.current: EngineCommit | None = None
        self.disk_bytes = 0
        self.space = TableSpace(live_bytes=0, is_wasteful=False)
        self._engine = environment.engine
        self._commit_calls = BlockingCalls(environment.commit_worker)
        self._export_calls = BlockingCalls(environment.export_worker)
        self._in_reactor = environment.in_reactor
        self._packed_bytes = environment.packed_bytes
        self._saved = saved
        self._calls = calls
        self._clock = clock
        self._make_id = make_id
        self._disk_failed = disk_failed
        self._is_exporting = self._defragments = False
        self._jobs: list[_Job] = []
        self._keyring = saved.keyring
        self._next_key_change_seconds = 0.0
        self._keeps_key = False  # from a failed change of the key until the next commit

    def start(self) -> None:
        """Start the workers, and remove the tables of jobs that a crash has interrupted."""
        self._commit_calls.start()
        self._export_calls.start()
        self.remove_unused()

    async def stop(self) -> None:
        """Stop the workers."""
        await self._commit_calls.stop()
        await self._export_calls.stop()

    @property
    def is_busy(self) -> bool:
        """Whether a job runs."""
        return bool(self._jobs)

    def cancel(self) -> None:
        """Cancel all jobs. One whose file is being renamed still succeeds."""
        for job in self._jobs:
            job.is_cancelled = True

    def prefetch(self, overlay: Overlay, payload: bytes) -> None:
        """Read the old records of an entry while it is replicated, in the worker of the exports if that is idle."""
        if not isinstance(overlay.base, TableBase) or not overlay.base.can_prefetch:
            return
        if len(keys := overlay.base_keys(payload)) >= _MIN_PREFETCH_KEYS:
            read = overlay.base.prefetch(keys)
            if not self._is_exporting:
                # After an error, the state machine repeats the read and reports it.
                self._export_calls.run(read).addErrback(Failure.trap, StorageError, ShuttingDown)

    def defragment_next(self) -> None:
        """Let the next commit write all records again."""
        self._defragments = True

    async def commit(
        self, view: CommitView, head: SnapshotHead, share: Callable[[], float] = float
    ) -> tuple[EngineCommit, TableBase]:
        """Write the commit after the current one, and close the view.

        :param share: returns the least part of a busy reactor's time for packing the view.
        """
        previous, chunks = self.current, []
        function = commit_files.write_defragmented_commit if self._defragments else commit_files.write_commit
        self._defragments = False
        with self._job(head.meta.index, previous) as job, closing(view):
            slices = _ViewSlices(view, job, clock=self._clock, share=share, most_bytes=self._packed_bytes // 4)
            chunks += slices.take()
            while not slices.has_ended and slices.state_bytes < self._packed_bytes:
                await deferLater(self._clock, 0)
                chunks += slices.take()
            await self._hold_key(job)
            key_id, stem, sent_bytes = job.key_id, job.name, slices.state_bytes

            def rest() -> Iterator[list[bytes]]:
                while not slices.has_ended:
                    yield self._in_reactor(slices.take)

            async def write(label: bytes, chunks: list[bytes]) -> _Written:
                if slices.state_bytes > sent_bytes:
                    raise SnapshotFailed("the attempt with the new key has used up the state of this commit")
                job.name = table_name(stem, label)
                call = partial(function, job.name, previous, head, chunks)
                if not slices.has_ended:
                    call = partial(commit_files.write_long_commit, rest(), call.func, *call.args)
                return await self._run(job, self._commit_calls, call)

            written = None
            if previous and table_key_id(previous.table) != key_id and await self._may_change_key(job, previous, view):
                written = await self._try_key_change(job, write(job.new_label(), [*chunks]))
            info, of_base = written or await write(table_label(previous.table) if previous else job.new_label(), chunks)
            base = await self._call(
                job, self._commit_calls, partial(commit_files.open_base, job.name, of_base, job.engine)
            )
            space = await self._call(job, self._commit_calls, partial(self._engine.space, job.name))
            commit, self.space = await self._install_commit(job, info), space
            self._keeps_key = False
            return commit, base

    async def _may_change_key(self, job: _Job, previous: EngineCommit, view: CommitView) -> bool:
        def free_bytes() -> int:
            with storage_errors("statvfs", job.engine.disk.root):
                return int(job.engine.disk.free_bytes())

        if self._keeps_key or self._clock.seconds() < self._next_key_change_seconds:
            return False
        # The present table may be compressed, and an encrypted one is not.
        table_bytes = max(self.space.live_bytes, view.size_bytes + _RECORD_BYTES * view.key_count)
        needed_bytes = table_bytes + table_bytes // _SPARE_SHARE + previous.info.size_bytes
        return needed_bytes <= await self._call(job, self._calls, free_bytes)

    async def _try_key_change(self, job: _Job, writing: Awaitable[_Written]) -> _Written | None:
        began = self._clock.seconds()
        self._log.info("writing all records of the engine again, with the key {what}", what=job.key_id)
        try:
            return await writing
        except SnapshotFailed as error:
            self._log.warn("the engine's records keep their key: {reason}", reason=error)
        now = self._clock.seconds()
        self._next_key_change_seconds = now + _KEY_PAUSE_FACTOR * (now - began)
        self._keeps_key = True
        failed, job.name = job.name, ""
        await self._remove_files(failed)
        return None

    async def _hold_key(self, job: _Job) -> None:
        """Mark the directory as encrypted before the job writes, and let no reload remove the job's key."""
        while True:
            job.engine = SealedEngine(self._engine, self._keyring)
            if self._keyring.tracks_files:
                await self._call(job, self._calls, partial(self._keyring.hold, ENGINE_FOLDER))
            if self._keyring.keys is job.engine.keyring.keys:  # otherwise a reload came first
                return

    async def ingest(self, snapshot: SnapshotInfo) -> SnapshotInfo:
        """Write a commit with the state of a snapshot."""
        with self._job(snapshot.meta.index, None) as job:
            await self._hold_key(job)
            job.name = table_name(job.name, job.new_label())
            info = await self._run(job, self._commit_calls, partial(commit_files.ingest_snapshot, job.name, snapshot))
            return (await self._install_commit(job, info)).info

    async def open(self, info: SnapshotInfo) -> tuple[EngineCommit, Store, TableBase]:
        """Read the state of a commit."""

        def read() -> tuple[EngineCommit, Store, TableBase]:
            commit = commit_files.read_commit(self._engine.disk, info, self._keyring)
            store, base = commit_files.open_store(commit, SealedEngine(self._engine, self._keyring))
            self.space = self._engine.space(commit.table)
            return commit, store, base

        return await self._calls.run(read)

    async def export(self, commit: EngineCommit) -> SnapshotInfo:
        """Write a snapshot with the state of the current commit."""
        commits = self._saved.commits
        with self._job(commit.info.meta.index, commit) as job:
            pinned = await self._calls.run(partial(commits.open_pinned, commit.info.digest))
            if pinned is None:
                job.check()
                raise CorruptData(f"{COMMIT_FOLDER}/{commit.info.name}", 0, "the commit is missing or damaged")
            pinned.close()

            async def write() -> SnapshotInfo:
                await self._hold_key(job)
                return await self._run(job, self._export_calls, partial(commit_files.export_snapshot, job.name, commit))

            def ended[T](result: T) -> T:  # a finally clause would also run when a crashed simulated node is collected
                self._is_exporting = False
                self._calls.run(partial(commits.unpin, pinned)).addErrback(self._disk_failed)
                return result

            self._is_exporting = True
            writing = Deferred.fromCoroutine(write())
            writing.addBoth(ended)
            info = await writing
            temporary = temporary_file(SNAPSHOT_FOLDER, job.name)
            return await self._calls.run(partial(self._saved.snapshots.install, temporary, info))

    async def _install_commit(self, job: _Job, info: SnapshotInfo) -> EngineCommit:
        job.check()
        await self._calls.run(partial(self._saved.commits.install, temporary_file(COMMIT_FOLDER, job.name), info))
        self._keyring.postponed_table_key = "" if table_key_id(job.name) == job.key_id else job.key_id
        return EngineCommit(info=info, table=job.name)

    async def _run[T](self, job: _Job, calls: BlockingCalls, function: partial[T]) -> T:
        return await self._call(job, calls, partial(job.engine.run, function, lambda: job.is_cancelled))

    async def _call[T](self, job: _Job, calls: BlockingCalls, function: Callable[[], T]) -> T:
        try:
            result = await calls.run(function)
        except (StorageError, SnapshotFailed) as error:
            job.check()  # the input of a cancelled job may have been removed
            if isinstance(error, NoRoom):
                raise SnapshotFailed(f"not enough disk space for the engine: {error}") from error
            raise
        job.check()
        return result

    @contextmanager
    def _job(self, index: int, source: EngineCommit | None) -> Iterator[_Job]:
        name = f"{index:020d}-{self._make_id()[:16]}"
        job = _Job(name, source.table if source else "", SealedEngine(self._engine, self._keyring))
        self._jobs.append(job)
        try:
            yield job
        except Exception:
            self._remove_files(job.name)
            raise
        finally:
            self._jobs.remove(job)

    def _remove_files(self, job_name: str) -> Deferred[object]:
        for folder in (COMMIT_FOLDER, SNAPSHOT_FOLDER):
            remove = partial(discard, self._engine.disk, temporary_file(folder, job_name))
            self._calls.run(remove).addErrback(self._disk_failed)
        return self.remove_unused()

    def remove_unused(self) -> Deferred[object]:
        """Remove the tables that neither a commit, a job nor the state uses."""

        def remove(names: list[str], key_ids: list[str]) -> None:
            for name in names:
                self._engine.remove(name)
            self.disk_bytes = self._engine.size_bytes()
            self._saved.report_table_keys(key_ids)

        def found(names: list[str]) -> object:
            # A job whose commit the listing has missed has not ended yet, since the same worker renames that commit.
            used = {table for job in self._jobs for table in (job.name, job.source)}
            used.add(self.current.table if self.current else "")
            unused = [name for name in names if name not in used]
            return self._calls.run(partial(remove, unused, [job.key_id for job in self._jobs]))

        return self._calls.run(self._saved.unused_tables).addCallback(found).addErrback(self._disk_failed)
