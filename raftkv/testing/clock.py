"""Virtual time for many processes at once.

:class:`VirtualClock` has one queue of events for all, and only advances when it is run. :class:`NodeClock` is the clock
of one process: it can drift. While its process is paused, its calls wait; after the end of the process, they never run.
"""

import heapq
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Any

from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from raftkv.transport.reactor_calls import INodeReactor
from raftkv.transport.scheduler import Scheduler


@implementer(IDelayedCall)
class VirtualCall:
    """A scheduled call.

    :ivar time: virtual time at which it is due.
    :ivar owner: clock of the process that has scheduled it; ``None`` for calls of the simulation itself.
    :ivar state: ``waiting``, ``called`` or ``cancelled``.
    """

    __slots__ = ("_clock", "arguments", "function", "keywords", "owner", "state", "time")

    def __init__(
        self,
        clock: VirtualClock,
        time: float,
        owner: NodeClock | None,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
    ) -> None:
        self._clock = clock
        self.state = "waiting"
        self.time = time
        self.owner = owner
        self.function = function
        self.arguments = arguments
        self.keywords = keywords

    def getTime(self) -> float:
        """See :class:`IDelayedCall`; the time of the process that has scheduled the call."""
        return self.time if self.owner is None else self.owner.own_time(self.time)

    def active(self) -> bool:
        """See :class:`IDelayedCall`."""
        return self.state == "waiting"

    def cancel(self) -> None:
        """See :class:`IDelayedCall`."""
        self._must_wait()
        self.state = "cancelled"

    def delay(self, secondsLater: float) -> None:
        """See :class:`IDelayedCall`."""
        self._must_wait()
        self._clock.move(self, self.time + self._world_seconds(secondsLater))

    def reset(self, secondsFromNow: float) -> None:
        """See :class:`IDelayedCall`."""
        self._must_wait()
        self._clock.move(self, self._clock.seconds() + self._world_seconds(secondsFromNow))

    def happen(self) -> None:
        """Run the call, unless it was cancelled."""
        if self.state == "waiting":
            self.state = "called"
            self.function(*self.arguments, **self.keywords)

    def _world_seconds(self, seconds: float) -> float:
        return seconds if self.owner is None else seconds / self.owner.rate

    def _must_wait(self) -> None:
        if self.state == "called":
            raise AlreadyCalled()
        if self.state == "cancelled":
            raise AlreadyCancelled()


@implementer(IReactorTime)
class VirtualClock:
    """The virtual time of a whole simulation.

    Unlike in a reactor, an error of a call ends the run. Calls without a delay, which are frequent, have a separate
    queue, since that is faster than the heap.

    :param after_event: called after each event in a process, with the clock of the process.
    :ivar events: number of events so far.
    """

    def __init__(self, after_event: Callable[[NodeClock], None] | None = None) -> None:
        self.after_event = after_event
        self.events = 0
        self._now = 0.0
        self._queue: list[tuple[float, int, VirtualCall]] = []
        self._at_once: deque[tuple[float, int, VirtualCall]] = deque()  # in order of time and ticket, as they came
        self._numbers = count()

    def seconds(self) -> float:
        """See :class:`IReactorTime`."""
        return self._now

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kw: object) -> IDelayedCall:  # noqa: A002  # Twisted's name
        """See :class:`IReactorTime`; calls that are due at the same time run in the order of their creation."""
        return self.call_for(None, delay, callable, args, kw)

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """See :class:`IReactorTime`."""
        return [call for time, _, call in (*self._at_once, *self._queue) if call.active() and call.time == time]

    def call_for(
        self,
        owner: NodeClock | None,
        delay: float,
        function: Callable[..., Any],
        arguments: tuple[Any, ...],
        keywords: dict[str, Any],
    ) -> VirtualCall:
        """Schedule a call of a process.

        :param delay: seconds of this clock, not of the process.
        """
        if delay < 0:
            raise ValueError(f"expected a delay of at least 0, got {delay}")
        time = self._now + delay
        call = VirtualCall(self, time, owner, function, arguments, keywords)
        if delay:
            heapq.heappush(self._queue, (time, next(self._numbers), call))
        else:
            self._at_once.append((time, next(self._numbers), call))
        return call

    def move(self, call: VirtualCall, time: float) -> None:
        """Change the time of a scheduled call."""
        call.time = time
        heapq.heappush(self._queue, (time, next(self._numbers), call))

    def run_until(self, time: float) -> None:
        """Run all calls that are due until ``time``, and set the clock to it."""
        while self._happen(time):
            pass
        self._now = max(self._now, time)

    def run_while(self, condition: Callable[[], bool], *, limit_seconds: float) -> bool:
        """Run calls as long as ``condition()`` is true.

        :return: whether it became false within ``limit_seconds``.
        """
        end = self._now + limit_seconds
        while condition():
            if not self._happen(end):
                self._now = end
                return not condition()
        return True

    def advance(self, seconds: float) -> None:
        """Advance the time, like ``task.Clock``."""
        self.run_until(self._now + seconds)

    def _happen(self, end: float) -> bool:
        """Run the next call that is due until ``end``.

        :return: whether there was one, even if it was moved or cancelled.
        """
        queue, at_once = self._queue, self._at_once
        if at_once and not (queue and queue[0] < at_once[0]):
            time, _, call = at_once.popleft()
        elif queue and queue[0][0] <= end:
            time, _, call = heapq.heappop(queue)
        else:
            return False
        if call.time != time or call.state != "waiting":
            return True
        self._now = time
        self.events += 1
        owner = call.owner
        if owner is not None and (owner.is_dead or owner.is_paused):
            owner.run(call.happen)
        else:  # the same as run(), but faster
            call.state = "called"
            call.function(*call.arguments, **call.keywords)
            if owner is not None and self.after_event is not None:
                self.after_event(owner)
        return True


