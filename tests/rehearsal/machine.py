"""Measures how long the machine withheld the processor from the rehearsal, and what its processes use.

A time-out proves nothing about a node that could not run. The kernel reports how long each process was runnable without
running, and that time is the only excuse for being late.
"""

from __future__ import annotations

import bisect
import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_SAMPLE_SECONDS = 0.5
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


class Stalls:
    """The time in which this process, or the worst affected of its descendants, waited for a processor."""

    def __init__(self) -> None:
        self._samples = [(time.monotonic(), 0.0)]  # a moment, and the stalled seconds until then
        self._times: dict[int, tuple[float, float]] = {}  # for which each process has run and waited
        self._lock = threading.Lock()
        threading.Thread(target=self._sample_forever, daemon=True).start()

    def since(self, moment: float) -> float:
        """Return the stalled seconds after a moment of ``time.monotonic``."""
        if time.monotonic() > self._samples[-1][0] + 2 * _SAMPLE_SECONDS:
            self._sample()  # the caller may be the first to run after a stall
        place = max(0, bisect.bisect(self._samples, (moment, 0.0)) - 1)
        return self._samples[-1][1] - self._samples[place][1]

    def running_since(self, moment: float) -> float:
        """Return the other seconds after a moment."""
        return time.monotonic() - moment - self.since(moment)

    def _sample_forever(self) -> None:
        while True:
            time.sleep(_SAMPLE_SECONDS)
            self._sample()

    def _sample(self) -> None:
        with self._lock:
            (before, total), now = self._samples[-1], time.monotonic()
            # A late sample also shows a pause of the whole machine, which the kernel does not count.
            stalled, earlier, self._times = max(0.0, now - before - _SAMPLE_SECONDS), self._times, {}
            for pid in family(os.getpid()):
                with suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
                    ran, waited, _ = (int(each) / 1e9 for each in Path(f"/proc/{pid}/schedstat").read_text().split())
                    self._times[pid] = ran, waited
                    ran_before, waited_before = earlier.get(pid, (0.0, 0.0))
                    # A process that also slept has caught up with its work, so its short waits do not add up.
                    if ran - ran_before + waited - waited_before > _BUSY_SHARE * (now - before):
                        stalled = max(stalled, waited - waited_before)
            self._samples.append((now, total + min(stalled, now - before)))
