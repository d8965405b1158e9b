"""Decides when a snapshot is due, and how much of the log can then be removed. Pure functions."""

from bisect import bisect_left
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

MIN_LOG_BYTES: Final = 4 * 1024 * 1024  #: the floor of the log's limit
_MIN_DEFAULT_BYTES: Final = 64 * 1024 * 1024
_STATE_SHARE: Final = 0.6
_GRACE: Final = 0.25  # share of a limit by which the last member may exceed it
_HELD_LOGS: Final = 3
# A restart replays the log after the newest snapshot. Small commands take longer than their bytes suggest.
_MIN_OPERATIONS: Final = 800_000  # of about 5 µs
_OPERATION_BYTES: Final = 128  # of the log's limit allow one operation
_ENTRY_OPERATIONS: Final = 5  # take as long as reading and unpacking an entry


@dataclass(frozen=True, slots=True, kw_only=True)
class UnsavedLog:
    """The applied entries after the newest snapshot.

    :ivar change_bytes: their size without keepalives and time marks.
    :ivar operations: their commands, and the keys that these have visited.
    """

    entries: int
    size_bytes: int
    change_bytes: int
    operations: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotRule:
    """Weighs the log against the state that a snapshot or a commit would write.

    :ivar threshold_bytes: ``raft.snapshotThreshold``; 0 if it is not set.
    :ivar state_bytes: of the newest snapshot or commit, before compression.
    """

    threshold_bytes: int
    state_bytes: int
    min_log_bytes: int = MIN_LOG_BYTES

    @property
    def default_bytes(self) -> int:
        """The threshold if none is set. It grows with the state, so the cost of snapshots follows the changes."""
        return max(_MIN_DEFAULT_BYTES, int(_STATE_SHARE * self.state_bytes))

    @property
    def due_bytes(self) -> int:
        """The threshold in effect."""
        return self.threshold_bytes or self.default_bytes

    @property
    def limit_bytes(self) -> int:
        """The limit of the log after the newest snapshot, whatever its entries are.

        The whole log reaches back two snapshots, and grows while the next one is written. So it stays below three
        times the largest of threshold, state and floor.
        """
        return max(self.due_bytes, int(_STATE_SHARE * self.state_bytes), self.min_log_bytes)

    @property
    def held_bytes(self) -> int:
        """How much log is kept for a member that catches up from a snapshot. Beyond it, another one is cheaper."""
        return _HELD_LOGS * max(self.limit_bytes, self.state_bytes)

    def is_due(self, log: UnsavedLog) -> bool:
        """Return whether a node takes a snapshot in its turn, which comes once in each interval."""
        return log.change_bytes >= self.due_bytes or self._fill(log) >= 1

    def is_overdue(self, log: UnsavedLog, turn: SnapshotTurn) -> bool:
        """Return whether a snapshot can wait neither for the node's turn nor for idle time.

        :param turn: of the member. The limits differ by it, so that members do not always write at the same time.
        """
        return self._fill(log) >= 1 + _GRACE * (turn.place + 1) / turn.count

    def replay_fill(self, log: UnsavedLog) -> float:
        """Return the work of replaying the log, as a share of its limit."""
        limit = max(_MIN_OPERATIONS, self.limit_bytes // _OPERATION_BYTES)
        return (log.operations + _ENTRY_OPERATIONS * log.entries) / limit

    def _fill(self, log: UnsavedLog) -> float:
        return max(log.size_bytes / self.limit_bytes, self.replay_fill(log))


def trailing_count(*, snapshot_index: int, max_entries: int, max_bytes: int, bytes_after: Callable[[int], int]) -> int:
    """Return how many entries up to a snapshot's index are within both limits.

    :param bytes_after: returns the size of the log after an index.
    """
    limit_bytes = bytes_after(snapshot_index) + max_bytes
    counts = range(1, min(max_entries, snapshot_index) + 1)
    return bisect_left(counts, True, key=lambda count: bytes_after(snapshot_index - count) > limit_bytes)


def compaction_index(*, snapshot_index: int, previous_snapshot_index: int | None, trailing_entries: int) -> int:
    """Return up to which index the log can be removed after a snapshot; 0 for nothing.

    :param snapshot_index: of the newest snapshot.
    :param previous_snapshot_index: of the snapshot before it. The log is kept from there on, in case the newest one
        becomes unreadable (0 if there is none: the whole log is kept). ``None`` to rely on the newest alone.
    :param trailing_entries: how many entries before the snapshot are kept for slow followers.
    """
    index = snapshot_index - trailing_entries
    if previous_snapshot_index is not None:
        index = min(index, previous_snapshot_index)
    return max(0, index)


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotTurn:
    """The part of each interval in which a member takes its snapshots.

    :ivar place: of the member, from 0; the leader's is the last one.
    :ivar count: number of members.
    """

    place: int
    count: int

    def is_now(self, *, now_seconds: float, interval_seconds: float) -> bool:
        """Return whether a moment of the cluster time lies in the turn."""
        return int(now_seconds % interval_seconds / interval_seconds * self.count) == self.place

    def seconds_until(self, *, now_seconds: float, interval_seconds: float) -> float:
        """Return the time until the next start of the turn: more than 0, and at most an interval."""
        begin = interval_seconds * self.place / self.count
        return (begin - now_seconds) % interval_seconds or interval_seconds


def turn_of(node_id: str, *, members: Collection[str], leader: str | None) -> SnapshotTurn:
    """Return the turn of a member. Members are ordered by name, and the leader is last.

    A node that is not a member may use the whole interval.
    """
    if node_id not in members:
        return SnapshotTurn(place=0, count=1)
    order = sorted(members, key=lambda name: (name == leader, name))
    return SnapshotTurn(place=order.index(node_id), count=len(order))
