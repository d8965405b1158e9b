"""What happened in a rehearsal: counts, faults, and the disturbances that the operator causes on purpose."""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from tests.tools.rehearsal.machine import Stalls

COUNTED: list[str] = []  #: the rows of the table, none of which may be zero over ten seeds
OUTAGE = "outage"  #: the disturbance from the loss of a majority until the end of its recovery
_SHOWN_OF_A_KIND = 3


def counted(name: str) -> str:
    """Add a row to the table, and return its name."""
    COUNTED.append(name)
    return name


def verdict(faults: list[str], doubts: list[str]) -> str:
    """Return the result of a seed in one word."""
    return "failed" if faults else "inconclusive" if doubts else "passed"


class Fault(Exception):
    """A broken promise after which the present action cannot continue."""


class TimedOut(Fault):
    """The same, decided by a time limit that does not allow for stalls."""


class Journal:
    """The record of one seed; any thread may write to it.

    :ivar faults: the first messages of each kind.
    :ivar doubts: likewise for what the machine may have caused; they make the run inconclusive.
    :ivar activity: what the operator is doing.
    """

    def __init__(self, seed: int, stalls: Stalls) -> None:
        self.stalls = stalls
        self.counts: Counter[str] = Counter()
        self.faults: list[str] = []
        self.doubts: list[str] = []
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

    def doubt(self, kind: str, message: str) -> None:
        """Record why this run cannot pass, although it may have no fault."""
        if self.count(f"INCONCLUSIVE: {kind}") <= _SHOWN_OF_A_KIND:
            self.doubts.append(f"{kind} (during {self.activity}): {message}")
            self.say(f"INCONCLUSIVE {self.doubts[-1]}")

    def late(self, kind: str, message: str, seconds: float) -> None:
        """Record a fault that a time limit decided; a doubt if one pause took half of these last seconds.

        Never use it for a safety fault, which no delay explains.
        """
        pause = self.stalls.longest_pause(time.monotonic() - seconds)
        message = f"{message}; the longest pause of the last {seconds:.1f} s took {pause:.1f} s"
        (self.fault if pause < seconds / 2 else self.doubt)(kind, message)

    def unserved(self, kind: str, message: str, seconds: float) -> None:
        """Like :meth:`late`, for what clients must expect if the majority was lost in these last seconds."""
        if self.was_disturbed(OUTAGE, since=time.monotonic() - seconds):
            self.count(f"expected without a majority: {kind}")
        else:
            self.late(kind, message, seconds)

    def conclude(self) -> None:
        """Doubt a run whose processes mostly waited for a processor: its clients have checked too little."""
        stalled, seconds = self.stalls.since(self._began), time.monotonic() - self._began
        if stalled > seconds / 2:
            self.doubt("the machine is overloaded", f"it stalled for {stalled:.0f} of {seconds:.0f} s")

    def wait_until[T](self, condition: Callable[[], T], what: str | Callable[[], str], seconds: float = 60) -> T:
        """Return the first true result of a condition.

        :raises Fault: there is none within ``seconds``, not counting stalls.
        """
        began, is_overdue = time.monotonic(), False
        while not (result := condition()):
            is_overdue = time.monotonic() - began > seconds
            if self.stalls.running_since(began) > seconds:
                raise Fault(f"waited {seconds} s for {what() if callable(what) else what}")
            time.sleep(0.25)
        if is_overdue:
            self.doubt("a wait was extended", f"more than {seconds} s for {what() if callable(what) else what}")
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
