"""Monitors the free space of the disk, and reports to the core how much the log can use.

It checks periodically, and at once when the log has used half of the space that the last check found. It refills the
reserve when there is enough space. It rejects no writes and frees no space: the core decides which node should lead,
and which writes are accepted.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.errors import ShuttingDown
from raftkv.interfaces import IDisk, IStorage
from raftkv.persistence.disk_reserve import DiskReserve
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.disk_condition import LogRoom, Room
from raftkv.raft.node import RaftNode

_SPARE_SHARE: Final = 8  # share of the reserve that must stay free when it is refilled
_KEPT_SHARE: Final = 16  # share of a segment that is kept for entries without commands, which are always appended
_OTHERS_BYTES: Final = 1024 * 1024 * 1024  # more than other files are likely to grow between two checks
_LEAST_OTHERS_BYTES: Final = 16 * 1024 * 1024  # however small a snapshot is expected
_PLENTY: Final = 4  # times that; with so much space, the log cannot use up the rest before the next check


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The result of one check.

    :ivar free_bytes: free space on the disk.
    :ivar is_whole: whether the reserve is complete.
    :ivar log_bytes: number of bytes that the log can write without more disk space.
    :ivar kept_bytes: the log's part of the reserve.
    """

    free_bytes: int
    is_whole: bool
    log_bytes: int
    kept_bytes: int = 0


