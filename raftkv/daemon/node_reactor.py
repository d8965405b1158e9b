"""Twisted's epoll reactor with less overhead for each event. Linux only.

A node handles thousands of small events a second. Twisted adds a log context to each of them and checks timers in each
iteration, which costs more than many of the events. This reactor also handles more events at once, but leaves those of
clients to its :class:`~raftkv.transport.scheduler.Scheduler` when a turn has become long.
"""

import errno
import fcntl
import os
import select
import sys
import termios
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from twisted.internet.epollreactor import EPollReactor
from twisted.logger import Logger
from zope.interface import implementer

from raftkv.transport.reactor_calls import INodeReactor
from raftkv.transport.scheduler import Place, Scheduler

if sys.platform != "linux":
    raise ImportError("the node's reactor needs Linux")

_EPOLLIN: Final = select.EPOLLIN
_EPOLLOUT: Final = select.EPOLLOUT
MAX_EVENTS: Final = 2048  #: of one poll; even passing them to the scheduler takes some milliseconds
_FURTHER_POLLS: Final = 8  # in one iteration, while each finds new events
_REMAINDER_SECONDS: Final = 0.005  # for further reads of one request in the same step
# Private names of Twisted's reactors that are used here.
_PRIVATE_NAMES: Final = (
    *("_pendingTimedCalls", "_newTimedCalls", "_justStopped"),
    *("_selectables", "_reads", "_writes", "_poller", "_doReadOrWrite", "_disconnectSelectable"),
)


def make_reactor() -> EPollReactor:
    """Return the node's reactor, or Twisted's own if a private name is missing in this version of Twisted."""
    reactor = NodeReactor()
    if all(hasattr(reactor, name) for name in _PRIVATE_NAMES):
        return reactor
    return EPollReactor()


