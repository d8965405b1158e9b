"""Generates load for PySyncObj. Its only client is the observer, a member that does not vote."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from raftkv.bench.client_load import ResponseRecorder
from raftkv.bench.generator_process import LocalMonitor
from raftkv.bench.load import Load


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run a load of puts."""
    from benchmarks.peers.pysyncobj_server import Store

    recorder = ResponseRecorder(load, LocalMonitor(begun))
    store = Store(None, load.addresses, is_ticked_by_hand=True)
    give_up = time.monotonic() + 30
    while not store.isReady():
        store.doTick(0.01)
        if time.monotonic() > give_up:
            raise RuntimeError("PySyncObj's observer is not ready after 30 s")
    under_way = 0
    value_of = load.values()

    def ask() -> None:
        nonlocal under_way
        under_way += 1
        key, sent = next(recorder.keys), time.perf_counter()
        store.put(key, value_of(key), callback=lambda _, error: answered(sent, error))

    def answered(sent: float, error: int) -> None:
        nonlocal under_way
        under_way -= 1
        recorder.answered(sent, "" if error == 0 else "error")

    while recorder.is_running:
        while under_way < load.outstanding:
            ask()
        store.doTick(0.001)
    store.destroy()
    return recorder.finish().figures()
