"""Replaces a state that came from a wrong snapshot, or whose records do not match its own digest.

A wrong snapshot has valid checksums, so it is found only when it is loaded. The node then serves nothing, but continues
to vote and to store the log. It rebuilds the state from an older snapshot and its log. If it lacks these,
:mod:`~raftkv.server.state.resync` fetches the leader's state. See ``docs/decisions/state-digest.md``.
"""

from collections.abc import Callable, Coroutine
from functools import partial
from math import inf
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import CorruptData, RaftKVError
from raftkv.interfaces import IDisk
from raftkv.offline.backup_file import check_snapshot
from raftkv.persistence.data_directory import SNAPSHOT_FOLDER
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.messages import SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.server.snapshots.engine_state_store import EngineStateStore
from raftkv.server.snapshots.snapshotter import Snapshotter, WrongState
from raftkv.server.state.quarantine import Quarantine
from raftkv.server.state.state_machine import StateMachine
from raftkv.snapshot.snapshot_directory import SnapshotDirectory, snapshot_name

_ALARM_SECONDS: Final = 300.0  # after a repair, which may be too quick for any monitoring


class StateRepair:
    """The repairs of one node; called in the driver's turns.

    :param engine: ``None`` without one. An engine treats a wrong snapshot like its other damage.
    :param checkpoint: proposes an entry without commands.
    :param fatal: called with an error after which the node must stop.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        state_machine: StateMachine,
        snapshotter: Snapshotter,
        engine: EngineStateStore | None,
        quarantine: Quarantine,
        disk: IDisk,
        directory: SnapshotDirectory,
        calls: BlockingCalls,
        seconds: Callable[[], float],
        checkpoint: Callable[[], None],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._node = node
        self._state_machine = state_machine
        self._snapshotter = snapshotter
        self._engine = engine
        self._quarantine = quarantine
        self._disk = disk
        self._directory = directory
        self._calls = calls
        self._seconds = seconds
        self._checkpoint = checkpoint
        self._fatal = fatal
        self._lost: WrongState | None = None  # until the state is replaced
        self._is_rebuilding = False  # from this node's own files
        self._alarm_until = -inf
        self._is_checking = False
        self._checked = {0}  # indexes of the snapshots that members could not load
        self._unusable_index = 0  # of one of them that is wrong, until another snapshot replaces it
        self._has_sent_wrong = False  # a snapshot of the present state
        state_machine.on_restored(self._restored)
        if engine is None:
            state_machine.on_unreadable(lambda error: self._lose(snapshotter.note_wrong_snapshot(error)))

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return ["snapshot_wrong"] if self._lost or self._seconds() < self._alarm_until else []

    def tick(self) -> None:
        """Begin the repair of a fault that was found since the last tick."""
        wrong = self._snapshotter.wrong_state
        if wrong is not None and wrong is not self._lost:
            self._lose(wrong)

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        def failed(failure: Failure) -> None:
            if failure.check(RaftKVError):  # the node stops, or lacks space
                self._log.debug("a repair is given up for now: {reason}", reason=failure.value)
            elif failure.value is not None:
                self._fatal(failure.value)

        ensureDeferred(work).addErrback(failed)

    def _raise_alarm(self, reason: object, remedy: str) -> None:
        self._alarm_until = self._seconds() + _ALARM_SECONDS
        self._log.error(
            "{node_id}: {reason}; {what}",
            node_id=self._node.node_id,
            reason=reason,
            what=remedy,
            alarm="snapshot_wrong",
        )

    # -- this node's state ---------------------------------------------------------------------------------------

    @property
    def is_rebuilding(self) -> bool:
        """Whether the node is using its own files, and so needs no state from the leader."""
        return self._is_rebuilding

    @property
    def is_lost(self) -> bool:
        """Whether the node has no state at all, rather than one that differs from the majority's."""
        return self._lost is not None or self._snapshotter.states.is_damaged

    @property
    def wrong_index(self) -> int:
        """The index of the snapshot that has made the node lose its state; 0 if there is none."""
        if self._engine is not None:
            return self._engine.wrong_index
        return self._lost.snapshot.index if self._lost and self._lost.snapshot else 0

    def _lose(self, wrong: WrongState) -> None:
        self._lost, self._is_rebuilding = wrong, True
        self._state_machine.suspend()
        self._quarantine.state_lost()
        self._run(self._rebuild(wrong))

    async def _rebuild(self, wrong: WrongState) -> None:
        snapshotter, index, path = self._snapshotter, 0, f"{self._disk.root}/{SNAPSHOT_FOLDER}"
        reason = f"the state in memory is wrong: {wrong.reason}"
        if wrong.snapshot is not None:
            index, path = wrong.snapshot.index, f"{path}/{snapshot_name(wrong.snapshot.index, wrong.snapshot.term)}"
            reason = f"the snapshot at index {index} is wrong: {wrong.reason}"
        found = await self._calls.run(partial(self._directory.newest, before=index or self._node.last_applied + 1))
        empty = SnapshotMeta(index=0, term=0, configuration=self._node.configuration, configuration_index=0)
        meta = found.meta if found else empty
        if snapshotter.wrong_state is not wrong or snapshotter.has_given_up:
            self._is_rebuilding = False  # the leader has sent a newer snapshot meanwhile
        elif meta.index >= snapshotter.min_snapshot_index:
            self._raise_alarm(reason, "the state is rebuilt from an older snapshot and the log")
            self._state_machine.rebuild(meta)
            self._node.apply_again(meta.index)
            await self._remove(index)
        elif snapshotter.is_only_voter:
            raise CorruptData(path, 0, f"{reason}; no older snapshot replaces it, so restore a backup")
        else:
            # The file stays until it is replaced. Without it, a restart would take the log for damaged, and not vote.
            self._raise_alarm(reason, "the state is fetched from the leader")
            self._is_rebuilding = False

    def _restored(self, index: int) -> None:
        if self._is_rebuilding:
            self._quarantine.state_rebuilt()
        if self._lost and self._lost.snapshot and self._lost.snapshot.index < index:
            self._run(self._remove(self._lost.snapshot.index))
        self._lost, self._is_rebuilding, self._has_sent_wrong = None, False, False
        self._checked, self._unusable_index = {0}, 0

    async def _remove(self, index: int) -> None:
        await self._calls.run(partial(self._directory.remove_at, index))

    # -- snapshots that a member could not load --------------------------------------------------------------------

    def may_send(self, wrong_index: int) -> bool:
        """Return whether a member can get a snapshot now; otherwise it has to ask again.

        The fault may be the member's own, so this node acts only on its own check of the file.

        :param wrong_index: of the snapshot that the member could not load; 0 for none.
        """
        if not self._is_checking and (self._unusable_index or wrong_index not in self._checked):
            self._is_checking = True
            self._run(self._check_and_replace(wrong_index))
        return not (self._is_checking or self._unusable_index)

    async def _check_and_replace(self, index: int) -> None:
        store = self._state_machine.store
        try:
            if not self._unusable_index:
                self._checked.add(index)
                fault = await self._calls.run(partial(self._fault_of, index))
                if fault is not None and store is self._state_machine.store and not self._state_machine.is_restoring:
                    self._found_wrong(*fault)
            elif store.applied_index <= (unusable := self._unusable_index):
                self._checkpoint()  # so that the next snapshot has another index
            else:
                await self._snapshotter.export(unusable + 1)
                await self._remove(unusable)
                self._unusable_index = 0
        finally:
            self._is_checking = False

    def _fault_of(self, index: int) -> tuple[SnapshotMeta, CorruptData] | None:
        """Check the snapshot at an index, if this node has one. Blocks."""
        for info in self._directory.list():
            if info.meta.index == index:
                try:
                    check_snapshot(self._disk, info, self._directory.keyring)
                except CorruptData as error:
                    return info.meta, error
        return None

    def _found_wrong(self, snapshot: SnapshotMeta, error: CorruptData) -> None:
        """Keep the state the first time, since it may be the only copy. After the second, the fault is in the state."""
        if not self._has_sent_wrong or self._snapshotter.is_only_voter:
            self._has_sent_wrong, self._unusable_index = True, snapshot.index
            self._raise_alarm(f"the snapshot at index {snapshot.index} is wrong: {error.reason}", "another is taken")
        elif self._engine is not None:
            self._engine.read_failed(error)
        else:
            self._snapshotter.wrong_state = WrongState(snapshot, error.reason)
