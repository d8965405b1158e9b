"""Sends writes at a fixed rate, whatever happens to earlier ones, to find out when writes succeed again after a
failover.

There is one connection to each server that stays; lost connections are not replaced.
"""

import selectors
import time
from collections.abc import Callable
from typing import Any, Final

from benchmarks.load.closed import make_codec
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.socket_load import LoadConnection

PER_SECOND: Final = 100  #: unless the load has a rate
_SETTLED_SECONDS: Final = 1.0  # a write that is sent this long after the warm-up, and succeeds, ends the run
_LINGER_SECONDS: Final = 1.0  # for which a load with a rate then waits for the remaining responses


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Send the writes; return when each successful one was sent and answered, by the monotonic clock."""
    selector = selectors.DefaultSelector()
    links = [LoadConnection(address, make_codec(load)) for address in load.addresses]
    for link in links:
        selector.register(link.socket, selectors.EVENT_READ, link)
    succeeded: list[tuple[float, float]] = []
    errors = 0
    began = time.monotonic()
    warm = began + load.warmup_seconds
    end = warm + load.seconds
    number = 0
    announced = is_settled = False
    while (now := time.monotonic()) < end:
        if not is_settled and succeeded and succeeded[-1][0] > warm + _SETTLED_SECONDS:
            is_settled, end = True, now + _LINGER_SECONDS
        if is_settled and not (load.rate and any(link.sent for link in links)):
            break
        if now >= warm and not announced:
            announced = True
            begun()
        due = end if is_settled else began + number / (load.rate or PER_SECOND)
        if now >= due:
            links[number % len(links)].request([load.key(number)])
            number += 1
            continue
        for key, _ in selector.select(due - now):
            link = key.data
            sent = link.sent
            try:
                good, bad = link.receive()
            except ConnectionError:
                selector.unregister(link.socket)
                continue
            answered = time.monotonic()
            # perf_counter and monotonic are the same clock on Linux.
            succeeded += [(sent.pop(which), answered) for which in good]
            for which in bad:
                sent.pop(which, None)
            errors += len(bad)
    for link in links:
        link.socket.close()
    return {"succeeded": succeeded, "sent": number, "errors": errors}
