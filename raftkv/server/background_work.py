"""Long operations: done in steps between other work of the reactor, and reported in the log."""

from collections import deque
from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger


class BackgroundWork:
    """Runs functions one after the other, each in steps of a few milliseconds.

    :param clock: the reactor, or a test's clock.
    :param fatal: called with the exception of a step, which leaves the state half changed. No further step runs.
    """

    def __init__(self, clock: IReactorTime, fatal: Callable[[BaseException], None]) -> None:
        self._clock = clock
        self._fatal = fatal
        self._steps: deque[Callable[[], bool]] = deque()
        self._turn: IDelayedCall | None = None

    @property
    def is_idle(self) -> bool:
        """Whether everything is done."""
        return not self._steps

    def add(self, step: Callable[[], bool]) -> None:
        """Add a function. Its first step runs at once if nothing else is pending.

        :param step: does a little work, and returns whether there is more.
        """
        self._steps.append(step)
        if len(self._steps) == 1:  # otherwise a turn follows, or the caller is a step
            self._work()

    def stop(self) -> None:
        """Drop all pending work."""
        self._steps.clear()
        if self._turn is not None:
            self._turn.cancel()
            self._turn = None

    def _work(self) -> None:
        self._turn = None
        try:
            is_more_left = self._steps[0]()
        except Exception as error:
            self.stop()
            self._fatal(error)
            return
        if not is_more_left and self._steps:
            self._steps.popleft()
        if self._steps:
            self._turn = self._clock.callLater(0, self._work)


_REPORT_SECONDS: Final = 1.0


class ProgressLog:
    """Logs the progress of a long operation once a second.

    :param what: the log message, with the fields ``count``, ``total`` and ``percent``.
    :param seconds: a monotonic clock.
    """

    _log = Logger()

    def __init__(self, what: str, *, seconds: Callable[[], float]) -> None:
        self._what = what
        self._seconds = seconds
        self._next_report = seconds() + _REPORT_SECONDS

    def __call__(self, done: int, total: int) -> None:
        """Log the progress if it is due."""
        now = self._seconds()
        if now >= self._next_report:
            self._next_report = now + _REPORT_SECONDS
            self._log.info(self._what, count=done, total=total, percent=100 * done // max(total, 1))
