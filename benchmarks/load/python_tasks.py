"""A Python program that measures itself, for :mod:`benchmarks.python_programs`.

Each line of its input asks for a measurement, and each line of its output has the result; both are JSON. It imports
nothing of ``benchmarks``, so that ``python -I`` can run it with any installation of raftkv.
"""

import asyncio
import json
import os
import signal
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import redirect_stdout
from typing import Any, Final

_LIMIT_SECONDS: Final = 300  # after which a measurement hangs


def _requests() -> Iterator[list[Any]]:
    for line in sys.stdin:
        signal.alarm(_LIMIT_SECONDS)
        yield json.loads(line)
        signal.alarm(0)


def _respond(figure: float, package: str = "raftkv") -> None:
    print(json.dumps([figure, sys.modules[package].__path__[0]]), flush=True)


class Consumer:
    """Takes the events of one watch, and measures them.

    :param request: the prefix, the revision of the first event, the number of events, and whether they are single.
        A single event is requested with the line ``next``, and has the time of its put as its value.
    """

    def __init__(self, request: list[Any]) -> None:
        self.prefix, self.revision, self._count, self._are_single = request
        self._missing = self._count
        self._delays: list[float] = []
        self._began = time.process_time()

    def take(self, value: bytes, *, has_previous: bool) -> bool:
        """Take an event, and return whether it was the last one."""
        if not has_previous:
            raise RuntimeError("an event has no previous value")
        self._missing -= 1
        if self._are_single:
            self._delays.append(time.monotonic() - float(value))
            if self._missing:
                print("next", flush=True)
        return not self._missing

    def result(self) -> float:
        """Return the CPU time of an event in µs; or the median delay in ms, without the opening of the watch."""
        if self._are_single:
            return 1000 * statistics.median(self._delays[1:])
        return float(1e6 * (time.process_time() - self._began) / self._count)


def _client(flavour: Any, address: str, **options: Any) -> Any:
    """Make a client. It uses TLS if the environment names a CA."""
    if authority := os.environ.get("RAFTKV_CA"):
        return flavour(f"https://{address}", ca=authority, **options)
    return flavour(f"http://{address}", **options)


def _blocking(address: str) -> None:
    from raftkv.client.sync import KVClient

    with _client(KVClient, address) as client:
        for consumer in map(Consumer, _requests()):
            with client.watch(prefix=consumer.prefix, from_revision=consumer.revision) as watch:
                for event in watch:
                    if event.record and consumer.take(event.record.value, has_previous=event.previous is not None):
                        break
            _respond(consumer.result())


async def _asynchronous(client: Any) -> None:
    async with client:
        for consumer in map(Consumer, _requests()):
            async with client.watch(prefix=consumer.prefix, from_revision=consumer.revision) as watch:
                async for event in watch:
                    if consumer.take(event.record.value, has_previous=event.previous is not None):
                        break
            _respond(consumer.result())


def _asyncio(address: str) -> None:
    from raftkv.client.aio import KVClient

    asyncio.run(_asynchronous(_client(KVClient, address)))


def _twisted(address: str) -> None:
    from twisted.internet.task import react

    from raftkv.client import KVClient

    react(lambda reactor: _asynchronous(_client(KVClient, address, reactor=reactor)))


def _aetcd(address: str) -> None:
    import aetcd  # type: ignore[import-untyped]  # it has no py.typed

    host, _, port = address.rpartition(":")

    async def consume() -> None:
        # etcd sends up to 1,000 revisions in one message, which is more than gRPC accepts by default.
        async with aetcd.Client(host, int(port), options={"grpc.max_receive_message_length": -1}) as client:
            for consumer in map(Consumer, _requests()):
                prefix = consumer.prefix.encode()
                watch = await client.watch_prefix(prefix, start_revision=consumer.revision, prev_kv=True)
                async for event in watch:
                    if consumer.take(event.kv.value, has_previous=bool(event.prev_kv.value)):
                        break
                await watch.cancel()
                _respond(consumer.result(), "aetcd")

    asyncio.run(consume())


