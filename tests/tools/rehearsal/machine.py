"""Measures how long the machine withheld the processor from the rehearsal, and what its processes use.

A time-out proves nothing about a node that could not run, so it makes the run inconclusive. The kernel reports how long
each process has run, and how long it was runnable without running.
"""

import bisect
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.functional.processes import Node

_SAMPLE_SECONDS = 0.5
_PAUSED_SHARE = 0.02  # a runnable process that gets less of a processor is paused
_BUSY_SHARE = 0.8


def family(pid: int) -> Iterator[int]:
    """Yield a process and its descendants."""
    yield pid
    with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
        for thread in os.listdir(f"/proc/{pid}/task"):
            for child in Path(f"/proc/{pid}/task/{thread}/children").read_text().split():
                yield from family(int(child))


def memory_bytes(pid: int) -> int:
    """Return the resident memory of a process without mapped files; 0 if it has ended."""
    found = re.search(r"RssAnon:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) * 1024 if found else 0


def processor_seconds() -> float:
    """Return the processor time of this process and its descendants, including those that have ended."""
    ticks = 0
    for pid in family(os.getpid()):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


class Scheduled(NamedTuple):
    """The seconds for which a process has run and has waited for a processor, and whether it wants one."""

    ran: float
    waited: float
    is_runnable: bool


def _scheduled(pids: Iterable[int]) -> dict[int, Scheduled]:
    found = {}
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            ran, waited, _ = (int(each) / 1e9 for each in Path(f"/proc/{pid}/schedstat").read_text().split())
            state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
            found[pid] = Scheduled(ran, waited, state == "R")
    return found


class Stalls:
    """The time in which this process, which has the clients, or a node waited for a processor.

    :ivar nodes: other processes, such as the operator's commands, do not count.
    """

    def __init__(self, now: Callable[[], float] = time.monotonic, read: Callable[..., dict] = _scheduled) -> None:
        self.nodes: list[Node] = []
        self._now, self._read = now, read
        self._samples = [(now(), 0.0, 0.0)]  # a moment, the stalled seconds until then, and the pause that ends there
        self._processes: dict[int, Scheduled] = {}
        self._paused: dict[int, float] = {}  # for how long, by process
        self._lock = threading.Lock()

    def start(self) -> None:
        """Measure until the end of the process."""
        threading.Thread(target=self._sample_forever, daemon=True).start()

    def longest_pause(self, moment: float) -> float:
        """Return the seconds of the longest single pause of a process after a moment of ``time.monotonic``."""
        return max([0.0, *(min(pause, end - moment) for end, _, pause in self._samples_since(moment))])

    def since(self, moment: float) -> float:
        """Return the sum of all waits after a moment. It shows a slow machine, but explains no single delay."""
        samples = self._samples_since(moment)
        return samples[-1][1] - samples[0][1]

    def running_since(self, moment: float) -> float:
        """Return the other seconds after a moment."""
        return self._now() - moment - self.since(moment)

    def _samples_since(self, moment: float) -> list[tuple[float, float, float]]:
        if self._now() > self._samples[-1][0] + 2 * _SAMPLE_SECONDS:
            self.sample()  # the caller may be the first to run after a stall
        return self._samples[max(0, bisect.bisect(self._samples, (moment,)) - 1) :]

    def _sample_forever(self) -> None:
        while True:
            time.sleep(_SAMPLE_SECONDS)
            self.sample()

    def sample(self) -> None:
        """Note what has happened since the last call."""
        with self._lock:
            (before, total, _), now = self._samples[-1], self._now()
            # A late sample also shows a pause of the whole machine, which the kernel does not count.
            stalled = late = max(0.0, now - before - _SAMPLE_SECONDS)
            earlier, paused = self._processes, {}
            self._processes = self._read([os.getpid(), *(node.process.pid for node in self.nodes if node.process)])
            for pid, new in self._processes.items():
                old = earlier.get(pid, Scheduled(0.0, 0.0, False))
                ran, waited = new.ran - old.ran, new.waited - old.waited
                # A process that also slept has caught up with its work, so its short waits do not add up.
                if ran + waited > _BUSY_SHARE * (now - before):
                    stalled = max(stalled, waited)
                if old.is_runnable and new.is_runnable and ran < _PAUSED_SHARE * (now - before):
                    paused[pid] = self._paused.get(pid, 0.0) + now - before
            self._paused = paused
            self._samples.append((now, total + min(stalled, now - before), max([late, *paused.values()])))
