"""Notices that ``raft.snapshotThreshold`` makes a node write much more than the default would, and reports it."""

from collections.abc import Callable
from typing import Final

from twisted.logger import Logger

from raftkv.monitoring.alarms import THRESHOLD_ADVICE
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.snapshot.snapshot_policy import SnapshotRule, UnsavedLog

_HOUR_SECONDS: Final = 3600
_COSTLY_BYTES: Final = 1024**3  # in an hour


class ThresholdCost:
    """The rate at which periodic snapshots write. It is no alarm, since the node does what its operator has asked for.

    :param seconds: a monotonic clock.
    """

    _log = Logger()

    def __init__(self, *, node_id: str, seconds: Callable[[], float]) -> None:
        self._node_id = node_id
        self._seconds = seconds
        self._size_bytes = 0  # of the last snapshot, if the default would have avoided it
        self._taken_at: float | None = None
        self._gap_seconds = 0.0  # between the last two snapshots
        self._warnings = RateLimitedLog(self._log, seconds)

    def note(self, *, size_bytes: int, rule: SnapshotRule, log: UnsavedLog) -> None:
        """Note a complete periodic snapshot, with the rule and the log that have made it due."""
        now = self._seconds()
        is_early = rule.threshold_bytes and 2 * log.size_bytes < rule.default_bytes and rule.replay_fill(log) < 1
        self._size_bytes = size_bytes if is_early else 0
        self._gap_seconds = 0.0 if self._taken_at is None else now - self._taken_at
        self._taken_at = now
        if hourly_bytes := self.bytes_per_hour():
            self._warnings.warn_seldom(
                "{node_id}: snapshots write {size_bytes:,} bytes an hour, since {setting} is only {limit:,} bytes; "
                + THRESHOLD_ADVICE,
                subject=self._node_id,
                node_id=self._node_id,
                size_bytes=hourly_bytes,
                setting="raft.snapshotThreshold",
                limit=rule.threshold_bytes,
            )

    def bytes_per_hour(self) -> int:
        """Return the rate if it is costly, otherwise 0. It falls while no further snapshot is taken."""
        if self._taken_at is None or not self._gap_seconds:
            return 0
        rate = int(self._size_bytes * _HOUR_SECONDS / max(self._gap_seconds, self._seconds() - self._taken_at))
        return rate if rate >= _COSTLY_BYTES else 0
