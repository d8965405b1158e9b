"""Measures how long the reactor is blocked, and why.

A timer of one millisecond is restarted each time it fires; its delay is the pause. The CPU time of the reactor's thread
distinguishes work from waiting. That of other threads shows whether it waited for them (they share the interpreter's
lock) or for other processes. Garbage collections are recorded too.
"""

import gc
import time
from array import array
from dataclasses import dataclass, field
from typing import Any, Final

INTERVAL_SECONDS: Final = 0.001


@dataclass(frozen=True, slots=True, kw_only=True)
class Pause:
    """One delay of the reactor, in milliseconds.

    :ivar late: the delay.
    :ivar own: CPU time of the reactor's thread since the previous turn.
    :ivar others: CPU time of all other threads.
    :ivar collector: duration of garbage collections, in any thread.
    :ivar generation: the oldest collected generation, or -1.
    """

    late: float = 0.0
    own: float = 0.0
    others: float = 0.0
    collector: float = 0.0
    generation: int = -1

    @property
    def cause(self) -> str:
        """The main cause of the pause, as far as it is known."""
        if self.collector >= self.late / 2:
            return f"collector, generation {self.generation}"
        if self.own >= self.late / 2:
            return "work in the reactor"
        if self.others >= self.late / 2:
            return "waiting for another thread"
        return "waiting for the machine"


@dataclass(slots=True)
class Phase:
    """The pauses of one phase of a benchmark.

    :ivar busiest: the turn with the most CPU time of the reactor's thread, which does not depend on other processes.
    :ivar ours_longest: upper bound of this process's contribution to one pause, in milliseconds: the CPU time of all
        threads, but at most the pause.
    """

    name: str
    began: float
    seconds: float = 0.0
    lateness: array[float] = field(default_factory=lambda: array("d"))
    longest: Pause = field(default_factory=Pause)
    busiest: Pause = field(default_factory=Pause)
    collector_longest: float = 0.0
    ours_longest: float = 0.0

    def percentile(self, part: float) -> float:
        """Return the delay in milliseconds that ``part`` of the turns did not exceed."""
        ordered = sorted(self.lateness)
        return ordered[min(int(part * len(ordered)), len(ordered) - 1)] if ordered else 0.0

    def figures(self) -> dict[str, Any]:
        """Return all figures for JSON."""
        return {
            "phase": self.name,
            "seconds": round(self.seconds, 2),
            "turns": len(self.lateness),
            "p50_ms": round(self.percentile(0.5), 2),
            "p99_ms": round(self.percentile(0.99), 2),
            "p999_ms": round(self.percentile(0.999), 2),
            "longest_ms": round(self.longest.late, 1),
            "cause": self.longest.cause if self.longest.late >= 5.0 else "",
            "over_50_ms": sum(late > 50.0 for late in self.lateness),
            "ours_ms": round(self.ours_longest, 1),
            "busiest_ms": round(self.busiest.own, 1),
            "collector_ms": round(self.collector_longest, 1),
        }


class Probe:
    """Measures the pauses of a reactor.

    :param reactor: the real one, with a monotonic clock.
    """

    def __init__(self, reactor: Any) -> None:
        self.phases: list[Phase] = []
        self._reactor = reactor
        self._passes: list[tuple[float, int]] = []
        self._pass_began = 0.0
        self._due = self._own = self._all = 0.0
        self._timer: Any = None

    def start(self) -> None:
        """Start measuring; a phase must have been entered."""
        gc.callbacks.append(self._collecting)
        self._schedule()

    def stop(self) -> None:
        """Stop watching."""
        gc.callbacks.remove(self._collecting)
        self._timer.cancel()
        self._close()

    def enter(self, name: str) -> Phase:
        """Start a phase, and end the previous one."""
        self._close()
        self.phases.append(Phase(name, time.monotonic()))
        return self.phases[-1]

    def _close(self) -> None:
        if self.phases:
            self.phases[-1].seconds = time.monotonic() - self.phases[-1].began

    def _collecting(self, stage: str, info: dict[str, int]) -> None:
        if stage == "start":
            self._pass_began = time.perf_counter()
        else:
            self._passes.append((1000 * (time.perf_counter() - self._pass_began), info["generation"]))

    def _schedule(self) -> None:
        self._own, self._all = time.thread_time(), time.process_time()
        self._due = time.monotonic() + INTERVAL_SECONDS
        self._timer = self._reactor.callLater(INTERVAL_SECONDS, self._turn)

    def _turn(self) -> None:
        own = 1000 * (time.thread_time() - self._own)
        passes, self._passes = self._passes, []
        pause = Pause(
            late=max(0.0, 1000 * (time.monotonic() - self._due)),
            own=own,
            others=max(0.0, 1000 * (time.process_time() - self._all) - own),
            collector=sum(took for took, _ in passes),
            generation=max((generation for _, generation in passes), default=-1),
        )
        self._note(self.phases[-1], pause)
        self._schedule()

    def _note(self, phase: Phase, pause: Pause) -> None:
        phase.collector_longest = max(phase.collector_longest, pause.collector)
        phase.lateness.append(pause.late)
        if pause.late > phase.longest.late:
            phase.longest = pause
        phase.ours_longest = max(phase.ours_longest, min(pause.late, pause.own + pause.others))
        if pause.own > phase.busiest.own:
            phase.busiest = pause