def look(disk: IDisk, storage: IStorage, reserve: DiskReserve, others_bytes: int = 0) -> DiskSpace:
    """Check the disk, and refill the reserve if there is enough space. Blocks.

    :param others_bytes: space that must remain for files that are being written.
    """
    is_whole = reserve.is_whole or reserve.fill(spare_bytes=reserve.size_bytes // _SPARE_SHARE + others_bytes)
    # Read the log's space before the free space. If a segment is allocated in between, its space is missing in both
    # numbers instead of counted twice.
    log_bytes = storage.room_bytes()
    return DiskSpace(disk.free_bytes(), is_whole, log_bytes, reserve.log_bytes)


class DiskSpaceMonitor:
    """Checks at each election timeout, when the reserve was used, and when the log has used half of the space that the
    last check found; called in the driver's turns.

    The space that is reported to the core is guaranteed to the log: the rest of its segment, its part of the reserve,
    and the free space minus the space that other files may use until the next check.

    :param calls: runs blocking functions.
    :param look: returns the state of the disk; blocks. Its argument is ``others_bytes`` of :func:`look`.
    :param log_bytes: returns how much the log can write without more disk space.
    :param reserve: the reserve on the disk.
    :param segment_bytes: size of the next allocation of the log; with twice as much, space counts as sufficient again.
    :param batch_bytes: maximum size of one write of the log.
    :param snapshot_in_progress: returns whether a snapshot is being written.
    :param snapshot_bytes: returns its approximate size; ``None`` if unknown. Twice as much is left for it.
    :param snapshot_lacks_room: returns whether the last snapshot failed for lack of space.
    :param free_disk_space: called after each check that found too little space; frees some if possible.
    :param wake: requests a turn of the driver.
    :param fatal: called with a disk error.
    :param election_ticks: between two checks.
    :param overlay_lacks_room: returns whether an engine's overlay is full, and its commit has failed for lack of space.
    """

    _log = Logger()

    def __init__(
        self,
        *,
        node: RaftNode,
        calls: BlockingCalls,
        look: Callable[[int], DiskSpace],
        log_bytes: Callable[[], int],
        reserve: DiskReserve,
        segment_bytes: int,
        batch_bytes: int,
        snapshot_in_progress: Callable[[], bool],
        snapshot_bytes: Callable[[], int | None],
        snapshot_lacks_room: Callable[[], bool],
        free_disk_space: Callable[[], None],
        wake: Callable[[], None],
        fatal: Callable[[BaseException], None],
        election_ticks: int,
        overlay_lacks_room: Callable[[], bool],
    ) -> None:
        self._overlay_lacks_room = overlay_lacks_room
        self._node = node
        self._calls = calls
        self._look = look
        self._log_bytes = log_bytes
        self._reserve = reserve
        self._segment_bytes = segment_bytes
        self._batch_bytes = batch_bytes
        self._snapshot_in_progress = snapshot_in_progress
        self._snapshot_bytes = snapshot_bytes
        self._snapshot_lacks_room = snapshot_lacks_room
        self._relieve = free_disk_space
        self._wake = wake
        self._fatal = fatal
        self._election_ticks = election_ticks
        self._ticks = 0
        self._level = Room.AMPLE
        self._looking = False
        self._is_stale = False  # whether the running check is outdated
        self._free_bytes = 0  # as reported to the core
        self._counts_free = (
            False  # whether the reported space includes free space, because nothing else is being written
        )

    def begin(self) -> None:
        """Report the space that the log already has, before the first check."""
        self._node.note_room(self._level, self._budget(self._at_once(), self._level))

    def check_log_room(self) -> None:
        """Report at once if the log has used a part of the reserve, and start a check.

        The thread that checks may be busy with a snapshot for a while, in which the log could use up the rest.
        """
        if self._level is Room.NONE:
            return
        if not self._reserve.is_whole:
            self._take_at_once()
            self._begin_to_look()
        elif self._node.wants_look:
            self._begin_to_look()

    def tick(self) -> None:
        """Check at the first tick and then at each election timeout, unless a check is still running."""
        if self._counts_free and self._snapshot_in_progress():
            if not self._has_plenty:  # the check may have to wait for the snapshot
                self._take_at_once(free_bytes=self._unused_bytes)
            self._begin_to_look()
        elif self._ticks % self._election_ticks == 0:
            self._begin_to_look()
        else:
            self.check_log_room()
        self._ticks += 1

    @property
    def _has_plenty(self) -> bool:
        """Whether there is enough for all that the log and other files can take until the next check returns."""
        return self._free_bytes >= _PLENTY * _OTHERS_BYTES and not self._node.wants_look

    @property
    def _unused_bytes(self) -> int:
        """The free space of the last check that the log has not used since; the log may be allocating a segment."""
        return max(0, self._node.room_left_bytes - self._reserve.log_bytes - self._segment_bytes)

    def _begin_to_look(self) -> None:
        if not self._looking:
            self._looking = True
            self._node.begin_look()
            # The reserve must not take back the space of the snapshot that would allow to compact the log.
            is_lent = self._level is Room.NONE and self._snapshot_in_progress()
            others_bytes = self._most_others_write() if is_lent else 0
            self._calls.run(partial(self._look, others_bytes)).addCallbacks(self._found, self._failed)

    def _take_at_once(self, *, free_bytes: int = 0) -> None:
        """Report the space that is known without a check: the segment, the reserve, and the given free space."""
        self._is_stale = self._looking
        self._node.begin_look()
        found = replace(self._at_once(), free_bytes=free_bytes)
        self._take(found, self._level if found.is_whole else Room.NONE)

    def _at_once(self) -> DiskSpace:
        return DiskSpace(0, self._reserve.is_whole, self._log_bytes(), self._reserve.log_bytes)

    def _found(self, found: DiskSpace) -> None:
        self._looking = False
        if self._is_stale:  # space could be counted twice
            self._is_stale = False
            self._begin_to_look()
            return
        level = Room.NONE if self._overlay_lacks_room() else self._judge(found)
        if level is not Room.NONE and self._falls_short(found, level):
            # There is space for the next segment, but not for an entry that waits. A snapshot may allow to compact the
            # log, and it can use the part of the reserve that is not the log's.
            self._calls.run(self._reserve.release).addErrback(self._failed)
            level = Room.NONE
        # A waiting entry comes first: the delete that makes the snapshot smaller may be behind it.
        if level is Room.NONE and found.kept_bytes and self._snapshot_lacks_room() and not self._node.holds_entry_back:
            self._give_up_for_a_snapshot(found)
        else:
            self._take(found, level)

    def _give_up_for_a_snapshot(self, found: DiskSpace) -> None:
        """Leave the log's part of the reserve to the next snapshot, since without one the log is never compacted.

        The core is notified first. This part is released only if no pending write counts on it. The reported
        space of a nearly full segment is raised to the minimum, but a negative one stays: otherwise another segment
        would count as promised.
        """
        least_bytes = self._segment_bytes // _KEPT_SHARE if found.log_bytes >= 0 else found.log_bytes
        self._take(replace(found, log_bytes=max(found.log_bytes, least_bytes), kept_bytes=0), Room.NONE)
        if not self._node.has_overdrawn:
            self._calls.run(partial(self._reserve.release, found.kept_bytes)).addErrback(self._failed)

    def _take(self, found: DiskSpace, level: Room) -> None:
        is_new = level is not self._level or level is Room.NONE or self._node.wants_look
        if level is not self._level:
            self._report(level, found)
        self._level, self._free_bytes = level, found.free_bytes
        self._node.note_room(level, self._budget(found, level))
        if is_new:
            self._wake()
        if level is Room.NONE:
            self._relieve()

    def _judge(self, found: DiskSpace) -> Room:
        if not (found.is_whole and self._reserve.is_whole):  # it may have been used since the check
            return Room.NONE
        needed_bytes = self._segment_bytes * (1 if self._level is Room.AMPLE else 2)
        return Room.SCARCE if found.free_bytes < needed_bytes else Room.AMPLE

    def _falls_short(self, found: DiskSpace, level: Room) -> bool:
        """Return whether the log needs more than there is.

        Not while writes are pending, which may take less than estimated, and not while a snapshot is written: the space
        that is kept for it is not missing, and the snapshot may free some.
        """
        if self._snapshot_in_progress():
            return False
        budget = self._budget(found, level)
        return budget is not None and found.log_bytes >= 0 and self._node.lacks_room_within(budget)

    def _budget(self, found: DiskSpace, level: Room) -> LogRoom | None:
        """Return the space for the log until the next check; ``None`` for no limit, if there is no reserve.

        On a full disk, free space is left for the snapshot that allows to compact the log.
        """
        if not self._reserve.size_bytes:
            return None
        self._counts_free = level is not Room.NONE and not self._snapshot_in_progress()
        free_bytes = 0
        if level is not Room.NONE:
            spared_bytes = self._reserve.size_bytes // _SPARE_SHARE if self._counts_free else self._most_others_write()
            free_bytes = max(0, found.free_bytes - spared_bytes)
        return LogRoom(
            begun_bytes=found.log_bytes - self._segment_bytes // _KEPT_SHARE,
            more_bytes=found.kept_bytes + free_bytes,
            segment_bytes=self._segment_bytes,
            batch_bytes=self._batch_bytes,
        )

    def _most_others_write(self) -> int:
        expected_bytes = self._snapshot_bytes()
        if expected_bytes is None:
            return _OTHERS_BYTES
        return min(_OTHERS_BYTES, max(_LEAST_OTHERS_BYTES, 2 * expected_bytes))

    def _report(self, level: Room, found: DiskSpace) -> None:
        facts = {"node_id": self._node.node_id, "size_bytes": found.free_bytes}
        if level is Room.NONE:
            self._log.warn(
                "{node_id}: the disk is full: {size_bytes} bytes are left, the reserve needs {limit}; this node "
                "refuses writes that need space",
                limit=self._reserve.size_bytes,
                **facts,
            )
        elif level is Room.SCARCE:
            self._log.warn(
                "{node_id}: {size_bytes} bytes are left on the disk; the log needs {limit} next",
                limit=self._segment_bytes,
                **facts,
            )
        else:
            self._log.info("{node_id}: there is space on the disk again: {size_bytes} bytes", **facts)

    def _failed(self, failure: Failure) -> None:
        if not failure.check(ShuttingDown):
            assert failure.value is not None  # for mypy: a failure always holds an exception
            self._fatal(failure.value)
