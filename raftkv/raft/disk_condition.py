"""The condition of a server's own disk: how much space is left for the log, and whether writes stall. A full
memory counts as a full disk.

The driver measures the free space, and this module subtracts the space that the log has used since. ``election``,
``leadership`` and ``replication`` handle a full or stalled disk.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from raftkv.raft.messages import Entry, EntryKind

_OVERHEAD_BYTES: Final = 96  # largest overhead of a record in the log file, with its map of zeros
_MAP_SHARE: Final = 2048  # and one more byte for so many bytes of payload
_SEGMENT_HEADER_BYTES: Final = 512
_PLENTY_BYTES: Final = 256 * 1024 * 1024  # more than one message can append; below it, entries are counted one by one
_NEVER: Final = 1 << 62


class Room(IntEnum):
    """How much space a disk has. Of two servers, the one with the smaller value should lead.

    The values are part of the protocol, in the responses to heartbeats.
    """

    AMPLE = 0
    SCARCE = 1  #: the next segment of the log would not fit
    NONE = 2  #: only the reserve is left


class Memory(IntEnum):
    """How much memory a server has. The values are part of the protocol, too."""

    AMPLE = 0
    FULL = 1  #: it counts as ``Room.NONE``, but the server still follows the log
    EXHAUSTED = 2  #: the server must not grow any more, and gets only the entries that need it


@dataclass(frozen=True, slots=True)
class LogRoom:
    """The space for a log, which allocates whole segments even for small entries.

    :ivar begun_bytes: space left in the current segment; negative if more than that is waiting to be written.
    :ivar more_bytes: disk space for further segments; negative if the disk is full.
    :ivar segment_bytes: size of a segment.
    :ivar batch_bytes: the largest batch. If a batch does not fit, the end of the segment stays empty. A larger entry
        gets its own segment, which is larger by the size of the entry.
    """

    begun_bytes: int
    more_bytes: int
    segment_bytes: int
    batch_bytes: int

    @classmethod
    def of_bytes(cls, size_bytes: int) -> LogRoom:
        """Return space for a number of bytes of records, without further segments."""
        return cls(size_bytes, 0, 1, _NEVER)

    @property
    def is_exceeded(self) -> bool:
        """Whether more space was used than there was."""
        return self.more_bytes < 0

    @property
    def size_bytes(self) -> int:
        """The total, for comparisons."""
        return self.begun_bytes + self.more_bytes

    def without(self, payload_bytes: int) -> LogRoom:
        """Return the remaining space after an entry."""
        record_bytes = _record_bytes(payload_bytes)
        if record_bytes <= self.batch_bytes:
            return self.without_bytes(record_bytes)
        left_bytes = self.more_bytes - self.segment_bytes - _SEGMENT_HEADER_BYTES - record_bytes
        return LogRoom(self.segment_bytes, left_bytes, self.segment_bytes, self.batch_bytes)

    def without_bytes(self, size_bytes: int) -> LogRoom:
        """Return the remaining space after a number of bytes of ordinary entries."""
        begun, more = self.begun_bytes - size_bytes, self.more_bytes
        if begun < 0:
            used_at_least = max(1, self.segment_bytes - _SEGMENT_HEADER_BYTES - self.batch_bytes)
            segments = -(begun // used_at_least)
            begun, more = begun + segments * used_at_least, more - segments * self.segment_bytes
        return LogRoom(begun, more, self.segment_bytes, self.batch_bytes)

    @property
    def cost_factor(self) -> int:
        """The largest ratio of used space to the size of an entry: a large entry can leave a segment partly empty."""
        return 3 + 2 * self.segment_bytes // self.batch_bytes

    def without_uncounted(self, size_bytes: int) -> LogRoom:
        """Return the least that is left after entries of which only the total size is known."""
        left_bytes = self.more_bytes - self.cost_factor * size_bytes
        return LogRoom(self.begun_bytes, left_bytes, self.segment_bytes, self.batch_bytes)


class DiskRoom:
    """The measured space of one server's disk, and what its log has used since the measurement.

    With plenty of space, only the sizes of batches are added up. Entries are counted one by one when space gets short.

    :ivar level: the level that was measured last.
    :ivar look_wanted: whether to measure again: half of the space is used, or an entry did not fit.
    :ivar held_back_bytes: payload of an entry that did not fit since the last measurement; ``None`` for none.
    """

    def __init__(self) -> None:
        self.level = Room.AMPLE
        self.look_wanted = False
        self.held_back_bytes: int | None = None
        self._budget: LogRoom | None = None
        self._low_bytes = 0  # below this, another measurement is wanted
        self._taken_bytes = 0  # used since the start of the process, as the log counts
        self._counted_from = _NEVER  # from this value of _taken_bytes on, entries are counted one by one
        self._measured_at = 0  # the value of _taken_bytes that _budget accounts for
        self._looked_at = 0  # the value that the measurement in progress knows, with _unseen
        # Payloads that the measurement in progress may not include; None without one.
        self._unseen: list[int] | None = None

    def note(self, level: Room, budget: LogRoom | None) -> bool:
        """Set the measured space; return whether the level changed.

        :param budget: the space for the log when the measurement began, or now if none is in progress; ``None`` for no
            limit.
        """
        changed = level is not self.level
        self.level = level
        self.look_wanted, self.held_back_bytes = False, None
        self._counted_from, self._measured_at, self._budget = _NEVER, self._taken_bytes, budget
        if budget is not None:
            self._budget = budget = self._as_of_now(budget)
            self._low_bytes = budget.size_bytes // 2
            spare_bytes = budget.size_bytes // budget.cost_factor - _PLENTY_BYTES
            self._counted_from = self._taken_bytes + max(0, spare_bytes)
        self._unseen = None
        return changed

    def begin_look(self, unwritten: Sequence[Entry]) -> None:
        """Note that a measurement begins. It may or may not include entries that are appended from now on.

        :param unwritten: entries that were not written yet, so the measurement does not include them.
        """
        self._looked_at = self._taken_bytes
        self._unseen = [len(entry.payload) for entry in unwritten]

    def _as_of_now(self, budget: LogRoom) -> LogRoom:
        if self._unseen is None:
            return budget.without_bytes(0)
        budget = budget.without_bytes(0).without_uncounted(self._taken_bytes - self._looked_at)
        for payload_bytes in self._unseen:
            budget = budget.without(payload_bytes)
        return budget

    @property
    def is_exceeded(self) -> bool:
        """Whether more was used than was measured last."""
        return self._budget is not None and self._budget.is_exceeded

    @property
    def left_bytes(self) -> int:
        """The least that is left of the measured space for further segments; 0 without a limit."""
        budget = self._budget
        if budget is not None and self._counted_from > self._measured_at:
            budget = budget.without_uncounted(self._taken_bytes - self._measured_at)
        return 0 if budget is None else budget.more_bytes

    def lacks(self, budget: LogRoom) -> bool:
        """Return whether the refused entry does not fit into ``budget``, if nothing was appended since then."""
        has_gone_on = self._unseen is not None and (self._unseen or self._taken_bytes > self._looked_at)
        if self.held_back_bytes is None or has_gone_on:
            return False
        return budget.without_bytes(0).without(self.held_back_bytes).is_exceeded

    def spend(self, entries: Sequence[Entry], size_bytes: int) -> None:
        """Subtract appended entries.

        :param size_bytes: their total size, as the log counts.
        """
        self._taken_bytes += size_bytes
        if self._taken_bytes <= self._counted_from:
            return
        budget = self._budget
        if budget is None:  # for mypy: without a limit nothing is counted
            return
        if self._counted_from > self._measured_at:  # so far they were not counted one by one
            budget = budget.without_uncounted(self._taken_bytes - size_bytes - self._measured_at)
            self._counted_from = self._measured_at
        for entry in entries:
            budget = budget.without(len(entry.payload))
        if self._unseen is not None:
            self._unseen += [len(entry.payload) for entry in entries]
            self._looked_at += size_bytes
        self._budget = budget
        self.look_wanted = self.look_wanted or budget.size_bytes < self._low_bytes

    def fitting(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Return the first entries that fit.

        Entries without commands are always accepted: without them a new leader could not commit anything, and reads
        would fail. Some space outside the budget is reserved for them.
        """
        if self._taken_bytes < self._counted_from:
            return entries
        budget = self._budget
        if budget is None:  # for mypy
            return entries
        for position, entry in enumerate(entries):
            budget = budget.without(len(entry.payload))
            if budget.is_exceeded and entry.kind is EntryKind.COMMANDS:
                self._hold_back(len(entry.payload))
                return entries[:position]
        return entries

    def fits(self, payload_bytes: int) -> bool:
        """Return whether an entry with commands fits."""
        if self._taken_bytes < self._counted_from or self._budget is None:
            return True
        if self._budget.without(payload_bytes).is_exceeded:
            self._hold_back(payload_bytes)
            return False
        return True

    def _hold_back(self, payload_bytes: int) -> None:
        self.look_wanted = True
        self.held_back_bytes = payload_bytes


