"""Keeps the pauses of Python's cyclic garbage collector short, and returns freed memory to the system.

Almost all objects of a node are freed by reference counting. The cyclic collector visits all tracked containers, so
with a million keys a full collection would stop the process for a tenth of a second. Two measures prevent that:

* Young generations are collected often, so that each collection visits few objects.
* When a full collection takes long, the surviving objects are frozen (``gc.freeze``) and never visited again. So the
  large dictionary of the store is frozen while it is still small.

Python's own rules are not suitable. They start a full collection when a quarter of the objects is new, however many
that is. And they count new containers minus freed ones: overwriting a record creates one and frees one, so no
collection started while a million records became young.

Frozen objects are still freed by reference counting. Only a reference cycle that existed when it was frozen is never
freed. See ``docs/decisions/pauses.md``.
"""

import ctypes
import gc
import time
from collections.abc import Callable, Mapping
from typing import Final

from twisted.application.service import Service
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.internet.task import LoopingCall

# The first number: new minus freed containers between two collections of the youngest generation, which take 2 to 4 ms.
# The others: collections of a generation before the next one is collected. Full collections are started here only.
_YOUNG_CONTAINERS: Final = 10_000
_THRESHOLDS: Final = (_YOUNG_CONTAINERS, 5, 1_000_000)
_CHECK_SECONDS: Final = 0.25  # a check takes 3 ms after 100,000 overwritten records a second, and 0.1 ms when idle
_NEW_CONTAINERS: Final = 25_000  # new minus freed containers between full collections; a long one takes 10 to 20 ms
_MAX_CHECKS: Final = 240  # maximum number of checks between full collections: a minute
_MAX_LOADING_CHECKS: Final = 40  # ten seconds
_LONG_SECONDS: Final = 0.01
_TRIM_SECONDS: Final = 15.0  # a trim takes about 0.1 s for each GB that was freed since the last one


def tune_collector() -> None:
    """Set the thresholds; :class:`GarbageCollector` does the rest."""
    gc.set_threshold(*_THRESHOLDS)


def freeze_long_lived() -> None:
    """Exclude all existing objects from future collections: modules, classes, and the loaded log.

    This is a full collection, so it is called before the node serves requests. After a fork it also keeps memory shared
    with the parent, because the collector does not write to frozen objects.
    """
    gc.collect()
    gc.freeze()


def trim_heap() -> None:
    """Return the free pages of the heap to the system.

    By itself, glibc only returns the end of the heap. A node would keep the memory of deleted values until it stops.
    """
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim"):
        library.malloc_trim(0)


class GarbageCollector(Service):
    """Starts collections several times a second, and freezes the objects that survive a long one.

    :param clock: the reactor, or a test's clock.
    :param collect: collects a generation; like the next two a function of :mod:`gc`.
    :param count: returns, as the first number, the new minus the freed containers since the last collection.
    :param freeze: excludes all existing objects from future collections.
    :param seconds: the processor time of this thread, which does not include that of other processes.
    :param trim: returns freed memory to the system, once in ``trim_seconds``.
    :ivar is_urgent: returns whether a few containers may be growing quickly, as in a large range delete. Then each
        check is a full collection, so that they are frozen while they are small.
    :ivar is_loading: if set before the start, returns whether the node still loads its state. While it does, and for
        at most ten seconds, new objects are frozen without a collection, since nearly all of them stay.
    """

    name = "collector"

    def __init__(
        self,
        clock: IReactorTime,
        *,
        collect: Callable[[int], object] = gc.collect,
        count: Callable[[], tuple[int, int, int]] = gc.get_count,
        freeze: Callable[[], object] = gc.freeze,
        seconds: Callable[[], float] = time.thread_time,
        trim: Callable[[], object] = trim_heap,
        trim_seconds: float = _TRIM_SECONDS,
    ) -> None:
        self.is_urgent: Callable[[], bool] = lambda: False
        self.is_loading: Callable[[], bool] | None = None
        self._clock = clock
        self._collecting: IDelayedCall | None = None
        self._collect = collect
        self._count = count
        self._freeze = freeze
        self._seconds = seconds
        self._trim_seconds = trim_seconds
        self._new_containers = 0  # approximate number since the last full collection
        self._checks = 0
        self._loop = LoopingCall(self._check)
        self._trimming = LoopingCall(trim)
        self._loop.clock = self._trimming.clock = clock

    def startService(self) -> None:
        super().startService()
        gc.callbacks.append(self.passed)
        self._checks = 0
        if self.is_loading is not None:
            gc.disable()
        self._loop.start(_CHECK_SECONDS, now=False)
        self._trimming.start(self._trim_seconds, now=False)

    def stopService(self) -> None:
        super().stopService()
        self._loop.stop()
        self._trimming.stop()
        if self._collecting is not None and self._collecting.active():
            self._collecting.cancel()
        gc.callbacks.remove(self.passed)
        self._end_loading()

    def passed(self, phase: str, info: Mapping[str, int]) -> None:
        """Count new containers; called by Python before and after each collection, in any thread."""
        if phase == "start":
            self._new_containers += self._count()[0]

    def _check(self) -> None:
        self._checks += 1
        if self.is_loading is not None:
            if self._checks <= _MAX_LOADING_CHECKS and self.is_loading():
                self._freeze()
            else:
                self._end_loading()
        elif (
            self._new_containers + self._count()[0] >= _NEW_CONTAINERS
            or self._checks >= _MAX_CHECKS
            or self.is_urgent()
        ):
            # Serve pending requests first: another timer, such as a snapshot's, may have delayed them already.
            self._collecting = self._clock.callLater(0, self._collect_all)
            # A time in the past puts it before a snapshot's next slice, which then sees the delay and is shorter.
            self._collecting.delay(-_CHECK_SECONDS)
        else:
            self._collect(0)

    def _end_loading(self) -> None:
        if self.is_loading is not None:
            self.is_loading = None
            gc.enable()

    def _collect_all(self) -> None:
        began = self._seconds()
        self._collect(2)
        self._new_containers = self._checks = 0
        if self._seconds() - began >= _LONG_SECONDS:
            # The full collection has just removed all garbage, so none is frozen.
            self._freeze()
