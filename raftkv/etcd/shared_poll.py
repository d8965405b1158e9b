"""One timer for all calls that wait for the same condition, such as the loss of the leader."""

from collections.abc import Callable

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from raftkv.transport.reactor_calls import reactor_calls

_Callback = Callable[[], None]


class SharedPoll:
    """Checks a condition at an interval while there are callbacks, and calls each of them once when it holds."""

    def __init__(self, clock: IReactorTime, interval_seconds: float, condition: Callable[[], bool]) -> None:
        self._clock = clock
        self._scheduler = reactor_calls(clock).scheduler
        self._interval_seconds = interval_seconds
        self._condition = condition
        self._waiting: dict[_Callback, None] = {}
        self._due: set[_Callback] = set()  # in the scheduler
        self._timer: IDelayedCall | None = None

    def add(self, callback: _Callback) -> None:
        """Call back after one of the next checks."""
        self._waiting[callback] = None
        self._timer = self._timer or self._clock.callLater(self._interval_seconds, self._check)

    def discard(self, callback: _Callback) -> None:
        """Prevent a callback, if it is still to come."""
        self._waiting.pop(callback, None)
        self._due.discard(callback)
        if self._timer is not None and not self._waiting:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        if not self._condition():
            self._timer = self._clock.callLater(self._interval_seconds, self._check)
            return
        due, self._waiting, self._timer = self._waiting, {}, None
        self._due.update(due)
        self._scheduler.run_each(self._call, due)

    def _call(self, callback: _Callback) -> None:
        if callback in self._due:
            self._due.remove(callback)
            callback()
