"""What happened in a rehearsal: counts, faults, and the disturbances that the operator causes on purpose."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeVar

from tests.rehearsal.machine import Stalls

T = TypeVar("T")

COUNTED: list[str] = []  #: the rows of the table, none of which may be zero over ten seeds
EXCUSED = "excused by a stall"  #: begins the rows of delays that are no faults
_SHOWN_OF_A_KIND = 3


def counted(name: str) -> str:
    """Add a row to the table, and return its name."""
    COUNTED.append(name)
    return name


class Fault(Exception):
    """A broken promise after which the present action cannot continue."""


class TimedOut(Fault):
    """The same, decided by a time limit that does not allow for stalls."""


class Journal:
    """The record of one seed; any thread may write to it.

    :ivar faults: the first messages of each kind.
    :ivar activity: what the operator is doing.
    """

    def __init__(self, seed: int, stalls: Stalls) -> None:
        self.stalls = stalls
        self.counts: Counter[str] = Counter()
        self.faults: list[str] = []
        self.activity = "start"
        self._seed = seed
        self._began = time.monotonic()
        self._disturbed_until: dict[str, float] = {}
        self._lock = threading.Lock()

    def say(self, text: str) -> None:
        """Print a line of progress."""
        seconds = time.monotonic() - self._began
        print(f"{time.strftime('%T')} seed {self._seed} {seconds:4.0f} s  {text}\n", end="", flush=True)

    def count(self, name: str, number: int = 1) -> int:
        """Add to a count, and return it."""
        with self._lock:
            self.counts[name] += number
            return self.counts[name]

    def fault(self, kind: str, message: str) -> None:
        """Record a broken promise. The rehearsal continues, so that one fault does not hide the others."""
        if self.count(f"FAULT: {kind}") <= _SHOWN_OF_A_KIND:
            self.faults.append(f"{kind} (during {self.activity}): {message}")
            self.say(f"FAULT {self.faults[-1]}")

    def late(self, kind: str, message: str, seconds: float) -> None:
        """Record a fault that a time limit decided, unless the machine stalled for half of these last seconds."""
        stalled = self.stalls.since(time.monotonic() - seconds)
        message = f"{message}; the machine stalled for {stalled:.1f} of the last {seconds:.1f} s"
        if stalled < seconds / 2:
            self.fault(kind, message)
        elif self.count(f"{EXCUSED}: {kind}") <= _SHOWN_OF_A_KIND:
            self.say(f"excused: {kind}: {message}")

    def wait_until(self, condition: Callable[[], T], what: str | Callable[[], str], seconds: float = 60) -> T:
        """Return the first true result of a condition.

        :raises Fault: there is none within ``seconds``, not counting stalls.
        """
        began = time.monotonic()
        while not (result := condition()):
            if self.stalls.running_since(began) > seconds:
                raise Fault(f"waited {seconds} s for {what() if callable(what) else what}")
            time.sleep(0.25)
        return result

    @contextmanager
    def disturbing(self, *names: str) -> Iterator[None]:
        """Announce disturbances, such as the name of a node that is stopped, for the duration of a block."""
        self._disturbed_until.update(dict.fromkeys(names, math.inf))
        try:
            yield
        finally:
            self._disturbed_until.update(dict.fromkeys(names, time.monotonic()))

    def was_disturbed(self, *names: str, since: float) -> bool:
        """Return whether any of these disturbances lasted beyond a moment."""
        return any(self._disturbed_until.get(name, -math.inf) >= since for name in names)
