"""Limits the work that many requests can cause in one turn of the reactor.

One step of a range read takes a millisecond or two. With a hundred clients, a hundred steps are due at the same time.
They run in order, for a few milliseconds in each turn.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IReactorTime

TURN_SECONDS: Final = 0.004  #: of work in one turn; the last step may exceed it


class TurnBudget:
    """Runs functions in order, a few in each turn of the reactor."""

    def __init__(self, clock: IReactorTime) -> None:
        """
        :param clock: the reactor.
        """
        self._clock = clock
        self._queue: deque[Callable[[], None]] = deque()
        self._spent_seconds = 0.0
        self._is_scheduled = False

    def soon(self, work: Callable[[], None]) -> None:
        """Run a function at once if this turn has time left, or else in one of the next."""
        if self._queue or self._spent_seconds >= TURN_SECONDS:
            self.later(work)
        else:
            self._do(work)
            if self._spent_seconds:
                self._schedule()

    def later(self, work: Callable[[], None]) -> None:
        """Run a function in one of the next turns."""
        self._queue.append(work)
        self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._clock.callLater(0, self._turn)

    def _turn(self) -> None:
        self._is_scheduled = False
        self._spent_seconds = 0.0
        try:
            # Only the functions that are queued now: later ones belong to the next turn.
            for _ in range(len(self._queue)):
                self._do(self._queue.popleft())
                if self._spent_seconds >= TURN_SECONDS:
                    break
        finally:
            if self._queue or self._spent_seconds:
                self._schedule()

    def _do(self, work: Callable[[], None]) -> None:
        began = self._clock.seconds()
        try:
            work()
        finally:
            self._spent_seconds += self._clock.seconds() - began
