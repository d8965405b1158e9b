"""Generates load with the asyncio client of each system, which many tasks share.

For raftkv this is :class:`raftkv.client.aio.KVClient`. For etcd it is ``grpc.aio`` with prepared messages, which is
less work than any etcd client does.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.load.grpc import body
from raftkv.cli.bench.client_load import ResponseRecorder
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load

Call = Callable[[bytes], Awaitable[object]]


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run a load: each task makes its next call after the response to the previous one."""
    return asyncio.run(_run(load, begun))


async def _run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    mix = load.mix()

    async def work(put: Call, get: Call, error_class: type[Exception]) -> None:
        while recorder.is_running:
            call = get if next(mix) else put
            key = next(recorder.keys)
            sent = time.perf_counter()
            try:
                await call(key)
            except error_class:
                recorder.answered(sent, "error")
            else:
                recorder.answered(sent)

    async with {"raftkv": _raftkv, "grpc": _etcd}[load.protocol](load) as calls:
        recorder = ResponseRecorder(load, LocalMonitor(begun))  # the warm-up begins after the client's imports
        await asyncio.gather(*(work(*calls) for _ in range(load.outstanding)))
    return recorder.finish().figures()


@asynccontextmanager
async def _raftkv(load: Load) -> AsyncIterator[tuple[Call, Call, type[Exception]]]:
    from raftkv.client import RaftKVError
    from raftkv.client.aio import KVClient

    value_of = load.values()
    urls = [f"{'https' if load.tls else 'http'}://{address}" for address in load.addresses]
    async with KVClient(urls, ca=load.ca_file, token=load.token, namespace=load.namespace) as client:
        yield lambda key: client.set(key, value_of(key)), client.get_bytes, RaftKVError


@asynccontextmanager
async def _etcd(load: Load) -> AsyncIterator[tuple[Call, Call, type[Exception]]]:
    import grpc

    value_of = load.values()
    if load.ca_file:
        authority = grpc.ssl_channel_credentials(Path(load.ca_file).read_bytes())
        channel = grpc.aio.secure_channel(load.addresses[0], authority)
    else:
        channel = grpc.aio.insecure_channel(load.addresses[0])
    metadata = (("token", load.token),) if load.token else None
    async with channel:
        put = partial(channel.unary_unary("/etcdserverpb.KV/Put"), metadata=metadata)  # bytes in, bytes out
        get = partial(channel.unary_unary("/etcdserverpb.KV/Range"), metadata=metadata)
        yield lambda key: put(body("put", key, value_of(key))), lambda key: get(body("get", key, b"")), grpc.RpcError
