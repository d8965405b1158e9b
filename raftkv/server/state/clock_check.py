"""Compares the node's wall clock with the times in the leader's entries, and raises an alarm if they differ.

Raft and leases use no wall clock. The ends of tokens, the audit trail and restores to a point in time do.
"""

from collections.abc import Callable
from math import inf
from typing import Final

from twisted.logger import Logger

from raftkv.kvstore.commands import wall_time_ms
from raftkv.raft.messages import Entry, EntryKind
from raftkv.raft.node import RaftNode

_MAX_SKEW_SECONDS: Final = 30.0
_ALARM_SECONDS: Final = 300.0  # after the last sign, so that a short jump is noticed too
# An entry may also be old because it arrives late. But only a wrong clock gives entries the same age for some time.
_SAME_AGE_SECONDS: Final = 1.0
_STEADY_SECONDS: Final = 5.0


class ClockCheck:
    """A participant of the driver, which looks at the last applied entry in each tick.

    :param seconds: the monotonic clock.
    :param wall_seconds: returns Unix time.
    """

    _log = Logger()
    only_reports = True

    def __init__(self, *, node: RaftNode, seconds: Callable[[], float], wall_seconds: Callable[[], float]) -> None:
        self._node = node
        self._seconds = seconds
        self._wall_seconds = wall_seconds
        self._entry: Entry | None = None  # applied since the last tick
        self._made_seconds = -inf  # the latest time of an entry that has not raised the alarm yet
        self._age_seconds = self._age_since = 0.0
        self._alarm_until = -inf

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return ["clock_skew"] if self._seconds() < self._alarm_until else []

    def applied(self, entry: Entry, results: object) -> None:
        """Note an applied entry."""
        self._entry = entry

    def tick(self) -> None:
        """Compare the clocks."""
        entry, self._entry, wall_seconds = self._entry, None, self._wall_seconds()
        if entry is not None and entry.kind is EntryKind.COMMANDS and entry.index >= self._node.commit_index:
            made_seconds = wall_time_ms(entry.payload) / 1000
            self._made_seconds = max(self._made_seconds, made_seconds)
            self._note_age(wall_seconds - made_seconds)
        if self._made_seconds > wall_seconds + _MAX_SKEW_SECONDS:
            self._raise(self._made_seconds - wall_seconds, "behind")
            self._made_seconds = -inf

    def _note_age(self, age_seconds: float) -> None:
        if abs(age_seconds - self._age_seconds) > _SAME_AGE_SECONDS:
            self._age_seconds, self._age_since = age_seconds, self._seconds()
        elif age_seconds > _MAX_SKEW_SECONDS and self._seconds() >= self._age_since + _STEADY_SECONDS:
            self._raise(age_seconds, "ahead of")

    def _raise(self, skew_seconds: float, direction: str) -> None:
        if not self.alarms():
            self._log.warn(
                "{node_id}: the wall clock is {count} seconds {what} the time in the leader's entries",
                node_id=self._node.node_id,
                count=round(skew_seconds),
                what=direction,
                alarm="clock_skew",
            )
        self._alarm_until = self._seconds() + _ALARM_SECONDS
