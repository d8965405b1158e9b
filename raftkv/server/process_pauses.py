"""Logs the periods in which the reactor did not run, and keeps the latest ones for the status.

Requests that arrive during such a pause are read after it. So they seem fast to :mod:`raftkv.server.slow_requests`.
"""

from collections.abc import Callable
from typing import Any, Final, NamedTuple

from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.raft.ready import SoftState
from raftkv.server.environment import Environment
from raftkv.server.slow_requests import LISTED_SECONDS

#: By cause; each continues the name of the node, and is followed by a duration.
_REASONS: Final = {
    "not_running": "did not run",
    "busy": "was busy without a break",
    "disk": "was blocked by its disk",
}
_LINES_PER_MINUTE: Final = 6


class _Times(NamedTuple):
    steady_seconds: float
    cpu_seconds: float
    disk_seconds: float


class ProcessPauses:
    """Reports each tick that is late by more than ``limits.slowRequest``; called in the driver's turns.

    :param disk_seconds: returns for how long writes of the log have blocked the reactor, in total.
    """

    _log = Logger()
    only_reports = True

    def __init__(self, config: NodeConfig, environment: Environment, *, disk_seconds: Callable[[], float]) -> None:
        self._config = config
        self._seconds = environment.steady_seconds  # the reactor's clock may stop while the machine sleeps
        self._cpu_seconds = environment.cpu_seconds
        self._disk_seconds = disk_seconds
        self._warnings = RateLimitedLog(self._log, environment.clock.seconds, max_lines=_LINES_PER_MINUTE)
        self._ticked: _Times | None = None  # the start of the process is no pause
        self._latest: dict[str, tuple[float, dict[str, Any]]] = {}  # by cause, with the time of its end

    def soft_state_changed(self, state: SoftState) -> None:
        """Nothing to do."""

    def tick(self) -> None:
        """Compare the time since the previous tick with the processor time that the process has used."""
        before, now = self._ticked, _Times(self._seconds(), self._cpu_seconds(), self._disk_seconds())
        self._ticked, tick_seconds = now, self._config.tick_interval_seconds
        if before is None:
            return
        seconds = now.steady_seconds - before.steady_seconds
        if seconds - tick_seconds <= max(self._config.limits.slow_request_seconds, tick_seconds):
            return
        shares = {"busy": now.cpu_seconds - before.cpu_seconds, "disk": now.disk_seconds - before.disk_seconds}
        shares["not_running"] = seconds - sum(shares.values())
        self._report(max(shares, key=shares.__getitem__), round(seconds, 1), now.steady_seconds)

    def _report(self, cause: str, seconds: float, now_seconds: float) -> None:
        self._warnings.warn(
            "the process of {node_id} {reason} for {duration_seconds} s; requests and heartbeats had to wait",
            node_id=self._config.node_id,
            reason=_REASONS[cause],
            duration_seconds=seconds,
        )
        document = {"cause": cause, "reason": _REASONS[cause], "duration": seconds, "longest": seconds, "count": 1}
        ended_seconds, earlier = self._latest.get(cause, (now_seconds, None))
        if earlier and now_seconds - ended_seconds < LISTED_SECONDS:
            document |= {"longest": max(earlier["longest"], seconds), "count": earlier["count"] + 1}
        self._latest[cause] = now_seconds, document

    def listed(self) -> list[dict[str, Any]]:
        """Return the JSON of the latest pause of each cause, with the number of those before it."""
        ages = ((self._seconds() - ended_seconds, document) for ended_seconds, document in self._latest.values())
        return [{**document, "age": round(age, 3)} for age, document in ages if age < LISTED_SECONDS]
