"""Generates load with the asynchronous Python client of each system.

For raftkv this is :class:`raftkv.client.NativeClient`. For etcd it is ``grpcio``'s asyncio channel with prepared
messages, which is less work than any etcd client does. For PySyncObj it is its observer, a member that does not vote
and receives every entry; PySyncObj has no other client.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Any

from benchmarks.load.grpc import body
from raftkv.bench.client_load import ResponseRecorder
from raftkv.bench.generator_process import LocalMonitor
from raftkv.bench.load import Load


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run a load with the client of one system."""
    monitor = LocalMonitor(begun)
    if load.protocol == "raftkv":
        from raftkv.bench.client_load import run_client_load

        return run_client_load(load, monitor).figures()
    recorder = ResponseRecorder(load, monitor)
    {"etcd": _etcd, "pysyncobj": _pysyncobj}[load.protocol](load, recorder)
    return recorder.finish().figures()


def _etcd(load: Load, recorder: ResponseRecorder) -> None:
    import grpc

    async def one_after_the_other(put: Any) -> None:
        value_of = load.values()
        while recorder.is_running:
            key, sent = next(recorder.keys), time.perf_counter()
            try:
                await put(body("put", key, value_of(key)))
            except grpc.RpcError:
                recorder.answered(sent, "error")
            else:
                recorder.answered(sent)

    async def all_of_them() -> None:
        async with grpc.aio.insecure_channel(load.addresses[0]) as channel:
            put = channel.unary_unary("/etcdserverpb.KV/Put")  # bytes in, bytes out
            await asyncio.gather(*(one_after_the_other(put) for _ in range(load.outstanding)))

    asyncio.run(all_of_them())


def _pysyncobj(load: Load, recorder: ResponseRecorder) -> None:
    from benchmarks.peers.pysyncobj_server import Store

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
