"""The snapshotter of a node with a storage engine: commits replace the periodic snapshots.

For Raft and the log, a commit is a snapshot. A snapshot file is exported only for another member, a backup or an
archive, and by the only voter of a cluster, which has no other way to repair a damaged engine.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredLock, ensureDeferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from raftkv.engine.commit_files import EngineCommit
from raftkv.engine.engine_directory import SavedStates
from raftkv.engine.table_base import TableBase
from raftkv.errors import CorruptData, Fenced, RaftKVError, ShuttingDown, SnapshotFailed, StorageError
from raftkv.kvstore import Store
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords, overlay_of
from raftkv.kvstore.feature_levels import ENCRYPTION_LEVEL
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.server.snapshots.engine_jobs import EngineEnvironment, EngineJobs
from raftkv.server.snapshots.snapshotter import DISCARDED_AT_ONCE, Snapshotter
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_format import SnapshotHead

_KEPT_COMMITS: Final = 2
_PREFETCHED_ENTRIES: Final = 32
_THROTTLE_SECONDS: Final = 4.0  # the free part of a nearly full overlay would last so long at the allowed rate
_MAX_PAUSE_SECONDS: Final = 0.25
_RETRY_SECONDS: Final = 5.0  # after a job that lacked space; at most one snapshot interval
_CATCH_UP_SECONDS: Final = 3600.0  # for how long the log after an exported snapshot is kept for followers that need it


class EngineSnapshotter(Snapshotter):
    """The commits and snapshots of one node. Further arguments are those of :class:`Snapshotter`.

    :param overlay_bytes: the limit of the overlay.
    :param make_id: returns a new random id, as hex.
    :param quarantine: stops serving the state, and fetches that of another member.
    """

    _WHAT = "commit"

    def __init__(
        self,
        environment: EngineEnvironment,
        *,
        saved: SavedStates,
        cluster_id: str,
        overlay_bytes: int,
        make_id: Callable[[], str],
        quarantine: Callable[[], None],
        **arguments: Any,
    ) -> None:
        super().__init__(directory=saved.commits, **arguments)
        self._settings = replace(self._settings, max_snapshots=_KEPT_COMMITS)
        self._jobs = EngineJobs(
            environment,
            saved=saved,
            calls=self._calls,
            clock=self._clock,
            make_id=make_id,
            disk_failed=self._disk_failed,
        )
        self._saved = saved
        self._cluster_id = cluster_id
        self._overlay_bytes = overlay_bytes
        self._quarantine = quarantine
        self._is_committing = False
        self._lacks_commits = False  # they were removed, and the state is about to be replaced
        self._was_overlay_full = False
        self._feature_level = 0  # at the last tick
        self._free_bytes = overlay_bytes  # of the overlay, after the last slice of entries
        self._loading: Deferred[Store] | None = None
        self._load_pause: Deferred[None] | None = None
        self._damage: CorruptData | None = None
        self._read_report: IDelayedCall | None = None
        self._exporting = DeferredLock()
        self._snapshot: SnapshotInfo | None = None  # the newest file
        self._min_sent_index = 0
        self._held_index, self._held_until = 0, 0.0
        self._retry_seconds = min(_RETRY_SECONDS, self._settings.interval_seconds)
        self._next_commit = self._next_export = 0.0  # the earliest times after failures

    def startService(self) -> None:
        super().startService()
        self._jobs.start()
        self._state_machine().throttle = self._throttle
        self._note_snapshots()

    async def _stop(self) -> None:
        await self.give_up()
        await self._jobs.stop()
        await self._calls.stop()

    def give_up(self) -> Deferred[None]:
        super().give_up()
        self._jobs.cancel()
        if self._read_report is not None and self._read_report.active():
            self._read_report.cancel()
        return self.when_idle()

    def cancel(self) -> None:
        super().cancel()
        if self._loading is None:  # a load has cancelled all other jobs
            self._jobs.cancel()

    def engine_status(self) -> dict[str, int]:
        return {
            "commit_index": self._jobs.current.info.meta.index if self._jobs.current else 0,
            "overlay_bytes": overlay_of(self._state_machine().store).size_bytes,
            "disk_bytes": self._jobs.disk_bytes,
        }

    # -- commits -------------------------------------------------------------------------------------------------

    @property
    def is_busy(self) -> bool:
        return self._is_committing or super().is_busy

    @property
    def is_writing(self) -> bool:
        return self.is_busy or self._jobs.is_busy

    @property
    def expected_bytes(self) -> int | None:
        # A compaction or an export may write all records again.
        own_bytes = None if self._loading else super().expected_bytes
        return None if own_bytes is None else own_bytes + self._jobs.disk_bytes

    @property
    def _takes_long(self) -> bool:
        return False

    @property
    def _is_short(self) -> bool:
        return self._lacked_room or (self._node.disk_is_full and not self._was_overlay_full)

    def is_overlay_full(self) -> bool:
        is_full = overlay_of(self._state_machine().store).size_bytes >= self._overlay_bytes
        if is_full and not self._was_overlay_full:
            self._log.warn(
                "{node_id}: the changes since the last commit have reached {setting}; the disk counts as full",
                node_id=self._node.node_id,
                setting="raft.engineOverlayBytes",
            )
        self._was_overlay_full = is_full
        return is_full

    def _throttle(self) -> float:
        """Slow down writes that outrun a commit, so that a bulk load is not refused."""
        state_machine = self._state_machine()
        free_bytes = self._overlay_bytes - overlay_of(state_machine.store).size_bytes
        growth_bytes, self._free_bytes = max(self._free_bytes - free_bytes, 0), free_bytes
        if not self.is_busy or free_bytes > self._overlay_bytes // 4 or self._given_up or state_machine.is_restoring:
            return 0.0
        if state_machine.store.is_applying:
            return 0.0  # no commit can free the changes of a long entry before its end
        return round(min(_THROTTLE_SECONDS * growth_bytes / max(free_bytes, 1), _MAX_PAUSE_SECONDS), 3)

    def soft_state_changed(self, state: object) -> None:
        """Nothing to do."""

    def appended(self, entries: Sequence[Entry]) -> None:
        """Prefetch the records of entries that are applied soon; called by the driver."""
        store = self._state_machine().store
        for entry in entries:
            if entry.kind is EntryKind.COMMANDS and entry.index <= store.applied_index + _PREFETCHED_ENTRIES:
                self._jobs.prefetch(overlay_of(store), entry.payload)

    def tick(self) -> None:
        """Commit a large overlay, and take care of the snapshot of the only voter; called by the driver."""
        state_machine, now = self._state_machine(), self._clock.seconds()
        self._note_level(state_machine.store.feature_level)
        if self._damage is not None and self._is_only_voter and not (self._lacks_commits or self._loading):
            ensureDeferred(self._rebuild(self._damage)).addErrback(self._disk_failed)
        if self._given_up or self.is_busy or state_machine.is_restoring or not self._is_trusted():
            return
        if self._is_only_voter and not self._exporting.locked and now >= self._next_export and self._is_export_due():
            # Its failures are logged, and a later tick repeats it.
            self.export(self._node.snapshot_index).addErrback(lambda failure: failure.trap(RaftKVError))
        if overlay_of(state_machine.store).size_bytes >= self._overlay_bytes // 2 and now >= self._next_commit:
            self._take_quietly()

    def _note_level(self, level: int) -> None:
        if self._feature_level < level == ENCRYPTION_LEVEL:
            self._log.warn(
                "{node_id}: a member has turned encryption on; while it encrypts, this node cannot catch up from its "
                "snapshots, because {setting} is not memory",
                node_id=self._node.node_id,
                setting="raft.engine",
            )
        self._feature_level = level

    def _capture(self, store: Store) -> CommitView:
        return CommitView(store)

    def _write(self, view: CommitView, meta: SnapshotMeta, revision: int) -> Deferred[SnapshotInfo]:
        head = SnapshotHead(cluster_id=self._cluster_id, meta=meta, revision=revision)
        return ensureDeferred(self._commit(view, head))

    async def _commit(self, view: CommitView, head: SnapshotHead) -> SnapshotInfo:
        self._is_committing = True
        try:
            if self._lacks_commits:
                view.close()
                raise CancelledError("the state is being replaced")
            commit, base = await self._jobs.commit(view, head)
        except CorruptData as error:
            self._damaged(error)
            raise CancelledError("the engine is damaged") from error
        except SnapshotFailed:
            self._next_commit = self._clock.seconds() + self._retry_seconds
            raise
        finally:
            self._is_committing = False
        self._use(commit, base)
        for unused in view.overlay.renew(base):
            if not self._given_up:
                self._background_work.add(partial(unused.discard, DISCARDED_AT_ONCE))
        return commit.info

    def _use(self, commit: EngineCommit, base: TableBase) -> None:
        self._jobs.current, self._newest_bytes = commit, commit.info.size_bytes
        base.failed = self._read_failed

    def _cut_log(self, snapshots: Sequence[SnapshotInfo]) -> None:
        if self._loading is None and not self._lacks_commits:
            super()._cut_log(snapshots)
            if self._is_trusted():
                self._calls.run(partial(self._saved.snapshots.prune, 1)).addErrback(self._disk_failed)
        self._jobs.remove_unused()

    def _limit_compaction(self, index: int) -> int:
        if self._is_only_voter:
            index = min(index, self._snapshot.meta.index if self._snapshot else 0)
        if self._clock.seconds() < self._held_until and not self._is_short:
            # Export and transfer last for several commits. Without this, the follower would need the next snapshot.
            slowest = min([peer.match_index for peer in self._node.progress().values()], default=index)
            index = min(index, self._held_index if self._exporting.locked else max(self._held_index, slowest))
        return super()._limit_compaction(index)

    # -- snapshot files ------------------------------------------------------------------------------------------

    @property
    def _is_only_voter(self) -> bool:
        configuration = self._node.configuration
        return configuration.voters | configuration.outgoing_voters == {self._node.node_id}

    def _is_export_due(self) -> bool:
        """Return whether the log after the newest snapshot is incomplete, or long compared with that snapshot."""
        index, size_bytes = (self._snapshot.meta.index, self._snapshot.raw_bytes) if self._snapshot else (0, 0)
        if index >= self._node.snapshot_index:
            return False
        is_long = self._storage.log_bytes_behind(index) >= max(self._settings.threshold_bytes, size_bytes // 4)
        return is_long or self._is_short or index < self.min_snapshot_index

    def _note_snapshots(self) -> None:
        def found(snapshots: Sequence[SnapshotInfo]) -> None:
            self._snapshot = next(iter(snapshots), None)

        self._calls.run(self._saved.snapshots.list).addCallbacks(found, self._disk_failed)

    def found(self, index: int) -> None:
        """Nothing to do: the snapshot may be older than the commit, and :meth:`export` replaces a damaged one."""

    def send_at_least(self, index: int) -> None:
        self._min_sent_index = index

    def export(self, index: int = 0) -> Deferred[SnapshotInfo]:
        """Provide a valid snapshot that the log continues; fails with a :exc:`raftkv.errors.RaftKVError`.

        :param index: an applied entry that it must include.
        """
        return self._exporting.run(lambda: ensureDeferred(self._export(index))).addBoth(self._export_ended)

    async def _export(self, index: int) -> SnapshotInfo:
        index = max(index, self.min_snapshot_index, self._min_sent_index)
        self._held_index, self._held_until = self.min_snapshot_index, self._clock.seconds() + _CATCH_UP_SECONDS
        if self._snapshot is not None and self._snapshot.meta.index >= index:
            self._snapshot = await self._calls.run(self._saved.snapshots.newest)
        if self._snapshot is None or self._snapshot.meta.index < index:
            while (commit := self._jobs.current) is None or commit.info.meta.index < index:
                await (self.when_idle() if self.is_busy else self.take(renews=True))
            self._snapshot = await self._write_snapshot(commit)
        self._held_index = self._snapshot.meta.index
        return self._snapshot

    async def _write_snapshot(self, commit: EngineCommit) -> SnapshotInfo:
        if self._given_up or self._loading or self._lacks_commits or not self._is_trusted():
            raise CancelledError("the state is being replaced")
        if self._clock.seconds() < self._next_export:
            raise SnapshotFailed("the last snapshot of the engine has failed a moment ago")
        facts = {"node_id": self._node.node_id, "index": commit.info.meta.index}
        self._log.info("{node_id}: writing a snapshot of the commit at index {index}", **facts)
        try:
            info = await self._jobs.export(commit)
        except SnapshotFailed:
            self._next_export = self._clock.seconds() + self._retry_seconds
            self._did_not_take(Failure())
            raise
        self._log.info("{node_id}: snapshot at index {index}, {size_bytes} bytes", size_bytes=info.size_bytes, **facts)
        if self._next_export > self._next_commit:  # the last failure was that of an export
            self.has_failed = self._lacked_room = False
        self.tidy()
        return info

    def _export_ended(self, result: SnapshotInfo | Failure) -> SnapshotInfo | Failure:
        if not isinstance(result, Failure) or result.check(RaftKVError):
            return result
        if isinstance(result.value, CorruptData):
            self._damaged(result.value)
        else:
            self._disk_failed(result)
        return Failure(ShuttingDown() if self._given_up else Fenced())

    # -- loading a state -----------------------------------------------------------------------------------------

    @property
    def is_loading_engine(self) -> bool:
        return self._loading is not None or self._lacks_commits

    def keep_only(self, meta: SnapshotMeta) -> Deferred[None]:
        self.cancel()
        self._lacks_commits = True
        return super().keep_only(meta)

    def _remove_others(self, meta: SnapshotMeta) -> None:
        if meta.index:
            self._saved.snapshots.keep_only(meta)
        self._saved.remove_commits()

    def load(self, meta: SnapshotMeta) -> Deferred[Store]:
        """Open a commit, or else create it from the snapshot. If the commit is damaged, the load is cancelled."""

        def cancelled(_: object) -> None:
            self._loading = None
            self._jobs.cancel()
            if self._load_pause is not None:
                self._load_pause.cancel()

        def ended(result: Store | Failure) -> None:
            if self._loading is loading:
                self._loading = None
                loading.callback(result)
            elif isinstance(result, Failure):
                self._disk_failed(result)

        self.cancel()
        loading: Deferred[Store] = Deferred(cancelled)
        self._loading = loading
        ensureDeferred(self._load(meta, loading)).addBoth(ended)
        return loading

    async def _load(self, meta: SnapshotMeta, loading: Deferred[Store]) -> Store:
        def check() -> None:
            if self._loading is not loading:
                raise CancelledError("another state is loaded")

        if self._damage is not None:
            self._jobs.current = None  # the new table may need its space
            self._jobs.remove_unused()
        store = Store(OverlayRecords)
        info = await self._calls.run(self._saved.commits.newest)
        check()
        if meta.index:
            if info is None or info.meta.index != meta.index:
                info = await self._ingest(meta, check)
            try:
                commit, store, base = await self._jobs.open(info)
            except CorruptData as error:
                check()
                self._state_machine().suspend()
                self._damage, self._lacks_commits = None, False
                self._damaged(error)
                raise CancelledError("the engine is damaged") from error
            check()
            self._use(commit, base)
        self._damage, self._lacks_commits, self._min_sent_index = None, False, 0
        self._note_snapshots()
        return self._check(store, meta)

    async def _ingest(self, meta: SnapshotMeta, check: Callable[[], None]) -> SnapshotInfo:
        while True:
            with_file = await self._calls.run(partial(self._saved.snapshots.open_at, meta))
            with_file.close()
            check()
            self._log.info(
                "{node_id}: loading the snapshot at index {index} into the engine, {size_bytes} bytes",
                node_id=self._node.node_id,
                index=meta.index,
                size_bytes=with_file.info.size_bytes,
            )
            try:
                info = await self._jobs.ingest(with_file.info)
            except SnapshotFailed:
                # The snapshot is newer than all commits, so these are only in the way.
                self._calls.run(self._saved.remove_commits).addErrback(self._disk_failed)
                self._did_not_take(Failure())
                self._load_pause = deferLater(self._clock, self._retry_seconds)
                await self._load_pause
            else:
                check()
                self.has_failed = self._lacked_room = False
                return info

    # -- damage --------------------------------------------------------------------------------------------------

    @property
    def is_engine_damaged(self) -> bool:
        return self._damage is not None

    def _read_failed(self, error: StorageError) -> Exception:
        # A reader may be in the middle of its work, so its request must not be interrupted from here.
        if not self._given_up and (self._read_report is None or not self._read_report.active()):
            self._read_report = self._clock.callLater(0, self._damaged, error)
        unreadable = BaseUnreadable()
        unreadable.__context__ = error
        return unreadable

    def apply_failed(self, error: BaseUnreadable) -> None:
        """A command could not read the engine. The state is incomplete, so no request may see it."""
        self._damaged(error.__context__ or error)

    def _damaged(self, error: BaseException) -> None:
        if not isinstance(error, CorruptData):
            self._fatal(error)
        elif self._damage is None and self._loading is None and not self._given_up:
            self._damage = error
            self._log.error(
                "{node_id}: the engine is damaged: {reason}; the state is {what}",
                node_id=self._node.node_id,
                reason=error,
                what="rebuilt from snapshot and log" if self._is_only_voter else "fetched from the leader",
                alarm="engine_damaged",
            )
            self._state_machine().suspend()
            self._quarantine()

    async def _rebuild(self, damage: CorruptData) -> None:
        """Replace the state by that of our own snapshot, or by an empty one, and apply the log again."""
        self._lacks_commits = True
        found = await self._calls.run(self._saved.snapshots.newest)
        empty = SnapshotMeta(index=0, term=0, configuration=self._node.configuration, configuration_index=0)
        meta = found.meta if found else empty
        if meta.index < self.min_snapshot_index:
            raise CorruptData(damage.path, 0, "the engine is damaged, and no snapshot replaces it; restore a backup")
        await self.keep_only(meta)
        if not self._given_up:
            self._state_machine().rebuild(meta)
            self._node.apply_again(meta.index)
