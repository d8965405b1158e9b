"""Decides when a snapshot is due, and how much of the log can then be removed. Pure functions."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

#: A restart replays the log after the newest snapshot. Small writes take longer to replay than their bytes suggest.
MAX_REPLAY_SECONDS: Final = 4.0
_GRACE: Final = 0.25  # share of a limit by which the last member may exceed it
_STATE_SHARE: Final = 0.6
_HELD_LOGS: Final = 3


def snapshot_is_due(
    *, log_bytes: int, threshold_bytes: int, replay_seconds: float, stable_applied_index: int, snapshot_index: int
) -> bool:
    """Return whether to take a snapshot now; asked once in each interval.

    :param log_bytes: size of the log after the newest snapshot.
    :param threshold_bytes: the size at which a snapshot is due.
    :param replay_seconds: how long a restart would need to apply that part of the log.
    :param stable_applied_index: the last entry that has been applied and is on this node's own disk.
    :param snapshot_index: of the newest snapshot, 0 if there is none.
    """
    is_long = log_bytes >= threshold_bytes or replay_seconds >= MAX_REPLAY_SECONDS
    return is_long and stable_applied_index > snapshot_index


def snapshot_is_overdue(
    *, log_bytes: int, threshold_bytes: int, replay_seconds: float, state_bytes: int, turn: SnapshotTurn
) -> bool:
    """Return whether a snapshot can wait neither for the node's turn nor for idle time.

    The log reaches back two snapshots, and grows while the next one is written. So it stays below three times the
    larger of threshold and state.

    :param log_bytes: size of the applied entries after the newest snapshot.
    :param state_bytes: of that snapshot, before compression. A large state is not written for a little log.
    :param turn: of the member. The limits differ by it, so that members do not always write at the same time.
    """
    fill = max(log_bytes / max(threshold_bytes, _STATE_SHARE * state_bytes, 1), replay_seconds / MAX_REPLAY_SECONDS)
    return fill >= 1 + _GRACE * (turn.place + 1) / turn.count


def max_held_bytes(*, threshold_bytes: int, state_bytes: int) -> int:
    """Return how much log is kept for a member that catches up from a snapshot. Beyond it, another one is cheaper."""
    return _HELD_LOGS * max(threshold_bytes, state_bytes)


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
