"""Returns the disk space of deleted and overwritten values, once the history has forgotten them.

Deletes and compactions are small entries, so the length of the log never makes a snapshot due for them.
"""

from collections.abc import Callable
from typing import Final

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import SnapshotFailed
from raftkv.interfaces import IDisk, IStorage
from raftkv.kvstore import Store
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.node import RaftNode
from raftkv.server.snapshots.engine_state_store import EngineStateStore
from raftkv.server.snapshots.flat_lock import FlatLock
from raftkv.server.snapshots.snapshotter import Snapshotter

_IDLE_COMMITS: Final = 4  # in a row that free nothing; LMDB frees pages only with the third one
_OFFER_PAUSE_FACTOR: Final = 10  # snapshots for full members take a tenth of the time,
_MAX_OFFER_PAUSE_SECONDS: Final = 300.0  # unless the pause would be longer, or the state has shrunk
_SPARE_SHARE: Final = 8  # of the records' size, for the error of the estimate


class SpaceReclaimer:
    """A participant of the driver that saves a state again if it has become much smaller.

    :param engine: ``None`` without one.
    :param calls: runs blocking functions on the disk.
    :param reserve_bytes: what a member with a full disk is expected to have for a snapshot.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        store: Callable[[], Store],
        snapshotter: Snapshotter,
        engine: EngineStateStore | None,
        storage: IStorage,
        disk: IDisk,
        calls: BlockingCalls,
        seconds: Callable[[], float],
        reserve_bytes: int,
    ) -> None:
        self._reserve_bytes = reserve_bytes
        self._node = node
        self._store = store
        self._snapshotter = snapshotter
        self._settings = snapshotter.settings
        self._engine = engine
        self._storage = storage
        self._disk = disk
        self._calls = calls
        self._seconds = seconds
        self._working = FlatLock()
        self._begun_defragments = self._completed_defragment = 0
        self._next_seconds = 0.0
        self._next_offer_seconds = 0.0
        self._pause_end_seconds = 0.0  # after a long snapshot for an offer
        self._offered_keys = 0
        self._seen_count = 0  # of saved states
        self._finished_count = -1  # the same, when no more could be freed

    def tick(self) -> None:
        """Free space if that is worthwhile. Unless the disk is full, wait for a pause between the usual snapshots."""
        snapshotter, now = self._snapshotter, self._seconds()
        if snapshotter.taken != self._seen_count and not self._node.disk_is_full:
            self._next_seconds = now + self._settings.retry_seconds
        self._seen_count = snapshotter.taken
        if now < self._next_seconds or self._working.locked or not snapshotter.can_take:
            return
        if snapshotter.is_replaying and not self._node.disk_is_full:
            return
        if self._has_shrunk() or (self._is_wasteful() and snapshotter.taken != self._finished_count):
            self._working.run(lambda: ensureDeferred(self._reclaim())).addErrback(self._not_reclaimed)
        elif now >= self._next_offer_seconds and self._may_help_spared() and not self._pauses_offers():
            self._next_offer_seconds = now + self._settings.interval_seconds
            self._working.run(lambda: ensureDeferred(self._offer_state())).addErrback(self._not_reclaimed)

    def _pauses_offers(self) -> bool:
        return self._seconds() < self._pause_end_seconds and self._held_keys() >= 0.9 * self._offered_keys

    def _held_keys(self) -> int:
        return self._store().key_count + self._store().records.tombstones.size

    def _may_help_spared(self) -> bool:
        """A member that lacks memory decides itself whether a snapshot fits."""
        spared = self._node.spared_peers()
        return bool(spared) and (self._fits_into_reserve() or not set(spared).isdisjoint(self._node.short_of_memory))

    def _fits_into_reserve(self) -> bool:
        size_bytes = self._engine.copy_bytes if self._engine else self._snapshotter.states.size_bytes
        return (size_bytes or 0) < self._reserve_bytes

    async def _offer_state(self) -> None:
        """Send the present state to full followers. They get no entries, so no delete reaches them."""
        if self._store().applied_index > self._node.snapshot_index:
            began, self._offered_keys = self._seconds(), self._held_keys()
            await self._snapshotter.save_again()
            pause_seconds = _OFFER_PAUSE_FACTOR * (self._seconds() - began)
            self._pause_end_seconds = began + min(pause_seconds, _MAX_OFFER_PAUSE_SECONDS)
        if self._may_help_spared():
            self._snapshotter.send_at_least(self._node.snapshot_index)
            self._node.offer_snapshot_to_spared(to_full_disks=self._fits_into_reserve())

    def _has_shrunk(self) -> bool:
        forgotten_bytes, relief_bytes = self._snapshotter.forgotten_bytes, self._settings.relief_bytes
        if self._node.disk_is_full or self._snapshotter.has_failed:
            return forgotten_bytes > relief_bytes // 8
        least_bytes = max(2 * relief_bytes, (self._snapshotter.states.size_bytes or 0) // 4)
        return forgotten_bytes - self._storage.log_bytes() > least_bytes

    def _is_wasteful(self) -> bool:
        return self._engine is not None and self._engine.jobs.space.is_wasteful

    def _not_reclaimed(self, failure: Failure) -> None:
        # A lack of space has been logged, and a disk error stops the node.
        self._log.debug("no space was freed: {reason}", reason=failure.value)

    async def _reclaim(self) -> None:
        try:
            await self._save_until_lean()
            self._finished_count, self._pause_end_seconds = self._snapshotter.taken, 0.0
            await self._replace_export()
        finally:
            self._next_seconds = self._seconds() + self._settings.retry_seconds

    async def _save_until_lean(self) -> None:
        """Save the state. An engine frees space in several commits, and only after the earlier ones are removed."""
        if self._store().applied_index > self._node.snapshot_index or self._snapshotter.forgotten_bytes:
            await self._snapshotter.save_again()
        if (engine := self._engine) is None:
            return
        idle_count, least_bytes = 0, engine.jobs.disk_bytes
        while True:
            await engine.keep_newest()
            idle_count = 0 if engine.jobs.disk_bytes < least_bytes else idle_count + 1
            least_bytes = min(least_bytes, engine.jobs.disk_bytes)
            if not self._is_wasteful() or idle_count >= _IDLE_COMMITS:
                return
            await self._snapshotter.save_again()

    async def _replace_export(self) -> None:
        """An engine's snapshot file still has the forgotten values. Only the only voter needs a new one."""
        if self._engine is None:
            return
        if self._snapshotter.is_only_voter:
            await self._snapshotter.export(self._node.snapshot_index)
        else:
            await self._engine.remove_snapshots_before(self._node.snapshot_index)

    def defragment(self) -> Deferred[None]:
        """Leave one saved state without unused space, and the log after it.

        :return: fails with :exc:`raftkv.errors.SnapshotFailed`, which names the missing bytes, or as a snapshot does.
        """
        earlier = self._begun_defragments

        async def run() -> None:
            if self._completed_defragment <= earlier:  # otherwise one that began after this call has done its work
                self._begun_defragments += 1
                await self._defragment()
                self._completed_defragment = self._begun_defragments

        return self._working.run(lambda: ensureDeferred(run()))

    async def _defragment(self) -> None:
        snapshotter, engine = self._snapshotter, self._engine
        try:
            await snapshotter.keep_newest()  # the next steps may need this space
            await self._save_until_lean()
            if engine is not None:
                await snapshotter.keep_newest()
                await self._replace_export()
                await snapshotter.keep_newest()
                if await self._missing_bytes(engine.copy_bytes) > 0:
                    raise SnapshotFailed("no space for a copy of the engine's records")
                await snapshotter.save_again(before=engine.jobs.defragment_next)
                await engine.keep_newest()
            await snapshotter.keep_newest()
        except SnapshotFailed as error:
            store = self._store()
            state_bytes = sum(store.usage(namespace)[1] for namespace in store.accounts.namespaces())
            needed_bytes = max(state_bytes + store.replaced_bytes, engine.copy_bytes if engine else 0)
            if (missing_bytes := await self._missing_bytes(needed_bytes)) <= 0:
                raise
            raise SnapshotFailed(
                f"defragmenting writes the state again, and needs about {missing_bytes} more bytes of free disk space"
            ) from error

    async def _missing_bytes(self, size_bytes: int) -> int:
        return size_bytes + size_bytes // _SPARE_SHARE - await self._calls.run(self._disk.free_bytes)
