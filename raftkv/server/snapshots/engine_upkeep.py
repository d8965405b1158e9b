"""Keeps a storage engine in order while the node runs: bounds the overlay, prefetches records, and repairs damage.

The only voter of a cluster has no other member to repair its engine from, so it exports snapshots for that.
"""

from collections.abc import Callable, Sequence
from typing import Final

from twisted.internet.defer import ensureDeferred
from twisted.logger import Logger

from raftkv.errors import Conflict, CorruptData, RaftKVError
from raftkv.kvstore.commit_chunks import overlay_of
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.ready import Role
from raftkv.server.snapshots.engine_state_store import EngineStateStore
from raftkv.server.snapshots.snapshotter import Snapshotter
from raftkv.server.state.state_machine import StateMachine

_PREFETCHED_ENTRIES: Final = 32
_THROTTLE_SECONDS: Final = 4.0  # the free part of a nearly full overlay would last so long at the allowed rate
_MAX_PAUSE_SECONDS: Final = 0.25


class EngineUpkeep:
    """A participant of the driver, on a node with an engine.

    :param overlay_bytes: returns the limit of the overlay.
    :param must_free_first: returns whether entries must wait until compacted records are freed.
    :param must_compact_first: returns whether a commit must wait until deleted records are compacted, given
        whether the log of the start is being replayed.
    :param quarantine: stops serving the state, and fetches that of another member.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        state_machine: StateMachine,
        snapshotter: Snapshotter,
        engine: EngineStateStore,
        overlay_bytes: Callable[[], int],
        must_free_first: Callable[[], bool],
        must_compact_first: Callable[[bool], bool],
        quarantine: Callable[[], None],
    ) -> None:
        self._node = node
        self._state_machine = state_machine
        self._snapshotter = snapshotter
        self._engine = engine
        self._overlay_limit = overlay_bytes
        self._overlay_bytes = overlay_bytes()
        self._must_free_first = must_free_first
        self._must_compact_first = must_compact_first
        self._quarantine = quarantine
        self._size_bytes = 0  # of the overlay, after the last slice of entries
        self._unavoidable_bytes = 0  # its size before the running commit, or after a long entry
        self._is_held = False  # whether entries wait for the end of the running commit
        state_machine.throttle = self._throttle
        snapshotter.must_wait = self._must_commit_wait
        # The entry was partly applied, so no request may see the state.
        state_machine.on_unreadable(lambda error: engine.read_failed(error.__context__ or error))
        engine.on_damage(self._damaged)

    def appended(self, entries: Sequence[Entry]) -> None:
        """Prefetch the records of entries that are applied soon."""
        store = self._state_machine.store
        for entry in entries:
            if entry.kind is EntryKind.COMMANDS and entry.index <= store.applied_index + _PREFETCHED_ENTRIES:
                self._engine.jobs.prefetch(overlay_of(store), entry.payload)

    def tick(self) -> None:
        """Commit a large overlay, and take care of the snapshot of the only voter."""
        engine, snapshotter = self._engine, self._snapshotter
        self._overlay_bytes = self._overlay_limit()
        if engine.damage is not None and snapshotter.is_only_voter and not engine.is_replacing:
            ensureDeferred(self._rebuild(engine.damage)).addErrback(engine.disk_failed)
        if not snapshotter.can_save:
            return
        # Also during a commit: under a full load one follows the other, and the log is kept until the next snapshot.
        if not snapshotter.is_replaying and self._is_export_due():
            # Its failures are logged, and a later tick repeats it.
            snapshotter.export(self._node.snapshot_index).addErrback(lambda failure: failure.trap(RaftKVError))
        if snapshotter.is_busy:
            return
        self._unavoidable_bytes = overlay_of(self._state_machine.store).size_bytes
        if self._unavoidable_bytes >= self._overlay_bytes // 2 and snapshotter.can_take:
            snapshotter.take_out_of_turn()

    def _must_commit_wait(self) -> bool:
        size_bytes = overlay_of(self._state_machine.store).size_bytes
        # Beyond the overlay that the node can have had, the log has entries that it never applied.
        return self._must_compact_first(self._snapshotter.is_replaying and size_bytes < 2 * self._overlay_bytes)

    def _is_export_due(self) -> bool:
        engine, snapshotter = self._engine, self._snapshotter
        if snapshotter.is_only_voter and snapshotter.is_export_due(engine.snapshot):
            return True
        # The last step of a change of the encryption key: commits do not replace the snapshot file.
        is_last_file = engine.snapshot_has_other_key and not engine.has_other_key
        return is_last_file and snapshotter.can_export and not snapshotter.has_failed

    # -- the overlay ---------------------------------------------------------------------------------------------

    def overlay_lacks_room(self) -> bool:
        """Return whether the overlay is full, and the disk has no space to commit it."""
        is_full = overlay_of(self._state_machine.store).size_bytes >= self._overlay_bytes
        return is_full and self._snapshotter.has_failed

    def _throttle(self) -> float:
        """Slow down writes that outrun a commit. If the commit hangs, apply nothing until it ends."""
        state_machine, snapshotter = self._state_machine, self._snapshotter
        if self._must_free_first() and not snapshotter.has_given_up:
            return _MAX_PAUSE_SECONDS
        size_bytes = overlay_of(state_machine.store).size_bytes
        growth_bytes, self._size_bytes = max(size_bytes - self._size_bytes, 0), size_bytes
        # No commit can free the changes of a long entry before its end.
        is_relief_near = snapshotter.is_busy and not (snapshotter.has_given_up or state_machine.store.is_applying)
        if not is_relief_near or state_machine.is_restoring or size_bytes < self._unavoidable_bytes:
            self._unavoidable_bytes, self._is_held = size_bytes, False
            return 0.0
        # One delete can exceed the limit many times. The writes after it get as much as in any other commit.
        free_bytes = max(self._overlay_bytes, self._unavoidable_bytes + self._overlay_bytes // 2) - size_bytes
        if free_bytes > self._overlay_bytes // 4:
            return 0.0
        if free_bytes < -self._overlay_bytes:
            self._hold()
            return _MAX_PAUSE_SECONDS
        return round(min(_THROTTLE_SECONDS * growth_bytes / max(free_bytes, 1), _MAX_PAUSE_SECONDS), 3)

    def _hold(self) -> None:
        if self._is_held:
            return
        self._is_held, node = True, self._node
        self._log.warn(
            "{node_id}: the changes since the last commit are twice their limit of {size_bytes} bytes "
            "({setting}, at most a sixteenth of the memory limit); entries wait for the commit",
            size_bytes=self._overlay_bytes,
            node_id=node.node_id,
            setting="raft.engineOverlayBytes",
        )
        if node.role is Role.LEADER and node.transferring_to is None:
            try:
                node.transfer_leadership(None)
            except Conflict as reason:
                self._log.debug("{node_id} remains the leader: {reason}", node_id=node.node_id, reason=reason)

    # -- damage --------------------------------------------------------------------------------------------------

    def _damaged(self, error: CorruptData) -> None:
        self._state_machine.suspend()
        if self._snapshotter.has_given_up:
            return
        self._log.error(
            "{node_id}: the engine is damaged: {reason}; the state is {what}",
            node_id=self._node.node_id,
            reason=error,
            what="rebuilt from snapshot and log" if self._snapshotter.is_only_voter else "fetched from the leader",
            alarm="engine_damaged",
        )
        self._quarantine()

    async def _rebuild(self, damage: CorruptData) -> None:
        """Replace the state by that of our own snapshot, or by an empty one, and apply the log again."""
        found = await self._engine.find_fallback()
        empty = SnapshotMeta(index=0, term=0, configuration=self._node.configuration, configuration_index=0)
        meta = found.meta if found else empty
        if meta.index < self._snapshotter.min_snapshot_index:
            raise CorruptData(damage.path, 0, "the engine is damaged, and no snapshot replaces it; restore a backup")
        await self._snapshotter.keep_only(meta)
        if not self._snapshotter.has_given_up:
            self._state_machine.rebuild(meta)
            self._node.apply_again(meta.index)