def _record_bytes(payload_bytes: int) -> int:
    return payload_bytes + payload_bytes // _MAP_SHARE + _OVERHEAD_BYTES


@dataclass(frozen=True, slots=True)
class _Look:
    """The last write and the last index of the log at one tick."""

    write_id: int
    last_index: int


class StallDetector:
    """Detects that a disk is too slow for a leader, by checking the writes in progress once a tick.

    A stall begins when a write takes longer than an election timeout. It ends after an election timeout in which no
    write took longer than half of one, so that with an unsteady disk a node does not become leader again and again.
    Time is counted in ticks of the core: if the whole process was suspended, the disk is not blamed.

    :ivar stalled: whether the disk stalls.
    """

    def __init__(self, *, patience_ticks: int) -> None:
        """
        :param patience_ticks: the election timeout.
        """
        self.stalled = False
        self._patience_ticks = patience_ticks
        self._looks: deque[_Look] = deque(maxlen=patience_ticks + 1)
        self._calm_ticks = 0

    def tick(self, *, write_id: int, done_write_id: int, last_index: int) -> bool:
        """Count one tick.

        :param write_id: the last write that was started.
        :param done_write_id: the last one that has completed.
        :param last_index: last index of the log.
        :return: whether :attr:`stalled` changed.
        """
        self._looks.append(_Look(write_id, last_index))
        before = self.stalled
        if self._waits_since(self._patience_ticks, done_write_id):
            self.stalled = True
        self._calm_ticks = 0 if self._waits_since(self._half_ticks, done_write_id) else self._calm_ticks + 1
        if self._calm_ticks >= self._patience_ticks:
            self.stalled = False
        return self.stalled is not before

    def is_outpaced(self, commit_index: int) -> bool:
        """Return whether the other servers commit without our disk: all entries of half a timeout ago are committed.

        If all disks are equally slow, this is not the case.
        """
        look = self._look(self._half_ticks)
        return self.stalled and look is not None and commit_index >= look.last_index

    @property
    def _half_ticks(self) -> int:
        return max(self._patience_ticks // 2, 1)

    def _look(self, ticks_ago: int) -> _Look | None:
        return self._looks[-1 - ticks_ago] if ticks_ago < len(self._looks) else None

    def _waits_since(self, ticks_ago: int, done_write_id: int) -> bool:
        """Return whether a write that was started that many ticks ago is still in progress."""
        look = self._look(ticks_ago)
        return look is not None and look.write_id > done_write_id
