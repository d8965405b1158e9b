"""Reduces a failing run: it leaves out faults, clients and time as long as the run still fails in the same way.

A reduced run counts only if it breaks the same rule; otherwise it would show another bug. Faults are removed as in
delta debugging (Zeller and Hildebrandt): first halves of them, then quarters, down to single ones.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from tests.simulator.outcome import Outcome
from tests.simulator.random_settings import FAULT_SECONDS


@dataclass(frozen=True, slots=True, kw_only=True)
class Reduction:
    """The parts that are left out of a run; by default none. The remaining faults stay the same, as far as possible.

    :ivar without: numbers of the faults that are left out. Those of :class:`~.faults.Faults` begin at 1, changes of
        members at 1001, and so on, see :attr:`.FaultSchedule.NUMBERED_FROM`.
    :ivar clients: largest number of clients; ``None`` for all.
    :ivar seconds: time at which the faults end; ``None`` for the usual time.
    """

    without: frozenset[int] = frozenset()
    clients: int | None = None
    seconds: float | None = None

    def arguments(self) -> list[str]:
        """Return the command line arguments for this reduction."""
        arguments: list[str] = []
        if self.without:
            arguments += ["--without", ",".join(map(str, sorted(self.without)))]
        if self.clients is not None:
            arguments += ["--clients", str(self.clients)]
        if self.seconds is not None:
            arguments += ["--until", f"{self.seconds:g}"]
        return arguments


COMPLETE = Reduction()


@dataclass(frozen=True, slots=True, kw_only=True)
class Shrunk:
    """A reduced run that still fails.

    :ivar runs: number of runs that were needed to find it.
    """

    reduction: Reduction
    outcome: Outcome
    runs: int


def shrink(run: Callable[[Reduction], Outcome], outcome: Outcome, *, max_runs: int = 80) -> Shrunk:
    """Reduce a failing run.

    :param run: repeats the run with a reduction.
    :param outcome: of the complete run.
    :param max_runs: largest number of runs.
    """
    return _Shrinker(run, outcome, max_runs).run()


def rule_of(failure: str) -> str:
    """Return what two failures have in common if they are the same: the error and, for a violation, the rule."""
    return ":".join(failure.split(":")[:2]) if failure.startswith("Violation") else failure.split(":")[0]


class _Shrinker:
    """Keeps the smallest run that fails."""

    def __init__(self, run: Callable[[Reduction], Outcome], outcome: Outcome, max_runs: int) -> None:
        self._run = run
        self._rule = rule_of(outcome.failure)
        self._best, self._outcome = COMPLETE, outcome
        self._runs_left = max_runs
        self._max_runs = max_runs

    def run(self) -> Shrunk:
        self._shorten()
        self._remove_faults()
        self._remove_clients()
        self._shorten()
        return Shrunk(reduction=self._best, outcome=self._outcome, runs=self._max_runs - self._runs_left)

    def _still_fails(self, candidate: Reduction) -> bool:
        if self._runs_left <= 0 or candidate == self._best:
            return False
        self._runs_left -= 1
        outcome = self._run(candidate)
        if rule_of(outcome.failure) != self._rule:
            return False
        self._best, self._outcome = candidate, outcome
        return True

    def _shorten(self) -> None:
        """End the faults at the time of the failure, then earlier and earlier."""
        now = self._best.seconds or FAULT_SECONDS
        failed_at = math.ceil(self._outcome.simulated_seconds * 10) / 10
        if failed_at < now:
            self._still_fails(replace(self._best, seconds=failed_at))
        while (now := self._best.seconds or FAULT_SECONDS) > 1.0:
            if not self._still_fails(replace(self._best, seconds=round(now / 2, 1))):
                break

    def _remove_faults(self) -> None:
        size = len(self._outcome.injected)
        while size >= 1 and self._runs_left:
            for part in self._parts(size):
                # Without an earlier fault, the run may fail before it comes to the others.
                present = part & {number for number, _, _ in self._outcome.injected}
                if present:
                    self._still_fails(replace(self._best, without=self._best.without | present))
            size //= 2

    def _parts(self, size: int) -> Iterator[frozenset[int]]:
        """Divide the remaining faults into parts of a size, the last ones first."""
        numbers = [number for number, _, _ in self._outcome.injected]
        for end in range(len(numbers), 0, -size):
            yield frozenset(numbers[max(0, end - size) : end])

    def _remove_clients(self) -> None:
        for clients in (1, 2, 3, 5):
            if self._best.clients is None and self._still_fails(replace(self._best, clients=clients)):
                return
