"""One client takes a free lock and releases it, again and again, by etcd's lock service."""

import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

from benchmarks.load.mix import Mix
from raftkv.cli.bench.load import Load


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run the cycles; each counts as one request."""
    with closing(Mix(load)) as mix:
        lease = mix.ask("grant", TTL=600).ID

        def cycle_for(seconds: float) -> None:
            end = time.monotonic() + seconds
            while (began := time.monotonic()) < end:
                mix.ask("unlock", key=mix.ask("lock", name=b"lock", lease=lease).key)
                mix.delays["cycle"].append(time.monotonic() - began)

        cycle_for(load.warmup_seconds)
        mix.take_figures()
        begun()
        cycle_for(load.seconds)
        return mix.take_figures()
