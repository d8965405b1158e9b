"""Raises an alarm before a limit refuses requests for good, and exports how near each such limit is.

These are the limits on what clients keep, such as sessions or watches: no retry passes them. A full disk and a full
memory have alarms of their own. Limits on pending requests pass by themselves, and a quota concerns one namespace.
"""

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from twisted.logger import Logger

_ALARM_RATIO: Final = 0.8
_ALARM_END_RATIO: Final = 0.7  # lower, so that a count near the alarm does not fill the log
_CHECK_SECONDS: Final = 1.0


class Usage(NamedTuple):
    """How much of one limit is used.

    :ivar name: of the alarm ``NAME_nearly_full`` and the metric ``raftkv_NAME_fill_ratio``. Limits may share it.
    :ivar what: the unit of the numbers, for the log.
    :ivar limit: at which requests are refused; infinite if they never are.
    """

    name: str
    what: str
    used: int
    limit: float
    setting: str

    @property
    def ratio(self) -> float:
        """1 at the limit."""
        return self.used / self.limit


class LimitAlarms:
    """A participant of the driver.

    :param seconds: a monotonic clock.
    """

    _log = Logger()
    only_reports = True

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._next_check_seconds = seconds()
        self._sources: list[Callable[[], Iterable[Usage]]] = []
        self._raised: set[str] = set()

    def follow(self, usages: Callable[[], Iterable[Usage]]) -> None:
        """Add the limits of a part."""
        self._sources.append(usages)

    def alarms(self) -> list[str]:
        """Return the active alarms."""
        return sorted(self._raised)

    def counters(self) -> dict[str, float]:
        """Return the ratios for the metrics."""
        return {f"{usage.name}_fill_ratio": usage.ratio for usage in self._nearest()}

    def tick(self) -> None:
        """Check the limits if that is due."""
        if self._seconds() >= self._next_check_seconds:
            self._next_check_seconds = self._seconds() + _CHECK_SECONDS
            for usage in self._nearest():
                self._check(usage)

    def _nearest(self) -> Iterable[Usage]:
        """Return, for each name, the limit that is reached first."""
        nearest: dict[str, Usage] = {}
        for source in self._sources:
            for usage in source():
                if usage.name not in nearest or usage.ratio > nearest[usage.name].ratio:
                    nearest[usage.name] = usage
        return nearest.values()

    def _check(self, usage: Usage) -> None:
        alarm = f"{usage.name}_nearly_full"
        if alarm not in self._raised and usage.ratio >= _ALARM_RATIO:
            self._raised.add(alarm)
            self._log.warn(
                "{count} of at most {limit:.0f} {what} are in use; further ones are refused at the limit ({setting})",
                count=usage.used,
                limit=usage.limit,
                what=usage.what,
                setting=usage.setting,
                alarm=alarm,
            )
        elif alarm in self._raised and usage.ratio < _ALARM_END_RATIO:
            self._raised.remove(alarm)
            self._log.info(
                "{count} of at most {limit:.0f} {what} are in use", count=usage.used, limit=usage.limit, what=usage.what
            )
