"""Decides when the state is saved, and compacts the log after that; a state store does the saving.

The order keeps the data safe: a snapshot is complete on disk before the log is compacted, and the log is compacted
before older snapshots are removed. :mod:`raftkv.snapshot` has the policy and the files.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, fail
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import Conflict, Fenced, InvariantViolation, RaftKVError, ShuttingDown, SnapshotFailed
from raftkv.interfaces import IStorage
from raftkv.kvstore import Store
from raftkv.kvstore.entry_execution import AppliedWork
from raftkv.kvstore.history import WrongHistory
from raftkv.kvstore.snapshot_chunks import LaterFormat, SnapshotError
from raftkv.persistence.log_record import HEADER_BYTES
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.messages import SnapshotMeta
from raftkv.raft.node import RaftNode
from raftkv.raft.progress import ProgressState
from raftkv.server.background_work import BackgroundWork
from raftkv.server.snapshots.flat_lock import FlatLock
from raftkv.server.snapshots.snapshot_schedule import SnapshotSchedule
from raftkv.server.snapshots.state_store import StateStore
from raftkv.server.snapshots.threshold_cost import ThresholdCost
from raftkv.server.state.state_machine import StateMachine
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_policy import MIN_LOG_BYTES, SnapshotRule, UnsavedLog, compaction_index, trailing_count

DISCARDED_AT_ONCE = 5_000  # records of a replaced store that are freed in one turn: a few milliseconds of work
_DISCARDED_BYTES = 64 * 1024 * 1024  # likewise, for large records
_STABLE_LOOK_SECONDS = 0.005  # between two checks whether the log on disk has reached a snapshot's index
_FORGOTTEN_AT_ONCE = 10_000  # entries of the log in memory that are freed in one turn
_LAST_SNAPSHOT_SECONDS = 5.0  # maximum time for a snapshot during a stop: some supervisors kill a process after 10 s
_RETRY_SECONDS = 5.0  # after an attempt that lacked space
_OVERDUE_SHARE = 1 / 3  # of a busy reactor's time, for a snapshot that the log has outgrown
_AWAITED_SHARE = 1 / 2  # for one that a caller waits for
_MAX_SHARE = 2 / 3
_MIN_TRAILING_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotSettings:
    """When snapshots are taken, and how much log is kept.

    :ivar interval_seconds: between two checks whether a snapshot is due.
    :ivar threshold_bytes: size of the changes since the last snapshot that makes the next one due; 0 for the default.
    :ivar min_log_bytes: the floor of the log's limit.
    :ivar trailing_entries: entries before a snapshot's index that stay in the log, for followers that lag slightly
        behind. Fewer stay if they are larger than the threshold.
    :ivar relief_bytes: like ``threshold_bytes``, if the disk is full or the node stops.
    """

    interval_seconds: float
    threshold_bytes: int
    min_log_bytes: int = MIN_LOG_BYTES
    trailing_entries: int = 1024
    relief_bytes: int = 1024 * 1024

    @property
    def retry_seconds(self) -> float:
        """The pause after an attempt that lacked space."""
        return min(_RETRY_SECONDS, self.interval_seconds)


class WrongState(NamedTuple):
    """A state that contradicts itself.

    :ivar snapshot: the file with the fault; ``None`` if the state has changed in memory.
    """

    snapshot: SnapshotMeta | None
    reason: str


class Snapshotter(Service):
    """The snapshots of one node. With a storage engine, each of them is a commit.

    :param background_work: loads a postponed history, and frees replaced states and compacted entries; stopped here.
    :param calls: runs blocking functions on the snapshot folder; started and stopped here.
    :param fatal: called with an error after which the node must stop.
    :param is_trusted: returns whether the state is known to be correct. If it is not, no snapshot is taken and the log
        is not compacted.
    :param compaction_limit: returns up to which index the log can be compacted, at most the given one.
    :ivar states: saves and loads the states.
    :ivar must_wait: returns whether a snapshot that no caller has asked for must wait for memory.
    :ivar taken: number of snapshots since the start; ``failed`` is the number of failed attempts.
    :ivar has_failed: whether the last attempt failed for lack of space; any other failure stops the node.
    :ivar has_given_up: whether it takes no more snapshots, because the node stops.
    :ivar wrong_state: found since the last load began; :mod:`raftkv.server.state.state_repair` replaces it.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        state_machine: Callable[[], StateMachine],
        storage: IStorage,
        states: StateStore,
        calls: BlockingCalls,
        clock: IReactorTime,
        background_work: BackgroundWork,
        settings: SnapshotSettings,
        fatal: Callable[[BaseException], None],
        is_trusted: Callable[[], bool],
        compaction_limit: Callable[[int], int],
    ) -> None:
        self.states = states
        self.must_wait: Callable[[], bool] = bool
        self.taken = 0
        self.failed = 0
        self.has_failed = False
        self.has_given_up = False
        self.wrong_state: WrongState | None = None
        self._loaded_meta: SnapshotMeta | None = None
        self._state_bytes = 0  # of the newest snapshot, before compression
        self._covered_work = AppliedWork()  # of the store, when that snapshot was captured
        self._covered_forgotten_bytes = 0  # likewise
        self._cost = ThresholdCost(node_id=node.node_id, seconds=clock.seconds)
        self._is_lean = False  # only one snapshot and the log after it are left
        self._relief_seconds = 0.0  # earliest time of the next snapshot because of a full disk
        self._node = node
        self._state_machine = state_machine
        self._storage = storage
        self._directory = states.states
        self._calls = calls
        self._clock = clock
        self._settings = settings
        self._fatal = fatal
        self._is_trusted: Callable[[], bool] = lambda: self.wrong_state is None and is_trusted()
        self._may_forget = compaction_limit
        self._compacted_index = 0  # of the log on disk; the log in memory may follow later
        self._schedule = SnapshotSchedule(node=node, seconds=clock.seconds, interval_seconds=settings.interval_seconds)
        self._next_look: IDelayedCall | None = None
        self._background_work = background_work
        self._waiting: tuple[Deferred[None], IDelayedCall] | None = None  # a captured state waits for the log on disk
        self._postponed: Deferred[None] | None = None  # a snapshot that waits for the end of a long entry
        self._idle: list[Deferred[None]] = []
        self._exporting = FlatLock()
        self._min_sent_index = 0
        self._recovered_index = node.last_index
        self._receivers: set[str] = set()  # members that catch up from a snapshot of this node
        self._next_take = self._next_export = 0.0  # the earliest times after a lack of space

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        raised = {"snapshot_failed": self.has_failed, "engine_damaged": self.states.is_damaged}
        return [name for name, is_raised in raised.items() if is_raised]

    def counters(self) -> dict[str, float]:
        """Return counters for the metrics."""
        return {"snapshots_taken": self.taken, "snapshots_failed": self.failed}

    def status(self) -> dict[str, int]:
        """Return figures for the node's status."""
        hourly_bytes = self._cost.bytes_per_hour()
        return {"costly_snapshot_bytes_per_hour": hourly_bytes} if hourly_bytes else {}

    # -- life ----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Start to check in each interval, when it is this node's turn."""
        super().startService()
        self._calls.start()
        self._look_later()
        self.states.start()

    def _look_later(self) -> None:
        wait = self._schedule.seconds_until_turn(self._state_machine().store.cluster_time_ms)
        self._next_look = self._clock.callLater(wait, self._look_again)

    def _look_again(self) -> None:
        self._next_look = None
        try:
            self.look()
        except Exception as error:
            self._fatal(error)
        else:
            self._look_later()

    def stopService(self) -> Deferred[None]:
        """Cancel a running snapshot; fires when nothing runs any more."""
        super().stopService()
        return ensureDeferred(self._stop())

    async def take_last(self) -> None:
        """Take or finish a snapshot before a stop, so that the next start has little to replay.

        It is cancelled if it takes too long, since the log contains everything. Call it when no more requests are
        served.
        """
        if self.has_given_up:
            return
        self.states.hurry()
        if not self.is_busy:
            is_short = self._storage.log_bytes() < self._settings.relief_bytes
            if is_short or not self.states.is_quick(self._state_machine().store):
                return
            self._take_quietly()
        limit = self._clock.callLater(_LAST_SNAPSHOT_SECONDS, self.cancel)
        await self.when_idle()
        if limit.active():
            limit.cancel()

    async def _stop(self) -> None:
        await self.give_up()
        await self.states.stop()
        await self._calls.stop()

    def give_up(self) -> Deferred[None]:
        """Cancel a running snapshot, and take no more; fires when it has ended.

        Used for a stop, and at once when the node has failed: its state may then contain entries that are in no log,
        and must not be kept.
        """
        self.has_given_up = True
        if self._next_look is not None:
            self._next_look.cancel()
            self._next_look = None
        self._background_work.stop()
        self._stop_waiting()
        self.states.give_up()
        return self.when_idle()

    # -- taking --------------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Take a snapshot if one is due and it is this node's turn."""
        if not self.can_take:
            return
        store, node = self._state_machine().store, self._node
        is_new = min(store.applied_index, node.stable_index) > node.snapshot_index
        # Only a successful snapshot ends the alarm, so retry as soon as the disk has space.
        is_due = (self.has_failed and not node.disk_is_full) or self._rule(self._state_bytes).is_due(self._unsaved())
        if self._schedule.may_take(store.cluster_time_ms, is_due=is_new and is_due):
            self._take_periodic()

    def tick(self) -> None:
        """Note the members that receive a snapshot, and take one that is overdue; called by the driver."""
        node, storage = self._node, self._storage
        self._receivers.update(name for name, peer in node.progress().items() if peer.state is ProgressState.SNAPSHOT)
        if self.can_take and not self.has_failed and self._is_overdue():
            applied_index = self._state_machine().store.applied_index
            # A node that catches up would save each part of the log.
            is_behind = 2 * storage.log_bytes_behind(applied_index) > storage.log_bytes()
            if applied_index > node.snapshot_index and not is_behind:
                self._take_periodic()

    def _rule(self, state_bytes: int) -> SnapshotRule:
        settings = self._settings
        return SnapshotRule(
            threshold_bytes=settings.threshold_bytes, state_bytes=state_bytes, min_log_bytes=settings.min_log_bytes
        )

    def _unsaved(self) -> UnsavedLog:
        store, storage = self._state_machine().store, self._storage
        work = store.applied_work.since(self._covered_work)
        return UnsavedLog(
            entries=store.applied_index - self._node.snapshot_index,
            size_bytes=storage.log_bytes() - storage.log_bytes_behind(store.applied_index),
            change_bytes=work.change_bytes + HEADER_BYTES * work.change_entries,
            operations=work.operations,
        )

    def _is_overdue(self) -> bool:
        rule = self._rule(self._state_bytes)
        return not self.is_replaying and rule.is_overdue(self._unsaved(), self._schedule.turn())

    def _share(self) -> float:
        least = _AWAITED_SHARE if self._exporting.locked else _OVERDUE_SHARE if self._is_overdue() else 0.0
        # With a fixed share, the replay after a crash would grow with the time that a snapshot takes.
        fill = self._rule(self._state_bytes).replay_fill(self._unsaved())
        return least and max(least, min(_OVERDUE_SHARE * fill, _MAX_SHARE))

    def _take_periodic(self) -> None:
        note = partial(self._cost.note, rule=self._rule(self._state_bytes), log=self._unsaved())
        self.take(may_wait=True).addCallbacks(lambda info: note(size_bytes=info.size_bytes), self._note_refusal)

    def take_out_of_turn(self) -> None:
        """Take a snapshot now, unless one has just failed for lack of space."""
        if self._clock.seconds() >= self._next_take:
            self.take(may_wait=True).addErrback(self._note_refusal)

    @property
    def is_replaying(self) -> bool:
        """Whether the log of the start is still being applied. Work that can wait would delay that."""
        return self._state_machine().store.applied_index < min(self._recovered_index, self._node.last_index)

    @property
    def can_save(self) -> bool:
        """Whether the node has a state that may be saved."""
        return not (self.has_given_up or self._state_machine().is_restoring) and self._is_trusted()

    @property
    def can_take(self) -> bool:
        """Whether a snapshot that is due may begin now."""
        return not self.is_busy and self.can_save and not self.must_wait()

    @property
    def is_writing(self) -> bool:
        """Whether files are being written that compete with the log for space."""
        return self.is_busy or self.states.is_writing

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot is being taken."""
        return self.states.is_busy or self._waiting is not None or self._postponed is not None

    @property
    def expected_bytes(self) -> int | None:
        """Approximate maximum size of a snapshot of the current state: that of the newest one and of the log since;
        ``None`` if unknown.
        """
        size_bytes = self.states.size_bytes if self._node.snapshot_index else 0  # the log then has the whole state
        return None if size_bytes is None else size_bytes + self._storage.log_bytes()

    @property
    def settings(self) -> SnapshotSettings:
        """When snapshots are taken."""
        return self._settings

    @property
    def forgotten_bytes(self) -> int:
        """Size of the values that the history has lost since the newest snapshot."""
        return self._state_machine().store.forgotten_bytes - self._covered_forgotten_bytes

    def when_idle(self) -> Deferred[None]:
        """Fire when no snapshot is being taken, whatever its result."""
        idle: Deferred[None] = Deferred()
        if self.is_busy:
            self._idle.append(idle)
        else:
            idle.callback(None)
        return idle

    def _ended(self, result: SnapshotInfo | Failure) -> SnapshotInfo | Failure:
        idle, self._idle = self._idle, []
        for waiter in idle:
            waiter.callback(None)
        return result

    def found(self, index: int) -> None:
        """Take another snapshot if the newest one is damaged, of the same state if necessary.

        :param index: of the newest snapshot that is valid; 0 if there is none.
        """
        if index < self._node.snapshot_index and not self.is_busy:
            self._log.warn(
                "{node_id}: the snapshot at index {index} is damaged; another is taken",
                node_id=self._node.node_id,
                index=self._node.snapshot_index,
            )
            self._take_quietly(renews=True)

    def free_disk_space(self) -> None:
        """Free space on a full disk: keep only the newest snapshot and the log after it, then take another one.

        Called repeatedly while the disk is full. Older snapshots are kept only in case the newest is damaged, and that
        one is verified first.
        """
        if self.has_given_up or self.is_busy or not self._is_trusted():
            return
        if not self._is_lean:
            self.tidy()
        elif self._storage.log_bytes() >= self._settings.relief_bytes and self._clock.seconds() >= self._relief_seconds:
            store, node = self._state_machine().store, self._node
            if min(store.applied_index, node.stable_index) > node.snapshot_index:
                self._relief_seconds = self._clock.seconds() + self._settings.interval_seconds
                self._take_quietly()

    def _take_quietly(self, *, renews: bool = False) -> None:
        self.take(renews=renews).addErrback(self._note_refusal)

    def _note_refusal(self, failure: Failure) -> None:
        # The failure has already been logged, or has stopped the node.
        self._log.debug("no snapshot: {reason}", reason=failure.value)

    def take(self, *, renews: bool = False, may_wait: bool = False) -> Deferred[SnapshotInfo]:
        """Take a snapshot of the current state.

        Entries may be applied before they are on our disk, and a slow disk may never catch up completely. So the state
        is captured now, and written once the log on disk has reached it: a snapshot is never ahead of the log.

        :param renews: whether it may replace the newest snapshot by one of the same state.
        :param may_wait: whether it is refused if a long entry postpones it, and :attr:`must_wait` holds after that.
        :return: fires with its description when it is complete on disk; fails with :exc:`raftkv.errors.Conflict` if a
            snapshot is being taken or restored, or nothing has changed since the last one.
        """
        store = self._state_machine().store
        index = store.applied_index
        term = self._node.term_at(index)
        refused: Deferred[SnapshotInfo] = Deferred()
        if self.has_given_up:
            refused.errback(ShuttingDown())
            return refused
        if not self._is_trusted():
            refused.errback(Fenced())
            return refused
        if self.is_busy or self._state_machine().is_restoring:
            refused.errback(Conflict("a snapshot is being taken or restored already"))
            return refused
        if store.is_applying:
            self._postponed = Deferred()
            return self._postponed.addCallback(self._take_after_entry, renews, may_wait).addBoth(self._postponed_ended)
        newest = self._node.snapshot_index
        if index < newest or (index == newest and not renews) or not index or term is None:
            refused.errback(Conflict(f"no entries have been applied since the snapshot at index {newest}"))
            return refused
        configuration, configuration_index = self._node.committed_configuration(index)
        meta = SnapshotMeta(
            index=index, term=term, configuration=configuration, configuration_index=configuration_index
        )
        try:
            view, revision = self.states.capture(store), store.revision
        except WrongHistory:
            return fail(self._not_taken(Failure()))

        def write(_: None) -> Deferred[SnapshotInfo]:
            return self.states.write(view, meta, revision, self._share)

        def give_up(failure: Failure) -> Failure:
            view.close()
            return failure

        taking: Deferred[SnapshotInfo] = self._when_stable(index).addCallbacks(write, give_up)
        taking.addCallback(self._took, store.applied_work, store.forgotten_bytes)
        return taking.addErrback(self._not_taken).addBoth(self._ended)

    def take_postponed(self) -> None:
        """A long entry has ended: take the snapshot that was requested in its middle, if any."""
        if self._postponed is not None:
            postponed, self._postponed = self._postponed, None
            postponed.callback(None)

    def _take_after_entry(self, _: None, renews: bool, may_wait: bool) -> Deferred[SnapshotInfo]:
        if may_wait and self.must_wait():  # the entry may have been a delete that has filled the memory
            raise Conflict("the snapshot waits for memory")
        return self.take(renews=renews)

    def _postponed_ended(self, result: SnapshotInfo | Failure) -> SnapshotInfo | Failure:
        return result if self.is_busy else self._ended(result)

    def _when_stable(self, index: int) -> Deferred[None]:
        stable: Deferred[None] = Deferred()
        self._fire_when_stable(index, stable)
        return stable

    def _fire_when_stable(self, index: int, stable: Deferred[None]) -> None:
        if self._node.stable_index >= index:
            self._waiting = None
            stable.callback(None)
        else:
            self._waiting = (stable, self._clock.callLater(_STABLE_LOOK_SECONDS, self._fire_when_stable, index, stable))

    def _stop_waiting(self) -> None:
        if self._postponed is not None:
            postponed, self._postponed = self._postponed, None
            postponed.errback(CancelledError("the snapshot was given up"))
        if self._waiting is not None:
            (stable, call), self._waiting = self._waiting, None
            call.cancel()
            stable.errback(CancelledError("the snapshot was given up"))

    def _took(self, info: SnapshotInfo, work: AppliedWork, forgotten_bytes: int) -> SnapshotInfo:
        self.taken += 1
        self._covered_forgotten_bytes = forgotten_bytes
        self._covered_work, self._state_bytes = work, info.raw_bytes
        index = info.meta.index
        self._log.info(
            "{node_id}: {what} at index {index}, revision {revision}, {size_bytes} bytes",
            what=self.states.noun,
            node_id=self._node.node_id,
            index=index,
            revision=info.revision,
            size_bytes=info.size_bytes,
        )
        if index > self._node.snapshot_index:
            self._node.snapshot_taken(index)
            self._storage.snapshot_taken(index)
        self.has_failed = False
        self.tidy()
        return info

    def _not_taken(self, failure: Failure) -> Failure:
        if failure.check(SnapshotError, WrongHistory):
            source = self._loaded_meta if failure.check(WrongHistory) else None
            self.wrong_state = self.wrong_state or WrongState(source, str(failure.value))
            return Failure(Fenced())
        if failure.check(SnapshotFailed):
            self._next_take = self._clock.seconds() + self._settings.retry_seconds
        return self._did_not_take(failure)

    def _did_not_take(self, failure: Failure) -> Failure:
        self.failed += 1
        error = failure.value
        if not isinstance(error, SnapshotFailed):
            # A disk error, or a state that cannot be encoded: the node must stop.
            self._disk_failed(failure)
            return failure
        # The incomplete file has no name yet, and the log still contains everything.
        self.has_failed = True
        self._log.warn("{node_id}: {reason}", node_id=self._node.node_id, reason=error)
        self.tidy()  # removes older snapshots, so that there is space for the next attempt
        return failure

    def _disk_failed(self, failure: Failure) -> None:
        if failure.check(CancelledError, ShuttingDown):
            return  # the node is stopping, or the state was replaced
        assert failure.value is not None  # for mypy: a failure always holds an exception
        self._fatal(failure.value)

    # -- snapshot files for members, backups and the archive -----------------------------------------------------

    @property
    def is_only_voter(self) -> bool:
        """Whether no other member is sure to have the state."""
        configuration = self._node.configuration
        return configuration.voters | configuration.outgoing_voters == {self._node.node_id}

    @property
    def can_export(self) -> bool:
        """Whether no export runs, and none has just failed."""
        return not self._exporting.locked and self._clock.seconds() >= self._next_export

    def is_export_due(self, newest: SnapshotInfo | None) -> bool:
        """Return whether the log after the newest snapshot file is incomplete, or long compared with that file."""
        index, size_bytes = (newest.meta.index, newest.raw_bytes) if newest else (0, 0)
        if index >= self._node.snapshot_index or not self.can_export:
            return False
        is_long = self._storage.log_bytes_behind(index) >= self._rule(size_bytes).limit_bytes
        return is_long or self._is_short or index < self.min_snapshot_index

    def send_at_least(self, index: int) -> None:
        """Note that a member needs a snapshot with this index or a later one."""
        self._min_sent_index = index

    def export(self, index: int = 0) -> Deferred[SnapshotInfo]:
        """Provide a valid snapshot file that the log continues; fails with a :exc:`raftkv.errors.RaftKVError`.

        :param index: an applied entry that it must include.
        """
        return self._exporting.run(lambda: ensureDeferred(self._export(index))).addErrback(self._not_exported)

    def save_again(self, before: Callable[[], object] = bool) -> Deferred[SnapshotInfo]:
        """Take a snapshot even if nothing has changed; fails like :meth:`export`, whose source it would replace.

        :param before: called when no other snapshot is in the way.
        """

        async def save() -> SnapshotInfo:
            while self.is_busy:
                await self.when_idle()
            before()
            return await self.take(renews=True)

        return self._exporting.run(lambda: ensureDeferred(save())).addErrback(self._not_exported)

    async def _export(self, index: int) -> SnapshotInfo:
        index = max(index, self.min_snapshot_index, self._min_sent_index)
        saved: SnapshotInfo | None = None
        while (info := await self._export_saved(index, saved)) is None:
            saved = await (self.when_idle() if self.is_busy else self.take(renews=True))
        return info

    async def _export_saved(self, index: int, saved: SnapshotInfo | None) -> SnapshotInfo | None:
        is_written = False

        def may_write() -> None:
            nonlocal is_written
            if not self._is_trusted():
                raise CancelledError("the state is being replaced")
            if self._clock.seconds() < self._next_export:
                raise SnapshotFailed("the last snapshot of the engine has failed a moment ago")
            is_written = True

        try:
            info = await self.states.export(index, saved=saved, before_writing=may_write)
        except SnapshotFailed:
            if is_written:
                self._next_export = self._clock.seconds() + self._settings.retry_seconds
                self._did_not_take(Failure())
            raise
        if is_written:
            if self._next_export > self._next_take:  # the last failure was that of an export
                self.has_failed = False
            self.tidy()
        return info

    def _not_exported(self, failure: Failure) -> Failure:
        if failure.check(RaftKVError):
            return failure
        self._disk_failed(failure)
        if self.has_given_up:
            return Failure(ShuttingDown())
        is_replaced = self._is_trusted() and not self.states.is_damaged
        return Failure(Conflict("the snapshot was cancelled: the state was replaced") if is_replaced else Fenced())

    # -- compacting the log --------------------------------------------------------------------------------------

    def tidy(self) -> None:
        """Compact the log, then remove superfluous snapshots."""
        if self._directory.keyring.is_rotating:
            self.remove_other_keys()
            return
        # If only the newest is kept, verify it first: it may have been written long ago.
        listing = self._directory.list_verified if self._is_short else self._directory.list
        self._calls.run(listing).addCallback(self._cut_log).addErrback(self._disk_failed)

    def remove_other_keys(self) -> Deferred[None]:
        """Like :meth:`tidy`, but if the newest snapshot has the active key, keep only it and the log after it.

        :return: fires when the keyring knows the remaining files.
        """
        return ensureDeferred(self._remove_other_keys()).addErrback(self._disk_failed)

    async def _remove_other_keys(self) -> None:
        snapshots = await self._calls.run(self._directory.list_verified)
        if not self.states.is_replacing:
            has_active_key = bool(snapshots) and snapshots[0].key_id == self._directory.keyring.keys.active
            self._keep(snapshots, only_newest=has_active_key and not self.states.has_other_key)
        await self.states.finish_rotation(is_trusted=self._is_trusted())
        # Also without entries to remove: an idle log changes its key only now, and removes its empty segment.
        await self._until_compacted()

    def end_segment(self) -> Deferred[int | None]:
        """Let the log continue in a new file; fires as :meth:`raftkv.interfaces.IStorage.end_segment` describes."""
        if self.has_given_up:
            return fail(ShuttingDown())
        ended: Deferred[int | None] = Deferred()
        self._storage.end_segment(ended.callback)
        return ended

    async def keep_newest(self) -> None:
        """Keep only the newest snapshot, and the log that it or the archive lacks; returns when that is on disk."""
        snapshots = await self._calls.run(self._directory.list_verified)
        if not self.states.is_replacing:
            self._keep(snapshots, only_newest=True)
        await self._calls.run(bool)  # queued after the removal of the snapshots
        await self._until_compacted()

    async def _until_compacted(self) -> None:
        if not self.has_given_up:
            compacted: Deferred[None] = Deferred()
            self._storage.compact(0, partial(compacted.callback, None))
            await compacted

    @property
    def _is_short(self) -> bool:
        return self._node.disk_is_full or self.has_failed

    def _cut_log(self, snapshots: Sequence[SnapshotInfo]) -> None:
        if not self.states.is_replacing:
            self._keep(snapshots, only_newest=False)
        self.states.remove_unused(is_trusted=self._is_trusted())

    def _keep(self, snapshots: Sequence[SnapshotInfo], *, only_newest: bool) -> None:
        if not self.running or not self._is_trusted():
            return
        self._is_lean = self._is_short
        is_short = self._is_short or only_newest
        if not snapshots:
            return
        kept = 1 if is_short else self.states.max_kept
        keeps_several = kept > 1
        previous = (snapshots[1].meta.index if len(snapshots) > 1 else 0) if keeps_several else None
        self._state_bytes = snapshots[0].raw_bytes
        snapshot_index = min(snapshots[0].meta.index, self._node.snapshot_index)
        trailing_entries = trailing_count(
            snapshot_index=snapshot_index,
            max_entries=0 if is_short else self._settings.trailing_entries,
            max_bytes=max(self._rule(self._state_bytes).due_bytes, _MIN_TRAILING_BYTES),
            bytes_after=self._storage.log_bytes_behind,
        )
        index = compaction_index(
            snapshot_index=snapshot_index, previous_snapshot_index=previous, trailing_entries=trailing_entries
        )
        if not is_short:
            index = self._hold_for_receivers(index)
        if self.is_only_voter and self.states.fallback_index is not None:
            index = min(index, self.states.fallback_index)
        index = self._may_forget(index)
        if index >= self._node.first_index:
            self._compacted_index = max(self._compacted_index, index)
            self._storage.compact(index)
            # Freeing half a million entries at once would block the reactor.
            self._background_work.add(partial(self._forget_some, index))
        self._calls.run(partial(self._directory.prune, kept)).addErrback(self._disk_failed)

    def _hold_for_receivers(self, index: int) -> int:
        """Return up to which index the log can be compacted, at most ``index``, while members catch up.

        A transfer can last for several snapshots. Without the log after it, the member would need the next one.
        """
        state_bytes = max(self._state_bytes, self.states.size_bytes or 0)
        max_bytes = self._rule(state_bytes).held_bytes
        needed = {
            name: max(peer.match_index, self.min_snapshot_index)
            for name, peer in self._node.progress().items()
            if name in self._receivers and peer.match_index < index
        }
        self._receivers = {name for name, after in needed.items() if self._storage.log_bytes_behind(after) <= max_bytes}
        return min([index, *(needed[name] for name in self._receivers)])

    def _forget_some(self, index: int) -> bool:
        # If a snapshot was installed in the meantime, its entries are gone already.
        self._node.compact(min(index, self._node.first_index + _FORGOTTEN_AT_ONCE - 1))
        return self._node.first_index <= index

    # -- a state that is not to be trusted -------------------------------------------------------------------------

    def cancel(self) -> None:
        """Give up a snapshot that is being taken."""
        self._stop_waiting()
        self.states.cancel()

    @property
    def min_snapshot_index(self) -> int:
        """The smallest index of a snapshot that the log can continue from."""
        return max(self._node.first_index - 1, self._compacted_index)

    def keep_only(self, meta: SnapshotMeta) -> Deferred[None]:
        """Remove all other snapshots. The log must be able to continue from this one."""
        if meta.index < self.min_snapshot_index:
            raise InvariantViolation(
                f"the log begins after {self.min_snapshot_index}, the snapshot ends at {meta.index}"
            )
        self.cancel()
        return self.states.keep_only(meta)

    # -- restoring -----------------------------------------------------------------------------------------------

    def load(self, meta: SnapshotMeta, *, keeps_state: bool = True) -> Deferred[Store]:
        """Read a snapshot into a new store; can be cancelled.

        :param keeps_state: ``False`` to free the present records first, since both states do not fit into memory.
        """
        # A running snapshot is older than the installed one, and would keep the old state in memory.
        self.cancel()
        self._min_sent_index = self._covered_forgotten_bytes = 0
        is_first = self._state_machine().store.applied_index == 0
        self.wrong_state, self._loaded_meta = None, meta
        load = partial(self.states.load, meta, is_first=is_first, attempted=self._load_attempted)
        loading = load() if keeps_state or is_first else self._free_records().addCallback(lambda _: load())
        return loading.addCallbacks(self._loaded, self._not_loaded)

    def _free_records(self) -> Deferred[None]:
        self._log.info("{node_id} frees its state first, since it lacks the memory for two", node_id=self._node.node_id)
        store = self._state_machine().store
        portion = self._discarded_at_once(store)
        freed: Deferred[None] = Deferred()

        def step() -> bool:
            is_more_left = store.discard_records(portion)
            if not is_more_left and not freed.called:
                freed.callback(None)
            return is_more_left

        self._background_work.add(step)
        return freed

    def _loaded(self, store: Store) -> Store:
        self._covered_work = store.applied_work
        self._background_work.add(partial(self._load_history, store, self._loaded_meta))
        return store

    def _load_history(self, store: Store, meta: SnapshotMeta | None) -> bool:
        try:
            return store.load_history()
        except WrongHistory as error:
            if meta is self._loaded_meta:
                self.note_wrong_snapshot(error)
            return False

    def _not_loaded(self, failure: Failure) -> Deferred[Store]:
        if not failure.check(SnapshotError) or failure.check(LaterFormat):
            return fail(failure)
        self.note_wrong_snapshot(failure.value)
        return Deferred()  # the node has no state until the repair cancels this load

    def note_wrong_snapshot(self, error: object) -> WrongState:
        """Note that the snapshot of the last load is wrong; return :attr:`wrong_state`."""
        self.wrong_state = self.wrong_state or WrongState(self._loaded_meta, str(error))
        return self.wrong_state

    def _load_attempted(self, failure: Failure | None) -> None:
        if failure is None:
            self.has_failed = False
        else:
            self._did_not_take(failure)

    def discard(self, store: Store) -> None:
        """Free a replaced store in steps: a million records at once would block the reactor."""
        self._background_work.add(partial(store.discard, self._discarded_at_once(store)))

    def _discarded_at_once(self, store: Store) -> int:
        records = _DISCARDED_BYTES * max(store.key_count, 1) // max(self._state_bytes, 1)
        return min(records + 1, DISCARDED_AT_ONCE)
