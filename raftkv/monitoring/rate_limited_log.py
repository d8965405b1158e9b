"""Limits the warnings that clients, peers or a lasting condition can cause again and again."""

from collections import Counter
from collections.abc import Callable, Hashable
from math import inf
from typing import Any, Final

from twisted.logger import Logger

_MAX_SUBJECTS: Final = 256


class RateLimitedLog:
    """Writes a limited number of lines in each interval, and counts the others. It has no timer.

    :param seconds: a monotonic clock.
    :param max_lines: in an interval, which starts with its first line.
    :ivar written: number of lines in the latest interval, by source.
    :ivar suppressed: number of lines that were neither written nor reported.
    """

    def __init__(
        self, log: Logger, seconds: Callable[[], float], *, max_lines: int = 20, interval_seconds: float = 60.0
    ) -> None:
        self.written: Counter[Hashable] = Counter()
        self.suppressed = 0
        self._log = log
        self._seconds = seconds
        self._max_lines = max_lines
        self._interval_seconds = interval_seconds
        self._interval_end = self._suppressed_until = -inf
        self._quiet_until: dict[Hashable, float] = {}  # by subject

    def warn(self, message: str, **fields: Any) -> bool:
        """Log a warning unless the interval has no line left, and return whether it was logged."""
        if not self.admits():
            return False
        if suppressed := self.take_suppressed():
            message += " ({suppressed} similar lines were suppressed)"
            fields["suppressed"] = suppressed
        self._log.warn(message, **fields)
        return True

    def warn_seldom(self, message: str, *, subject: Hashable, seconds: float = 3600.0, **fields: Any) -> None:
        """Like :meth:`warn`, but only once in ``seconds`` for each subject, such as a mistake and a client's host."""
        now = self._seconds()
        if now >= self._quiet_until.get(subject, now) and self.warn(message, **fields):
            if len(self._quiet_until) >= _MAX_SUBJECTS:
                self._quiet_until.clear()
            self._quiet_until[subject] = now + seconds

    def limit_reached[Refusal: Exception | str](self, setting: str, refusal: Refusal) -> Refusal:
        """Log a refusal once a minute for each setting, and return it. Otherwise only the refused clients would know.

        There are few settings, so these lines do not count against the interval, and a flood cannot hide them.
        """
        now = self._seconds()
        if now >= self._quiet_until.get(setting, now):
            self._quiet_until[setting] = now + 60.0
            self._log.warn("reached a limit: {reason}", reason=str(refusal), setting=setting)
        return refusal

    def admits(self, source: Hashable = None, max_of_source: float = inf) -> bool:
        """Count a line as written or as suppressed, and return whether the caller may write it."""
        if (now := self._seconds()) >= self._interval_end:
            self._interval_end = now + self._interval_seconds
            self.written.clear()
        if self.written[source] < max_of_source and self.written.total() < self._max_lines:
            self.written[source] += 1
            return True
        if not self.suppressed:
            self._suppressed_until = self._interval_end
        self.suppressed += 1
        return False

    def take_suppressed(self) -> int:
        """Return and reset the number of suppressed lines; 0 until the interval of the first one has ended."""
        if self._seconds() < self._suppressed_until:
            return 0
        count, self.suppressed = self.suppressed, 0
        return count
