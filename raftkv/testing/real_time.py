"""The wall clock of nodes that run in the process of a test, which may use freezegun or time-machine."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from raftkv.client.runtime import monotonic_clock


def real_wall_clock() -> Callable[[], float]:
    """Return a clock for Unix time that follows the monotonic one."""
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    source = hatch.time if hatch is not None and hatch.is_travelling() else time
    now = monotonic_clock()
    offset: float = source.clock_gettime(time.CLOCK_REALTIME) - now()  # freezegun does not replace this function
    return lambda: offset + now()