def _cache(address: str) -> None:
    """Respond with the CPU seconds for a cache of all keys, given their number."""
    from raftkv.client.aio import KVClient

    async def fill() -> None:
        async with _client(KVClient, address) as client:
            for (keys,) in _requests():
                began = time.process_time()
                async with client.cache("") as cache:
                    _respond_filled(len(cache), keys, began, "raftkv")

    asyncio.run(fill())


def _aetcd_cache(address: str) -> None:
    """Fill a dict with all keys. aetcd reads a range in one response."""
    import aetcd

    host, _, port = address.rpartition(":")

    async def fill() -> None:
        async with aetcd.Client(host, int(port), options={"grpc.max_receive_message_length": -1}) as client:
            for (keys,) in _requests():
                began = time.process_time()
                cache = {record.key: record for record in await client.get_all()}
                _respond_filled(len(cache), keys, began, "aetcd")
                del cache

    asyncio.run(fill())


def _respond_filled(found: int, keys: int, began: float, package: str) -> None:
    if found != keys:
        raise RuntimeError(f"the cache has {found} keys instead of {keys}")
    _respond(time.process_time() - began, package)


def _calls(address: str) -> None:
    """Respond with the CPU time of a call of the asyncio client in µs, given its name and a number of repeats."""
    from raftkv.client import Get, Put, Range
    from raftkv.client.aio import KVClient

    client, keys, large = _client(KVClient, address), [f"calls/{number}" for number in range(1000)], "v" * 4096

    async def lock() -> None:
        async with client.lock("calls"):
            pass

    async def export() -> list[str]:
        return [line async for line in client.export_lines(prefix="calls/")]

    def together(call: Callable[[str], Awaitable[object]]) -> Awaitable[object]:
        return asyncio.gather(*map(call, keys[:50]))

    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "get": lambda: client.get(keys[0]),
        "get_bytes": lambda: client.get_bytes(keys[0]),
        "set": lambda: client.set(keys[0], "v" * 100),
        "lock": lock,
        "50 shared gets": lambda: together(client.get),
        "50 shared sets": lambda: together(lambda key: client.set(key, "v" * 100)),
        "50 shared sets of 4 KB": lambda: together(lambda key: client.set(f"large/{key}", large)),
        "put_many of 100 times 4 KB": lambda: client.put_many({f"large/{key}": large for key in keys[:100]}),
        "transaction of 4 KB": lambda: client.transaction(success=[Put("large/a", large), Get(keys[0])]),
        "transaction with 1,000 records": lambda: client.transaction(success=[Range(prefix="calls/", limit=1000)]),
        "get_many of 100": lambda: client.get_many(keys[:100]),
        "page of 1,000": lambda: client.page(prefix="calls/", limit=1000),
        "export of 1,000": export,
    }

    async def measure() -> None:
        async with client:
            await client.put_many(dict.fromkeys(keys, "v" * 100))
            for name, repeats in _requests():
                began = time.process_time()
                for _ in range(repeats):
                    await calls[name]()
                _respond(1e6 * (time.process_time() - began) / repeats)

    asyncio.run(measure())


def _import(address: str) -> None:
    """Respond with the CPU seconds since the start of Python, so only the first request counts a whole command."""
    from raftkv.cli import main

    for (path,) in _requests():
        with redirect_stdout(sys.stderr):
            if status := main(["import", path, "-a", address, "--timeout", "60s"], standalone_mode=False):
                raise SystemExit(status)
        _respond(time.process_time())


def _local_cluster(_: str) -> None:
    from raftkv.testing import LocalCluster

    for (nodes,) in _requests():
        began = time.monotonic()
        with LocalCluster(nodes) as cluster:
            cluster.client().set("a", "b")
        _respond(time.monotonic() - began)


_TASKS: Final[dict[str, Callable[[str], None]]] = {
    "blocking": _blocking,
    "asyncio": _asyncio,
    "Twisted": _twisted,
    "aetcd": _aetcd,
    "cache": _cache,
    "aetcd-cache": _aetcd_cache,
    "calls": _calls,
    "import": _import,
    "LocalCluster": _local_cluster,
}

if __name__ == "__main__":
    _TASKS[sys.argv[1]](sys.argv[2])
