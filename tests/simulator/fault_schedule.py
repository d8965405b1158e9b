"""Random times for faults, and a number for each fault, by which a later run can leave it out.

Subclasses define the effect of a fault and its end.
"""

import random
from collections.abc import Container
from typing import ClassVar

from tests.simulator.checked_cluster import CheckedCluster


class FaultSchedule:
    """Injects one class of faults into a cluster, at random times.

    :param random: draws the times and kinds of the faults. Each fault draws its details from its own generator, so that
        leaving one out changes the others as little as possible.
    :param pause_seconds: mean time between two faults.
    :param without: numbers of the faults that are left out.
    :cvar NUMBERED_FROM: the numbers begin after this one; the next thousand are reserved for this class of faults.
    :ivar counts: number of faults by kind, and of their consequences.
    :ivar injected: the faults so far: number, time and kind.
    """

    NUMBERED_FROM: ClassVar[int]

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        pause_seconds: float,
        without: Container[int] = (),
    ) -> None:
        self.counts: dict[str, int] = {}
        self.injected: list[tuple[int, float, str]] = []
        self._cluster = cluster
        self._schedule = random
        self._pause_seconds = pause_seconds
        self._without = without
        self._drawn = 0
        self._is_over = False

    def end(self) -> None:
        """Inject no more faults."""
        self._is_over = True

    def _next(self) -> None:
        pause = self._schedule.expovariate(1 / self._pause_seconds)
        self._cluster.clock.callLater(pause, self._inject)

    def _inject(self) -> None:
        if self._is_over:
            return
        kind = self._draw_kind()
        rng = independent_rng(self._schedule)
        self._drawn += 1
        number = self.NUMBERED_FROM + self._drawn
        if number not in self._without:
            self._begin(number, kind, rng)
        self._next()

    def _draw_kind(self) -> str:
        """Draw the kind of a fault; empty if it depends on the state of the cluster."""
        return ""

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        raise NotImplementedError

    def _record(self, number: int, kind: str) -> None:
        self.injected.append((number, round(self._cluster.clock.seconds(), 3), kind))

    def _count(self, what: str, times: int = 1) -> None:
        self.counts[what] = self.counts.get(what, 0) + times


class WeightedFaultSchedule(FaultSchedule):
    """Faults whose kinds are methods of the subclass.

    :param weights: relative frequency of each kind, by the name of its method.
    :cvar CALLED: name of these faults in the trace.
    """

    CALLED: ClassVar[str]

    def __init__(
        self,
        cluster: CheckedCluster,
        *,
        random: random.Random,
        pause_seconds: float,
        weights: dict[str, float],
        without: Container[int] = (),
    ) -> None:
        super().__init__(cluster, random=random, pause_seconds=pause_seconds, without=without)
        self._random = random  # the generator of the present fault
        self._weights = weights

    def _draw_kind(self) -> str:
        kinds = list(self._weights)
        return self._schedule.choices(kinds, [self._weights[each] for each in kinds])[0]

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        self._count(kind)
        self._record(number, kind)
        self._cluster.trace.note(f"{self.CALLED} {number} {kind}")
        self._random = rng
        getattr(self, kind)()


def independent_rng(rng: random.Random) -> random.Random:
    """Return a generator whose values do not depend on what is drawn from ``rng`` afterwards."""
    return random.Random(rng.getrandbits(64))
