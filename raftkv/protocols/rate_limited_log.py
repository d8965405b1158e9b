"""A log for warnings that other machines can cause, with a limited number of lines."""

from __future__ import annotations

from typing import Any

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from raftkv.transport.wrongport import SeldomLog


class RateLimitedLog:
    """Writes a limited number of lines in each interval, and then how many were suppressed."""

    def __init__(
        self, log: Logger, *, clock: IReactorTime, lines_per_interval: int = 20, interval_seconds: float = 60.0
    ) -> None:
        """Create a log with its own limit.

        :param interval_seconds: length of an interval, which starts with its first line.
        """
        self._log = log
        self._clock = clock
        self._lines_per_interval = lines_per_interval
        self._interval_seconds = interval_seconds
        self._interval_end = float("-inf")
        self._written = 0
        self._suppressed = 0
        self._seldom = SeldomLog()

    def warn_seldom(self, message: str, *, subject: tuple[str, ...], **fields: Any) -> None:
        """Log a warning, at most once an hour for each subject."""
        if self._seldom.is_due(*subject, now=self._clock.seconds()):
            self.warn(message, **fields)

    def warn(self, message: str, **fields: Any) -> None:
        """Log a warning, unless the limit of the interval is reached."""
        now = self._clock.seconds()
        if now >= self._interval_end:
            self._interval_end = now + self._interval_seconds
            self._written = 0
        if self._written >= self._lines_per_interval:
            self._suppressed += 1
            return
        self._written += 1
        if self._suppressed:
            message += " ({suppressed} similar lines were suppressed)"
            fields["suppressed"] = self._suppressed
            self._suppressed = 0
        self._log.warn(message, **fields)