@implementer(INodeReactor)
class NodeReactor(EPollReactor):
    """Adds :meth:`call_soon`, :meth:`call_after_events` and a scheduler to Twisted's reactor."""

    _node_log = Logger()

    def __init__(self) -> None:
        self._soon: deque[Callable[[], object]] = deque()
        self._after_events: deque[Callable[[], object]] = deque()
        self._is_waiting = False  # for events, or about to
        self._postponed: dict[object, int] = {}  # the event of each selectable that waits in the scheduler
        # The process replaces ``seconds`` later.
        self._scheduler = Scheduler(lambda: self.seconds(), soon=self.call_soon, after_events=self.call_after_events)
        super().__init__()
        # Edge-triggered, so that each write ends a wait and nothing has to be read, unlike with Twisted's pipe.
        self._wake_descriptor = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        weakref.finalize(self, os.close, self._wake_descriptor).atexit = False
        if hasattr(self, "_poller"):  # otherwise make_reactor discards this reactor
            self._poller.register(self._wake_descriptor, _EPOLLIN | select.EPOLLET)

    def get_scheduler(self) -> Scheduler:
        return self._scheduler

    def call_soon(self, call: Callable[[], object]) -> None:
        """Queue a call, at a third of the cost of ``callLater(0, call)``."""
        self._soon.append(call)

    def call_after_events(self, call: Callable[[], object]) -> None:
        self._after_events.append(call)

    def callFromThread(self, f: Callable[..., Any], *args: object, **kwargs: object) -> None:
        """Call a function in the reactor thread; for other threads and for signal handlers."""
        # doPoll sets the flag and then looks at the queue. With the opposite order here, one side sees the other.
        self._soon.append(partial(f, *args, **kwargs))
        if self._is_waiting:
            os.eventfd_write(self._wake_descriptor, 1)

    def runUntilCurrent(self) -> None:
        """Run the calls that are due; called by Twisted in each iteration."""
        soon = self._soon
        for _ in range(len(soon)):  # calls that are added now run in the next iteration
            call = soon.popleft()
            try:
                call()
            except Exception:
                self._node_log.failure("error in a function passed to call_soon or callFromThread")
        timers = self._pendingTimedCalls
        if self._newTimedCalls or self._justStopped or (timers and timers[0].time <= self.seconds()):
            super().runUntilCurrent()

    def timeout(self) -> float | None:
        """Return the maximum time to wait for events; called by Twisted in each iteration."""
        if self._soon:
            return 0.0
        timers = self._pendingTimedCalls
        if timers and not self._newTimedCalls and 0 < (seconds := timers[0].time - self.seconds()) < 1:
            return seconds
        return super().timeout()

    def doPoll(self, timeout: float | None) -> None:
        """Wait for events and handle them; called by Twisted in each iteration.

        If :meth:`call_soon` has a function, such as a turn of the driver, the events that have arrived meanwhile are
        handled first: their requests then share a log entry. Each descriptor has at most one event in an iteration.
        """
        max_events = min(len(self._selectables) + 1, MAX_EVENTS)
        self._is_waiting = True
        try:
            events = self._poller.poll(0 if self._soon or self._after_events else timeout, max_events)
        except OSError as error:
            if error.errno == errno.EINTR:
                return
            raise
        finally:
            self._is_waiting = False
        was_crowded = bool(self._postponed)
        self._handle(events)
        if events and self._soon and not (was_crowded or self._postponed):
            handled = dict(events)
            for _ in range(_FURTHER_POLLS):
                if not (events := [each for each in self._poller.poll(0, max_events) if each[0] not in handled]):
                    break
                self._handle(events)
                handled.update(events)

    doIteration = doPoll

    def _handle(self, events: list[tuple[int, int]]) -> None:
        selectables, must_wait, count = self._selectables, self._scheduler.must_wait, len(events)
        for descriptor, event in events:
            selectable = selectables.get(descriptor)
            if selectable is None:
                continue  # the wake descriptor, or closed by the handler of an earlier event
            place = getattr(selectable, "place", None)
            if place is not None and place.lane is not None and must_wait(count):
                self._postpone(selectable, descriptor, event, place)
            else:
                self._dispatch(selectable, descriptor, event)
        while self._after_events:
            try:
                self._after_events.popleft()()
            except Exception:
                self._node_log.failure("error in a function passed to call_after_events")

    def _postpone(self, selectable: Any, descriptor: int, event: int, place: Place) -> None:
        """Leave the input in its socket, which is not polled meanwhile: each poll would report all that wait."""
        if event & (_EPOLLIN | _EPOLLOUT):  # a hang-up cannot be masked; it is reported once after each such call
            self._poller.modify(descriptor, select.EPOLLONESHOT)
        self._postponed[selectable] = self._postponed.get(selectable, 0) | event
        if not place.is_waiting:
            self._scheduler.add_event(partial(self._resume, selectable, descriptor, place), place)

    def _resume(self, selectable: Any, descriptor: int, place: Place) -> None:
        """Handle a postponed event, as far as its transport still reads or writes."""
        event, place.is_waiting = self._postponed.pop(selectable), False
        if self._selectables.get(descriptor) is selectable:
            wanted = _EPOLLIN * (descriptor in self._reads) | _EPOLLOUT * (descriptor in self._writes)
            self._poller.modify(descriptor, wanted)
            if event := event & (wanted | select.EPOLLHUP | select.EPOLLERR):
                self._dispatch(selectable, descriptor, event)
                if place.expects_remainder:
                    self._read_remainder(selectable, descriptor, place)

    def _read_remainder(self, selectable: Any, descriptor: int, place: Place) -> None:
        """Read what has arrived of an incomplete request: with one read in each turn, a megabyte needs 16 turns."""
        ends = self.seconds() + _REMAINDER_SECONDS
        while place.expects_remainder and self._has_input(selectable, descriptor) and self.seconds() < ends:
            place.expects_remainder = False
            self._dispatch(selectable, descriptor, _EPOLLIN)

    def _has_input(self, selectable: Any, descriptor: int) -> bool:
        is_reading = descriptor in self._reads and self._selectables.get(descriptor) is selectable
        return is_reading and any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))

    def _dispatch(self, selectable: Any, descriptor: int, event: int) -> None:
        try:
            if event == _EPOLLIN:
                self._read(selectable, descriptor)
            else:
                self._doReadOrWrite(selectable, descriptor, event)
        except Exception:  # an error in connectionLost must not affect other connections
            self._node_log.failure("error in connectionLost")

    def _read(self, selectable: Any, descriptor: int) -> None:
        """Handle a read event, the most frequent kind."""
        is_reading = False
        try:
            if selectable.fileno() == -1:
                self._doReadOrWrite(selectable, descriptor, _EPOLLIN)
                return
            why = selectable.doRead()
            is_reading = True
        except BaseException as error:
            # As in Twisted: disconnect only the reader that failed.
            self._node_log.failure("error in doRead")
            why = error
        if why:
            self._disconnectSelectable(selectable, why, is_reading)
