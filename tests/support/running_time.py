"""A clock for tests with real threads and sockets: it stands still while the process does not run.

Such a test can have time limits of a fraction of a second, although a busy machine stalls it for seconds. The clock
does not help a test that waits for another process, or that forks.
"""

import os
import threading
import time
from time import monotonic as real_seconds
from time import sleep as real_sleep

from twisted.trial.unittest import SynchronousTestCase

_TICK_SECONDS = 0.01
_LONGEST_GAP_SECONDS = 0.015  # between two ticks; the rest of a longer one is a stall


class RunningTime:
    """A thread notes that the process runs. Readers take no lock, so they can be interrupted anywhere."""

    def __init__(self) -> None:
        self._last_tick = (real_seconds(),) * 2  # in real time, and on this clock
        self._pid = os.getpid()
        self._stopped = threading.Event()
        self._ticker = threading.Thread(target=self._tick, name="running time", daemon=True)
        self._ticker.start()

    def _tick(self) -> None:
        while not self._stopped.wait(_TICK_SECONDS):
            self._last_tick = self._now()

    def _now(self) -> tuple[float, float]:
        real, running = self._last_tick
        gap = real_seconds() - real
        is_ticking = not self._stopped.is_set() and self._pid == os.getpid()  # the child of a fork lacks the thread
        return real + gap, running + (min(gap, _LONGEST_GAP_SECONDS) if is_ticking else gap)

    def seconds(self) -> float:
        return self._now()[1]

    def sleep(self, seconds: float) -> None:
        end = self.seconds() + seconds
        real_sleep(seconds)
        while (left := end - self.seconds()) > 0:
            real_sleep(left)

    def stop(self) -> None:
        """End the thread. For those who still read the clock, it then follows real time."""
        self._stopped.set()
        self._ticker.join()


def use_running_time(case: SynchronousTestCase) -> None:
    """Replace the monotonic clocks of the module ``time`` until the test ends. Call it before creating a client."""
    clock = RunningTime()
    case.addCleanup(clock.stop)
    case.patch(time, "monotonic", clock.seconds)
    case.patch(time, "sleep", clock.sleep)
    if hasattr(time, "clock_gettime"):
        real, wall = time.clock_gettime, time.CLOCK_REALTIME
        case.patch(time, "clock_gettime", lambda which: real(which) if which == wall else clock.seconds())
