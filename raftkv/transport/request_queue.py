"""Keeps the turns of the reactor short while thousands of connections have one request each.

A write needs several turns, and would take seconds if each of them served all connections. The queue refuses nothing,
but reports how long a request has waited.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from typing import Final

from twisted.internet.interfaces import IReactorTime

from raftkv.transport.reactor_calls import reactor_calls

UNTIMED_REQUESTS: Final = 64  #: between two turns that are timed
TURN_REQUESTS: Final = 256  #: that a turn takes from the queue
_TURN_SECONDS: Final = 0.02


class RequestQueue:
    """The requests that have arrived in a turn that was already long. Other reactors than the node's have none.

    :param max_wait_seconds: returns after which wait a request may be refused; 0 for never.
    :ivar waited_seconds: of the request that is being served; 0 if it was not queued.
    """

    def __init__(self, clock: IReactorTime, max_wait_seconds: Callable[[], float]) -> None:
        self.waited_seconds = 0.0
        self._seconds = clock.seconds
        self._calls = reactor_calls(clock)
        self._max_wait_seconds = max_wait_seconds
        self._queue: deque[tuple[float, Callable[[], None]]] = deque()
        self._untimed = 0
        self._turn_ends: float | None = None  # while a call of _take_turn is due

    def must_wait(self) -> bool:
        """Count a request, and return whether it has to be passed to :meth:`add`."""
        if self._turn_ends is not None:
            return self._seconds() > self._turn_ends
        self._untimed += 1
        if self._untimed == UNTIMED_REQUESTS and self._calls.is_ordered:
            self._untimed, self._turn_ends = 0, self._seconds() + _TURN_SECONDS
            self._calls.soon(self._take_turn)
        return False

    def add(self, serve: Callable[[], None]) -> None:
        """Call a function in one of the next turns."""
        self._queue.append((self._seconds(), serve))

    def serve_all(self) -> None:
        """Call the waiting functions now."""
        while self._queue:
            self._queue.popleft()[1]()

    def _take_turn(self) -> None:
        queue, now, max_seconds = self._queue, self._seconds(), self._max_wait_seconds() or inf
        try:
            for number in range(min(len(queue), TURN_REQUESTS)):
                # A refusal costs half as much as a small request. In strict order, there may be time for nothing else.
                takes_newest = number % 3 and now - queue[0][0] > max_seconds
                arrived, serve = queue.pop() if takes_newest else queue.popleft()
                self.waited_seconds = now - arrived
                serve()
        finally:
            self.waited_seconds, self._turn_ends = 0.0, -inf if queue else None
            if queue:
                self._calls.soon(self._take_turn)
