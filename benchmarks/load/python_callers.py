"""Callers that share one client, half of whose calls are gets and half sets, for :mod:`benchmarks.concurrent_calls`.

It speaks like :mod:`benchmarks.load.python_tasks`, and likewise runs with any installation of raftkv. The client's
settings are in the environment.
"""

import asyncio
import json
import re
import socket
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from random import Random
from typing import Any, Final

import raftkv
from raftkv.client import aio, sync

_KEYS: Final = [f"app/key{number:07}" for number in range(10_000)]
_VALUE: Final = "v" * 256
_numbers = count()
_random = Random(0)


def _call(client: Any) -> Any:
    key = _KEYS[next(_numbers) % len(_KEYS)]
    return client.get(key) if _random.random() < 0.5 else client.set(key, _VALUE)


def _respond(calls: int, began: float) -> None:
    print(json.dumps([calls / (time.monotonic() - began), raftkv.__path__[0]]), flush=True)


def _threads() -> None:
    def work(end: float) -> int:
        calls = 0
        while time.monotonic() < end:
            _call(client)
            calls += 1
        return calls

    with sync.KVClient.from_env() as client:
        for callers, seconds in map(json.loads, sys.stdin):
            with ThreadPoolExecutor(callers) as threads:
                began = time.monotonic()
                _respond(sum(threads.map(work, [began + seconds] * callers)), began)


async def _tasks() -> None:
    async def work(end: float) -> int:
        calls = 0
        while time.monotonic() < end:
            await _call(client)
            calls += 1
        return calls

    async with aio.KVClient.from_env() as client:
        for callers, seconds in map(json.loads, sys.stdin):
            began = time.monotonic()
            _respond(sum(await asyncio.gather(*(work(began + seconds) for _ in range(callers)))), began)


async def _service() -> None:
    """Serve the users of ``wrk`` with FastAPI; each of their requests makes one call."""
    import uvicorn
    from fastapi import FastAPI

    app = FastAPI()

    @app.get("/")
    async def index() -> dict[str, bool]:
        return {"found": await _call(client) is not None}

    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
    async with aio.KVClient.from_env() as client:
        serving = asyncio.create_task(server.serve([listener]))
        while line := await asyncio.to_thread(sys.stdin.readline):
            users, seconds = json.loads(line)
            began, options = time.monotonic(), ("-t1", f"-c{users}", f"-d{max(1, round(seconds))}s")
            wrk = await asyncio.create_subprocess_exec("wrk", *options, url, stdout=asyncio.subprocess.PIPE)
            output = (await wrk.communicate())[0].decode()
            if "Non-2xx" in output or not (found := re.search(r"(\d+) requests in", output)):
                raise RuntimeError(f"wrk reports: {output}")
            _respond(int(found[1]), began)
        server.should_exit = True
        await serving


if __name__ == "__main__":
    if sys.argv[1] == "threads":
        _threads()
    else:
        asyncio.run({"tasks": _tasks, "FastAPI": _service}[sys.argv[1]]())