@implementer(INodeReactor)
class NodeClock:
    """The clock of one process, from its start to its end.

    Everything that reaches the process at one instant counts as the events of one iteration of its reactor.

    :param name: name of the node.
    :param rate: speed of the clock; 1.01 is one percent fast.
    """

    def __init__(self, world: VirtualClock, *, name: str, rate: float = 1.0) -> None:
        self.world = world
        self.name = name
        self.rate = rate
        self.is_dead = False
        self.is_paused = False
        self._held: deque[Callable[[], object]] = deque()
        self._shown = (0.0, 0.0)
        self._after_events: deque[Callable[[], object]] = deque()
        self._soon: deque[Callable[[], object]] = deque()
        self._due: deque[tuple[float, VirtualCall]] = deque()  # timers without a delay, and when they were set
        self._will_iterate = False
        self._scheduler = Scheduler(self.seconds, soon=self.call_soon, after_events=self.call_after_events)

    def seconds(self) -> float:
        """See :class:`IReactorTime`; it continues while the process is paused."""
        now = self.world._now
        if now != self._shown[0]:  # most events read the clock several times
            self._shown = (now, self.own_time(now))
        return self._shown[1]

    def own_time(self, world_time: float) -> float:
        """Convert a virtual time to the time of this clock, rounded to nanoseconds.

        Without rounding, a little less than 0.1 seconds could have passed after ``callLater(0.1)``. A LoopingCall would
        then wait for the rest, again and again.
        """
        return round(world_time * self.rate * 1e9) / 1e9  # round(x, 9) would convert to text and back

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kw: object) -> IDelayedCall:  # noqa: A002  # Twisted's name
        """See :class:`IReactorTime`."""
        if delay < 0:
            raise ValueError(f"expected a delay of at least 0, got {delay}")
        if not delay:
            call = VirtualCall(self.world, self.world._now, self, callable, args, kw)
            self._due.append((call.time, call))
            self._wake()
            return call
        # Like every reactor, run calls a little late. Otherwise a LoopingCall could find that its interval has not
        # quite passed, and run twice.
        due = (round((self.seconds() + delay) * 1e9) + 1) / 1e9
        # After rounding, the virtual time of the call may be slightly in the past.
        return self.world.call_for(self, max(0.0, due / self.rate - self.world._now), callable, args, kw)

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """See :class:`IReactorTime`."""
        due = [call for time, call in self._due if call.active() and call.time == time]
        return [
            call
            for call in (*due, *self.world.getDelayedCalls())
            if isinstance(call, VirtualCall) and call.owner is self and not self.is_dead
        ]

    def get_scheduler(self) -> Scheduler:
        return self._scheduler

    def call_after_events(self, call: Callable[[], object]) -> None:
        self._after_events.append(call)
        self._wake()

    def call_soon(self, call: Callable[[], object]) -> None:
        self._soon.append(call)
        self._wake()

    def _wake(self) -> None:
        if not self._will_iterate:
            self._will_iterate = True
            self.world.call_for(None, 0.0, self._finish_iteration, (), {})

    def _finish_iteration(self) -> None:
        """Run the calls that follow the events. Any of them may pause or end the process."""
        after_events, soon, due = self._after_events, self._soon, self._due
        try:
            while after_events:
                self.run(after_events.popleft())
            for _ in range(len(soon)):
                self.run(soon.popleft())
            for _ in range(len(due)):
                time, call = due.popleft()
                if call.active() and call.time == time:
                    self.run(call.happen)
        finally:
            self._will_iterate = False
            if after_events or soon or due:
                self._wake()

    def run(self, function: Callable[[], object]) -> bool:
        """Run a function in this process: now, after its pause, or never if it has ended.

        Do not call this from an event of another process.

        :return: whether the function has run.
        """
        if self.is_dead:
            return False
        if self.is_paused:
            self._held.append(function)
            return False
        function()
        if self.world.after_event is not None:
            self.world.after_event(self)
        return True

    def pause(self) -> None:
        """Suspend the process (SIGSTOP); its calls are delayed."""
        self.is_paused = True

    def resume(self) -> None:
        """Continue (SIGCONT): all delayed calls run now, in order."""
        self.is_paused = False
        held, self._held = self._held, deque()
        for function in held:
            self.world.call_for(self, 0.0, function, (), {})

    def die(self) -> None:
        """End the process (SIGKILL): none of its calls will run."""
        self.is_dead = True
        self._held.clear()
