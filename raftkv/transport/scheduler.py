"""Shares the turns of a reactor among the clients of all ports, so that no turn grows with their number.

Work for a client is done at once while the turn is short, and otherwise in a later one. Work for Raft never passes
through here. The scheduler refuses nothing, but reports how long input has waited. ``docs/decisions/pauses.md`` has the
reasons.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from enum import IntEnum
from functools import partial
from math import inf
from typing import Final

UNTIMED_STEPS: Final = 32  #: between two turns that are timed, so that a quiet node does not read the clock
TURN_STEPS: Final = 256  #: also bounds the work that steps leave to the end of their turn, such as sending
TURN_SECONDS: Final = 0.02
SPARED_REQUESTS: Final = 4  #: of one read in a lane with a strict order, whose wait is no reason to refuse them
LATE_RENEWAL_SECONDS: Final = 1.0  #: after this wait in their lane, keepalives overtake the calls on their connections
POSTPONED_STEPS: Final = 4  #: such calls that still begin in each turn while earlier reads wait
POSTPONED_SHARE: Final = 1 / 4  #: of the time of their lane, which they get after that while keepalives are late
MAX_WAITING_PROBES: Final = 16  #: further health checks wait like other requests, so that a flood of them gains little
PROBE_STEPS: Final = 2  #: health checks that overtake waiting requests in each turn

Step = Callable[[], object]


class Lane(IntEnum):
    """The queues of a scheduler. Output may use a whole turn, and renewals half of the rest; the others share."""

    OUTPUT = 0  #: responses, and other work that the node has begun
    RENEWALS = 1  #: events of connections that renew leases
    PROBES = 2  #: events of connections that check the health
    REMAINDERS = 3  #: further reads of a request or a handshake that has had its turn
    ARRIVALS = 4  #: new connections, and their handshakes
    REQUESTS = 5  #: events of all other connections
    POSTPONED = 6  #: calls that were read while renewals were late


_MAX_SHARES: Final = {Lane.OUTPUT: 1, Lane.RENEWALS: 2}


@dataclass(slots=True)
class Place:
    """How the events of one socket are scheduled. Its transport has this as the attribute ``place``.

    :ivar lane: ``None`` if they never wait, like those of a socket without a place.
    :ivar is_waiting: whether an event waits, so that the connection only seems idle.
    :ivar expects_remainder: whether the next event continues what the last read has left incomplete.
    :ivar expects_probe: whether there was a health check since an event last waited.
    """

    lane: Lane | None = Lane.REQUESTS
    is_waiting: bool = False
    expects_remainder: bool = False
    expects_probe: bool = False


def place_of(transport: object) -> Place:
    """Return the place of a transport; one without effect if it has none."""
    return getattr(transport, "place", None) or Place()


class Scheduler:
    """The work that waits for a turn of one reactor.

    :param soon: see :class:`~raftkv.transport.reactor_calls.INodeReactor`; likewise ``after_events``.
    :param limits_turns: if false, only steps that are passed to :meth:`add` wait.
    :ivar max_wait_seconds: returns after which wait a request may be refused; 0 for never.
    :ivar waited_seconds: of the step that is running; 0 if it has not waited.
    :ivar is_serving: whether a step that has waited is running.
    """

    def __init__(
        self,
        seconds: Callable[[], float],
        *,
        soon: Callable[[Step], object],
        after_events: Callable[[Step], object],
        limits_turns: bool = True,
    ) -> None:
        self.max_wait_seconds: Callable[[], float] = float
        self.waited_seconds = 0.0
        self.is_serving = False
        self._seconds = seconds
        self._soon = soon
        self._after_events = after_events
        self._limits_turns = limits_turns
        self._lanes: list[deque[tuple[float, Step]]] = [deque() for _ in Lane]
        self._untimed = 0 if limits_turns else -inf
        self._is_timing = False  # while a call of _end_turn or _take_turn is due
        self._turn_ends = 0.0
        self._steps_left = 0  # none while a step waits, so that later ones do not overtake it
        self._spared_requests = 0  # that the running step has left

    @property
    def waiting_requests(self) -> int:
        """The number of connections whose input waits. Those that renew leases have other requests too."""
        return sum(len(self._lanes[lane]) for lane in (Lane.REQUESTS, Lane.RENEWALS, Lane.POSTPONED))

    def count_request(self) -> float:
        """Count a request of the running step, and return the wait for which it may be refused.

        In a strict order, a request waits for one read of each connection, whether those are served or refused. So
        only the refusal of requests that pile up in a connection shortens the wait.
        """
        self._spared_requests -= 1
        return self.waited_seconds if self._spared_requests < 0 else 0.0

    def must_wait(self, size: int = 1) -> bool:
        """Count a step, and return whether it has to be passed to :meth:`add`.

        :param size: how many requests or events are at hand; many let the timing begin at once.
        """
        if self._is_timing:
            self._steps_left -= 1
            return self._limits_turns and (self._steps_left < 0 or self._seconds() > self._turn_ends)
        self._untimed += size
        if self._untimed >= UNTIMED_STEPS:
            self._untimed = 0
            self._begin_timing()
        return False

    def add(self, step: Step, lane: Lane = Lane.OUTPUT, *, times: int = 1) -> None:
        """Run a step in one of the next turns, so many times."""
        if not self._is_timing:
            self._begin_timing()
        self._steps_left = 0
        self._lanes[lane] += [(self._seconds(), step)] * times

    def add_event(self, step: Step, place: Place) -> None:
        """Let the event of a connection wait. The step has to reset ``is_waiting``."""
        lane = place.lane or Lane.REQUESTS
        # The shorter one, so that many large requests delay neither a handshake nor a keepalive.
        if place.expects_remainder and len(self._lanes[Lane.REMAINDERS]) < len(self._lanes[lane]):
            lane = Lane.REMAINDERS
        if place.expects_probe:
            place.expects_probe = False
            if len(self._lanes[Lane.PROBES]) < MAX_WAITING_PROBES:
                lane = Lane.PROBES
        place.is_waiting, place.expects_remainder = True, False
        self.add(step, lane)

    def run(self, step: Step, lane: Lane = Lane.OUTPUT) -> None:
        """Run a step at once if this turn has time left, or else in one of the next."""
        if self.must_wait():
            self.add(step, lane)
        else:
            step()

    def run_each[Item](self, step: Callable[[Item], object], items: Iterable[Item]) -> None:
        """Run a step for each of the present items. An item may have ended by the time of its step."""
        remaining = deque(items)
        while remaining and not self.must_wait():
            step(remaining.popleft())
        if remaining:
            self.add(partial(self._run_next, step, remaining))

    def run_steps(self, steps: Iterator[None]) -> None:
        """Run a generator that yields before each of its steps."""
        for _ in steps:
            if self.must_wait():
                self.add(partial(self.run_steps, steps))
                return

    def _run_next[Item](self, step: Callable[[Item], object], remaining: deque[Item]) -> None:
        item = remaining.popleft()
        if remaining:
            self._lanes[Lane.OUTPUT].append((self._seconds(), partial(self._run_next, step, remaining)))
        step(item)

    def _begin_timing(self) -> None:
        self._is_timing = True
        self._steps_left, self._turn_ends = TURN_STEPS, self._seconds() + TURN_SECONDS
        self._soon(self._end_turn)

    def _end_turn(self) -> None:
        if any(self._lanes):
            # Among the events, so that what a step leaves to the end of its turn precedes the next event of its socket.
            self._after_events(self._take_turn)
        else:
            self._is_timing = False

    def _take_turn(self) -> None:
        busy = [lane for lane in Lane if self._lanes[lane]]
        ends, steps_left = self._seconds() + TURN_SECONDS, TURN_STEPS
        self.is_serving = True
        try:
            for number, lane in enumerate(busy):
                shares, now = min(_MAX_SHARES.get(lane, len(busy)), len(busy) - number), self._seconds()
                steps_left -= self._serve(lane, steps_left // shares, now + (ends - now) / shares)
        finally:
            self.is_serving, self.waited_seconds = False, 0.0
            if not any(self._lanes):  # else the responses of this turn would wait, and then the next requests, for ever
                self._steps_left, self._turn_ends = TURN_STEPS, self._seconds() + TURN_SECONDS
            self._soon(self._end_turn)

    def _serve(self, lane: Lane, max_steps: int, ends: float) -> int:
        """Run at least one step of a lane, and return how many have run."""
        queue, count, now = self._lanes[lane], 0, self._seconds()
        late_seconds = (lane is Lane.REQUESTS and self.max_wait_seconds()) or inf
        spared_requests = 0 if lane is Lane.REQUESTS else SPARED_REQUESTS
        renewals = self._lanes[Lane.RENEWALS]
        if lane is Lane.POSTPONED and renewals and now - renewals[0][0] > LATE_RENEWAL_SECONDS:
            if renewals[0][0] < queue[0][0]:  # give way only to earlier reads, since a lasting load keeps adding more
                max_steps = POSTPONED_STEPS
            else:
                ends = now + (ends - now) * POSTPONED_SHARE
        elif lane is Lane.PROBES and self.waiting_requests:
            max_steps = PROBE_STEPS
        while queue and (not count or (count < max_steps and now <= ends)):
            # A refusal costs half as much as a small request. In strict order, there may be time for nothing else.
            takes_newest = count % 3 and now - queue[0][0] > late_seconds
            added, step = queue.pop() if takes_newest else queue.popleft()
            self.waited_seconds = now - added
            self._spared_requests = spared_requests
            count += 1
            step()
            now = self._seconds()
        return count
