"""One timer for all watches, however many there are.

A watch stays in its place when events are sent. When its time comes, it is checked, and the check returns the time of
the next one.
"""

import heapq
from collections.abc import Callable
from itertools import count
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

from raftkv.server.watching.watch import ServerWatch, State

_FEW: Final = 64  # fewer ended watches are not worth a cleanup


class WatchHeap:
    """Watches in the order of a number: a time or a revision. A watch may be in it several times."""

    __slots__ = ("_ended", "_entries", "_numbers")

    def __init__(self) -> None:
        self._entries: list[tuple[float, int, ServerWatch]] = []
        self._numbers = count()
        self._ended = 0

    def __len__(self) -> int:
        return len(self._entries)

    def push(self, number: float, watch: ServerWatch) -> None:
        heapq.heappush(self._entries, (number, next(self._numbers), watch))

    def first(self) -> float | None:
        """Return the smallest number; ``None`` if there is none."""
        entries = self._entries
        while entries and entries[0][2].state is State.ENDED:
            heapq.heappop(entries)
            self._ended -= 1
        return entries[0][0] if entries else None

    def pop(self) -> ServerWatch:
        """Remove and return the watch with the smallest number; call it only after :meth:`first` has found one."""
        return heapq.heappop(self._entries)[2]

    def one_ended(self) -> None:
        """A watch that may be in the heap has ended. After enough of them, they are removed, instead of when their
        number comes.
        """
        self._ended += 1
        if self._ended > _FEW and 2 * self._ended > len(self._entries):
            self._entries = [entry for entry in self._entries if entry[2].state is not State.ENDED]
            heapq.heapify(self._entries)
            self._ended = 0


LOOKS_AT_ONCE: Final = 256  #: checks in one turn of the reactor


class WatchTimers:
    """Checks watches when their time has come.

    :param look: called with a watch and the current time; returns the time of the next check, or ``None`` for no more.
    """

    def __init__(self, *, clock: IReactorTime, look: Callable[[ServerWatch, float], float | None]) -> None:
        self._clock = clock
        self._look = look
        self._due = WatchHeap()
        self._timer: IDelayedCall | None = None
        self._timer_at = 0.0

    def add(self, watch: ServerWatch, due: float) -> None:
        """Check a watch at that time, in addition to its other checks."""
        self._due.push(due, watch)
        if self._timer is None or due < self._timer_at:
            self._set_timer()

    def one_ended(self) -> None:
        """A watch has ended."""
        self._due.one_ended()

    def stop(self) -> None:
        """Remove all watches."""
        self._due = WatchHeap()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _set_timer(self) -> None:
        due = self._due.first()
        if due is None:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = due
        self._timer = self._clock.callLater(max(0.0, due - self._clock.seconds()), self._run)

    def _run(self) -> None:
        self._timer = None
        now = self._clock.seconds()
        for _ in range(LOOKS_AT_ONCE):
            due = self._due.first()
            if due is None or due > now:
                break
            watch = self._due.pop()
            again = self._look(watch, now)
            if again is not None:
                self._due.push(again, watch)
        if self._timer is None:
            self._set_timer()
