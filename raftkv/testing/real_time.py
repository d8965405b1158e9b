"""The wall clock of nodes and clients in the process of a test, which may use freezegun or time-machine."""

import sys
import time
from collections.abc import Callable
from typing import Any

from raftkv.client.sending.runtime import monotonic_clock


def real_wall_clock() -> Callable[[], float]:
    """Return a clock for Unix time that follows the monotonic one."""
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    source = hatch.time if hatch is not None and hatch.is_travelling() else time
    now = monotonic_clock()
    offset: float = source.clock_gettime(time.CLOCK_REALTIME) - now()  # freezegun does not replace this function
    return lambda: offset + now()


def protect_reactor() -> Callable[[], object]:
    """Give that clock to the global reactor, which runs the timers of Twisted's clients, unless it has its own.

    :return: reverts that.
    """
    reactor: Any = sys.modules.get("twisted.internet.reactor")
    if reactor is None or getattr(reactor.seconds, "__module__", "") not in ("time", "freezegun.api"):
        return lambda: None
    before = reactor.seconds
    # freezegun remembers what to replace until the set of names changes, so this adds one.
    reactor.seconds = reactor.raftkv_seconds = real_wall_clock()

    def revert() -> None:
        if reactor.seconds is reactor.raftkv_seconds:  # otherwise the end of a freeze has restored it
            reactor.seconds = before
        del reactor.raftkv_seconds

    return revert
