"""Runs the jobs of a storage engine for a node: commits, loads and exports. The snapshotter decides when.

Jobs have their own workers, so that an export does not delay commits. Their files are renamed and removed by the worker
of the snapshots, in one order with all other changes of these folders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from raftkv.engine import commit_files
from raftkv.engine.commit_files import EngineCommit, temporary_file
from raftkv.engine.engine_directory import SavedStates
from raftkv.engine.engine_interface import StorageEngine, TableSpace
from raftkv.engine.table_base import TableBase
from raftkv.errors import CorruptData, NoRoom, ShuttingDown, SnapshotFailed, StorageError
from raftkv.interfaces import IBatchWorker
from raftkv.kvstore import Store
from raftkv.kvstore.commit_chunks import CommitView
from raftkv.kvstore.overlay import Overlay
from raftkv.persistence.data_directory import COMMIT_FOLDER, SNAPSHOT_FOLDER
from raftkv.persistence.worker import BlockingCalls
from raftkv.snapshot.snapshot_file import SnapshotInfo, discard
from raftkv.snapshot.snapshot_format import SnapshotHead
from raftkv.snapshot.snapshot_taker import SliceSettings

T = TypeVar("T")

_SLICE_SECONDS: Final = 0.003
_MIN_PREFETCH_KEYS: Final = 16  # fewer are not worth a switch of threads


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineEnvironment:
    """The engine of a node, and the threads that wait for its jobs."""

    engine: StorageEngine
    commit_worker: IBatchWorker
    export_worker: IBatchWorker


@dataclass(slots=True, eq=False)
class _Job:
    name: str  # of its table and its temporary file
    source: str  # the table that it reads
    is_cancelled: bool = False

    def check(self) -> None:
        if self.is_cancelled:
            raise CancelledError("the job of the engine was cancelled")


class EngineJobs:
    """The jobs of one node. Each may fail with ``CancelledError``, ``SnapshotFailed`` or ``StorageError``.

    :param calls: the worker of the snapshots.
    :param make_id: returns a new random id, as hex.
    :param disk_failed: called if unused files cannot be removed.
    :ivar current: the commit that is the base of the state, if any; its table is never removed.
    :ivar disk_bytes: size of all tables, as of the last job.
    :ivar space: of the newest table.
    """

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
        self._saved = saved
        self._calls = calls
        self._clock = clock
        self._make_id = make_id
        self._disk_failed = disk_failed
        self._is_exporting = self._defragments = False
        self._jobs: list[_Job] = []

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
        with self._job(head.meta.index, previous) as job:
            with closing(view):
                end = self._clock.seconds() + _SLICE_SECONDS
                for chunk in view:
                    chunks += [chunk] if chunk else []
                    if (paused := self._clock.seconds()) >= end:
                        await deferLater(self._clock, 0)
                        job.check()
                        now = self._clock.seconds()
                        end = now + max(_SLICE_SECONDS, SliceSettings().earned_seconds(now - paused, share()))
            write = partial(function, job.name, previous, head, chunks)
            info, of_base = await self._run(job, self._commit_calls, write)
            base = await self._call(
                job, self._commit_calls, partial(commit_files.open_base, job.name, of_base, self._engine)
            )
            space = await self._call(job, self._commit_calls, partial(self._engine.space, job.name))
            commit, self.space = await self._install_commit(job, info), space
            return commit, base

    async def ingest(self, snapshot: SnapshotInfo) -> SnapshotInfo:
        """Write a commit with the state of a snapshot."""
        with self._job(snapshot.meta.index, None) as job:
            info = await self._run(job, self._commit_calls, partial(commit_files.ingest_snapshot, job.name, snapshot))
            return (await self._install_commit(job, info)).info

    async def open(self, info: SnapshotInfo) -> tuple[EngineCommit, Store, TableBase]:
        """Read the state of a commit."""

        def read() -> tuple[EngineCommit, Store, TableBase]:
            commit = commit_files.read_commit(self._engine.disk, info)
            store, base = commit_files.open_store(commit, self._engine)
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
            self._is_exporting = True
            try:
                info = await self._run(job, self._export_calls, partial(commit_files.export_snapshot, job.name, commit))
            finally:
                self._is_exporting = False
                self._calls.run(partial(commits.unpin, pinned)).addErrback(self._disk_failed)
            temporary = temporary_file(SNAPSHOT_FOLDER, job.name)
            return await self._calls.run(partial(self._saved.snapshots.install, temporary, info))

    async def _install_commit(self, job: _Job, info: SnapshotInfo) -> EngineCommit:
        job.check()
        await self._calls.run(partial(self._saved.commits.install, temporary_file(COMMIT_FOLDER, job.name), info))
        return EngineCommit(info=info, table=job.name)

    async def _run(self, job: _Job, calls: BlockingCalls, function: partial[T]) -> T:
        return await self._call(job, calls, partial(self._engine.run, function, lambda: job.is_cancelled))

    async def _call(self, job: _Job, calls: BlockingCalls, function: Callable[[], T]) -> T:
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
        job = _Job(f"{index:020d}-{self._make_id()[:16]}", source.table if source else "")
        self._jobs.append(job)
        try:
            yield job
        except Exception:
            for folder in (COMMIT_FOLDER, SNAPSHOT_FOLDER):
                remove = partial(discard, self._engine.disk, temporary_file(folder, job.name))
                self._calls.run(remove).addErrback(self._disk_failed)
            self.remove_unused()
            raise
        finally:
            self._jobs.remove(job)

    def remove_unused(self) -> Deferred[object]:
        """Remove the tables that neither a commit, a job nor the state uses."""

        def remove(names: list[str]) -> None:
            for name in names:
                self._engine.remove(name)
            self.disk_bytes = self._engine.size_bytes()

        def found(names: list[str]) -> object:
            # A job whose commit the listing has missed has not ended yet, since the same worker renames that commit.
            used = {table for job in self._jobs for table in (job.name, job.source)}
            used.add(self.current.table if self.current else "")
            return self._calls.run(partial(remove, [name for name in names if name not in used]))

        return self._calls.run(self._saved.unused_tables).addCallback(found).addErrback(self._disk_failed)
