"""The state store of a node with a storage engine: it saves a state as a commit.

A snapshot file is exported only on request. :mod:`raftkv.server.snapshots.engine_upkeep` watches the overlay, and
repairs a damaged engine.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.engine.commit_files import EngineCommit
from raftkv.engine.engine_directory import SavedStates
from raftkv.engine.sealed_engine import table_key_id
from raftkv.engine.table_base import TableBase
from raftkv.errors import CorruptData, ShuttingDown, SnapshotFailed, StorageError
from raftkv.kvstore import Store
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords, overlay_of
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.background_work import BackgroundWork
from raftkv.server.snapshots.engine_jobs import EngineEnvironment, EngineJobs
from raftkv.server.snapshots.snapshotter import DISCARDED_AT_ONCE
from raftkv.server.snapshots.state_store import Attempted, checked
from raftkv.snapshot.snapshot_directory import snapshot_name
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_format import SnapshotHead

_KEPT_COMMITS: Final = 2


class EngineStateStore:
    """A :class:`~raftkv.server.snapshots.state_store.StateStore` that writes the changes since the last commit.

    :param calls: runs blocking functions on the folders of snapshots and commits.
    :param background_work: frees overlays that were committed.
    :param make_id: returns a new random id, as hex.
    :param retry_seconds: pause after a load that lacked space.
    :param fatal: called with an error after which the node must stop.
    :ivar snapshot: the newest snapshot file.
    :ivar damage: why the state is lost; ``None`` if it is not.
    :ivar wrong_index: of the snapshot whose content is the damage; otherwise 0.
    """

    _log = Logger()
    noun = "commit"
    max_kept = _KEPT_COMMITS

    def __init__(
        self,
        environment: EngineEnvironment,
        *,
        saved: SavedStates,
        node_id: str,
        calls: BlockingCalls,
        clock: IReactorTime,
        background_work: BackgroundWork,
        make_id: Callable[[], str],
        retry_seconds: float,
        fatal: Callable[[BaseException], None],
    ) -> None:
        self.states = saved.commits
        self.snapshot: SnapshotInfo | None = None
        self.damage: CorruptData | None = None
        self.wrong_index = 0
        self.jobs = EngineJobs(
            environment, saved=saved, calls=calls, clock=clock, make_id=make_id, disk_failed=self.disk_failed
        )
        self._saved = saved
        self._node_id = node_id
        self._calls = calls
        self._clock = clock
        self._background_work = background_work
        self._retry_seconds = retry_seconds
        self._fatal = fatal
        self._on_damage: Callable[[CorruptData], None] = fatal
        self._given_up = False
        self._is_committing = False
        self._commit_bytes: int | None = None  # size of the newest commit's file
        self._lacks_commits = False  # they were removed, and the state is about to be replaced
        self._loading: Deferred[Store] | None = None
        self._load_pause: Deferred[None] | None = None
        self._read_report: IDelayedCall | None = None

    def start(self) -> None:
        self.jobs.start()
        self._note_snapshots()

    async def stop(self) -> None:
        await self.jobs.stop()

    def hurry(self) -> None:
        """Nothing to do: a commit makes no pauses."""

    def cancel(self) -> None:
        if self._loading is None:  # a load has cancelled all other jobs
            self.jobs.cancel()

    def give_up(self) -> None:
        self._given_up = True
        self.jobs.cancel()
        if self._read_report is not None and self._read_report.active():
            self._read_report.cancel()

    def disk_failed(self, failure: Failure) -> None:
        """Stop the node, unless the work was cancelled."""
        if failure.value is not None and not failure.check(CancelledError, ShuttingDown):
            self._fatal(failure.value)

    def status(self, store: Store) -> dict[str, int]:
        return {
            "commit_index": self.jobs.current.info.meta.index if self.jobs.current else 0,
            "overlay_bytes": overlay_of(store).size_bytes,
            "disk_bytes": self.jobs.disk_bytes,
        }

    # -- commits -------------------------------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        return self._is_committing

    @property
    def is_writing(self) -> bool:
        return self._is_committing or self.jobs.is_busy

    @property
    def size_bytes(self) -> int | None:
        # A compaction or an export may write all records again.
        return None if self._loading or self._commit_bytes is None else self._commit_bytes + self.jobs.disk_bytes

    @property
    def copy_bytes(self) -> int:
        """Approximate size of a commit with a defragmented table."""
        return self.jobs.space.live_bytes + (self._commit_bytes or 0)

    def is_quick(self, store: Store) -> bool:
        return True

    def capture(self, store: Store) -> CommitView:
        return CommitView(store)

    def write(
        self, view: CommitView, meta: SnapshotMeta, revision: int, share: Callable[[], float]
    ) -> Deferred[SnapshotInfo]:
        head = self.states.head(meta, revision, is_without_users=view.is_without_users)
        return ensureDeferred(self._commit(view, head, share))

    async def _commit(self, view: CommitView, head: SnapshotHead, share: Callable[[], float]) -> SnapshotInfo:
        self._is_committing = True
        try:
            if self._lacks_commits:
                view.close()
                raise CancelledError("the state is being replaced")
            commit, base = await self.jobs.commit(view, head, share)
        except CorruptData as error:
            self.read_failed(error)
            raise CancelledError("the engine is damaged") from error
        finally:
            self._is_committing = False
        self._use(commit, base)
        for free in view.renew(base):
            if not self._given_up:
                self._background_work.add(partial(free, DISCARDED_AT_ONCE))
        return commit.info

    def _use(self, commit: EngineCommit, base: TableBase) -> None:
        self.jobs.current, self._commit_bytes = commit, commit.info.size_bytes
        base.failed = self._report_later

    def remove_unused(self, *, is_trusted: bool) -> None:
        self._remove_unused(is_trusted=is_trusted)

    def _remove_unused(self, *, is_trusted: bool) -> Deferred[object]:
        if is_trusted and not self.is_replacing:
            self._calls.run(partial(self._saved.snapshots.prune, 1)).addErrback(self.disk_failed)
        return self.jobs.remove_unused()

    @property
    def has_other_key(self) -> bool:
        commit = self.jobs.current
        key_ids = {commit.info.key_id, table_key_id(commit.table)} if commit else set()
        return bool(key_ids - {self._saved.keyring.keys.active})

    @property
    def snapshot_has_other_key(self) -> bool:
        """Whether the newest snapshot file lacks the active encryption key."""
        return self.snapshot is not None and self.snapshot.key_id != self._saved.keyring.keys.active

    async def finish_rotation(self, *, is_trusted: bool) -> None:
        await self._remove_unused(is_trusted=is_trusted)
        for folder in (self.states, self._saved.snapshots):
            await self._calls.run(folder.finish_rotation)

    async def keep_newest(self) -> None:
        """Remove the earlier commits with their tables, and the earlier snapshots; the log stays."""
        if not self.is_replacing:
            for folder in (self.states, self._saved.snapshots):
                await self._calls.run(partial(folder.prune, 1)).addErrback(self.disk_failed)
        await self.jobs.remove_unused()

    # -- snapshot files ------------------------------------------------------------------------------------------

    @property
    def fallback_index(self) -> int:
        return self.snapshot.meta.index if self.snapshot else 0

    def remove_snapshots_before(self, index: int) -> Deferred[None]:
        """Remove the snapshot files that end before an index."""
        if self.snapshot is not None and self.snapshot.meta.index < index:
            self.snapshot = None
        return self._calls.run(partial(self._saved.snapshots.remove_before, index)).addErrback(self.disk_failed)

    def _note_snapshots(self) -> None:
        def found(snapshots: Sequence[SnapshotInfo]) -> None:
            self.snapshot = next(iter(snapshots), None)

        self._calls.run(self._saved.snapshots.list).addCallbacks(found, self.disk_failed)

    def export(
        self, index: int, *, saved: SnapshotInfo | None, before_writing: Callable[[], None]
    ) -> Deferred[SnapshotInfo | None]:
        return ensureDeferred(self._export(index, before_writing))

    async def _export(self, index: int, before_writing: Callable[[], None]) -> SnapshotInfo | None:
        if self.snapshot is not None and self.snapshot.meta.index >= index:
            self.snapshot = await self._calls.run(self._saved.snapshots.newest)
        if self.snapshot is None or self.snapshot.meta.index < index or self.snapshot_has_other_key:
            if (commit := self.jobs.current) is None or commit.info.meta.index < index:
                return None
            if self._given_up or self.is_replacing:
                raise CancelledError("the state is being replaced")
            before_writing()
            self.snapshot = await self._write_snapshot(commit)
        return self.snapshot

    async def _write_snapshot(self, commit: EngineCommit) -> SnapshotInfo:
        facts = {"node_id": self._node_id, "index": commit.info.meta.index}
        self._log.info("{node_id}: writing a snapshot of the commit at index {index}", **facts)
        try:
            info = await self.jobs.export(commit)
        except CorruptData as error:
            self.read_failed(error)
            raise CancelledError("the engine is damaged") from error
        self._log.info("{node_id}: snapshot at index {index}, {size_bytes} bytes", size_bytes=info.size_bytes, **facts)
        return info

    # -- loading a state -----------------------------------------------------------------------------------------

    @property
    def is_replacing(self) -> bool:
        return self._loading is not None or self._lacks_commits

    def find_fallback(self) -> Deferred[SnapshotInfo | None]:
        """Make no more commits until the state is replaced; fires with the newest valid snapshot."""
        self._lacks_commits = True
        return self._calls.run(partial(self._saved.snapshots.newest, self.wrong_index))

    def keep_only(self, meta: SnapshotMeta) -> Deferred[None]:
        def remove() -> None:
            if meta.index:
                self._saved.snapshots.keep_only(meta)
            self._saved.remove_commits()

        self._lacks_commits = True
        return self._calls.run(remove)

    def load(self, meta: SnapshotMeta, *, is_first: bool, attempted: Attempted) -> Deferred[Store]:
        """Open a commit, or else create it from the snapshot. If the commit is damaged, the load is cancelled."""

        def cancelled(_: object) -> None:
            self._loading = None
            self.jobs.cancel()
            if self._load_pause is not None:
                self._load_pause.cancel()

        def ended(result: Store | Failure) -> None:
            if self._loading is loading:
                self._loading = None
                loading.callback(result)
            elif isinstance(result, Failure):
                self.disk_failed(result)

        loading: Deferred[Store] = Deferred(cancelled)
        self._loading = loading
        ensureDeferred(self._load(meta, loading, attempted)).addBoth(ended)
        return loading

    async def _load(self, meta: SnapshotMeta, loading: Deferred[Store], attempted: Attempted) -> Store:
        def check() -> None:
            if self._loading is not loading:
                raise CancelledError("another state is loaded")

        if self.damage is not None:
            self.jobs.current = None  # the new table may need its space
            self.jobs.remove_unused()
        store = Store(OverlayRecords)
        info = await self._calls.run(self._saved.commits.newest)
        check()
        if meta.index:
            if info is not None and info.meta.index != meta.index:
                info = None
            try:
                info = info or await self._ingest(meta, check, attempted)
                commit, store, base = await self.jobs.open(info)
            except CorruptData as error:
                check()
                if info is None:
                    if not error.path.endswith(snapshot_name(meta.index, meta.term)):
                        raise  # the new table is damaged, and the next one would be too
                    self.wrong_index = meta.index
                self.damage, self._lacks_commits = error, False
                self._on_damage(error)
                raise CancelledError("the engine is damaged") from error
            check()
            self._use(commit, base)
        self.damage, self._lacks_commits, self.wrong_index = None, False, 0
        self._note_snapshots()
        return checked(store, meta)

    async def _ingest(self, meta: SnapshotMeta, check: Callable[[], None], attempted: Attempted) -> SnapshotInfo:
        while True:
            with_file = await self._calls.run(partial(self._saved.snapshots.open_at, meta))
            with_file.close()
            check()
            self._log.info(
                "{node_id}: loading the snapshot at index {index} into the engine, {size_bytes} bytes",
                node_id=self._node_id,
                index=meta.index,
                size_bytes=with_file.info.size_bytes,
            )
            try:
                info = await self.jobs.ingest(with_file.info)
            except SnapshotFailed:
                # The snapshot is newer than all commits, so these are only in the way.
                self._calls.run(self._saved.remove_commits).addErrback(self.disk_failed)
                attempted(Failure())
                self._load_pause = deferLater(self._clock, self._retry_seconds)
                await self._load_pause
            else:
                check()
                attempted(None)
                return info

    # -- damage --------------------------------------------------------------------------------------------------

    @property
    def is_damaged(self) -> bool:
        return self.damage is not None

    def on_damage(self, listener: Callable[[CorruptData], None]) -> None:
        """Call ``listener`` when the state is lost. It must stop the use of the state, and cancel a load."""
        self._on_damage = listener

    def read_failed(self, error: BaseException) -> None:
        """The engine could not be read. Damage is reported once; any other error stops the node."""
        if not isinstance(error, CorruptData):
            self._fatal(error)
        elif self.damage is None and self._loading is None and not self._given_up:
            self.damage = error
            try:
                self._on_damage(error)
            except Exception as fault:  # the node might go on serving the damaged state
                self._fatal(fault)

    def _report_later(self, error: StorageError) -> Exception:
        # A reader may be in the middle of its work, so its request must not be interrupted from here.
        if not self._given_up and (self._read_report is None or not self._read_report.active()):
            self._read_report = self._clock.callLater(0, self.read_failed, error)
        unreadable = BaseUnreadable()
        unreadable.__context__ = error
        return unreadable
