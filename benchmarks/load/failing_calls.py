"""Python clients while a node fails, for :mod:`benchmarks.failovers` and :mod:`benchmarks.slow_leaders`.

Like ``python_tasks``, it reads and writes lines of JSON, and runs with any installation of raftkv.
"""

import asyncio
import json
import logging
import random
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any, Final

from raftkv.client import RaftKVError, aio, sync

_TTL_SECONDS: Final = 2.0
_LIMIT_SECONDS: Final = 60.0
_CONNECTING: Final = 20  # clients at a time

Run = Callable[[Callable[[], Any]], Any]  # calls a function where its flavour needs it, and waits for the result


def _requests() -> Iterator[Any]:
    return map(json.loads, sys.stdin)


def _respond(result: object) -> None:
    print(json.dumps([result, sys.modules["raftkv"].__path__[0]]), flush=True)


# -- one failover after another, in all flavours -----------------------------------------------------------------------


def _flavours() -> dict[str, tuple[Any, Run]]:
    from twisted.internet import reactor as installed
    from twisted.internet.defer import Deferred
    from twisted.internet.threads import blockingCallFromThread

    from raftkv.client import KVClient

    async def awaited(call: Callable[[], Any]) -> Any:
        return await call()

    reactor: Any = installed
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    threading.Thread(target=reactor.run, args=(False,), daemon=True).start()
    return {
        "blocking": (sync.KVClient, lambda call: call()),
        "asyncio": (aio.KVClient, lambda call: asyncio.run_coroutine_threadsafe(awaited(call), loop).result()),
        "Twisted": (KVClient, lambda call: blockingCallFromThread(reactor, Deferred.fromCoroutine, awaited(call))),
    }


class _Caller:
    """A client that has worked before the failure. Each has one task, so that no call learns from another."""

    def __init__(self, task: str, make: Any, run: Run, addresses: list[str]) -> None:
        self._task, self._run, self._name = task, run, f"{task}-{random.getrandbits(64)}"
        self._client = make(addresses)
        run(lambda: self._client.set("k", "v"))
        if task == "held":
            time.sleep(random.uniform(0, _TTL_SECONDS / 3))  # so that the locks' keepalives are independent
            self._lock = run(self._client.lock(self._name, ttl=_TTL_SECONDS).acquire)

    def measure(self) -> float:
        """Return when the call has succeeded, which is repeated after an error; or whether the held lock is lost."""
        if self._task == "held":
            return float(self._run(lambda: self._lock.when_lost(1.1 * _TTL_SECONDS)))
        calls = {
            "set": lambda: self._client.set("k", "v"),
            "get": lambda: self._client.get("k"),
            "lock": lambda: self._client.lock(self._name).acquire(),
        }
        limit = time.monotonic() + _LIMIT_SECONDS
        while time.monotonic() < limit:
            with suppress(RaftKVError):
                self._run(calls[self._task])
                return time.monotonic()
        raise RuntimeError(f"{self._task}: no success within {_LIMIT_SECONDS:g} s")

    def close(self) -> None:
        """Close the client; a lock expires."""
        self._run(self._client.close)


def _failovers() -> None:
    """For each failover, read the addresses, and then a line when the leader is silent."""
    flavours, requests = _flavours(), _requests()
    cases = [(flavour, task) for flavour in flavours for task in ("set", "get", "lock", "held")]
    with ThreadPoolExecutor(len(cases)) as threads:
        for addresses in requests:
            made = [threads.submit(_Caller, task, *flavours[flavour], addresses) for flavour, task in cases]
            callers = [each.result() for each in made]
            _respond(None)
            next(requests)
            results = [*threads.map(_Caller.measure, callers)]
            _respond([(*case, result) for case, result in zip(cases, results, strict=True)])
            [*threads.map(_Caller.close, callers)]


# -- many clients whose requests are counted ---------------------------------------------------------------------------


class _Crowd:
    """Clients for asyncio. Each method returns what they have sent meanwhile."""

    def __init__(self) -> None:
        from raftkv.client.sending.http_connections import Connections

        self._clients: list[Any] = []
        self._counts: Counter[str] = Counter()
        counts, exchange = self._counts, Connections.exchange

        async def counted(connections: Any, send: Any, progress: Any) -> Any:
            is_question = "/health/" in send.url
            try:
                answer = await exchange(connections, send, progress)
            except BaseException:
                counts["unanswered"] += progress.is_sent and not is_question
                raise
            finally:
                counts["questions" if is_question else "requests"] += progress.is_sent
            counts["refused"] += answer.status == 429
            return answer

        Connections.exchange = counted  # type: ignore[method-assign,assignment]  # no hook reports the questions
        sys.addaudithook(lambda event, _: counts.update(["connections"]) if event == "socket.connect" else None)

    async def create(self, count: int, addresses: list[str], options: dict[str, Any]) -> dict[str, float]:
        """Replace the clients by new ones, which have sent nothing."""
        await asyncio.gather(*(client.close() for client in self._clients))
        self._clients = [aio.KVClient(addresses, **options) for _ in range(count)]
        return {}

    async def connect(self) -> dict[str, float]:
        """Let each client find the leader and connect to it, a few at a time."""
        places = asyncio.Semaphore(_CONNECTING)

        async def write(client: Any) -> None:
            async with places:
                for _ in range(2):
                    await client.set("k", "v", timeout=_LIMIT_SECONDS)

        await asyncio.gather(*map(write, self._clients))
        await asyncio.sleep(0.5)  # until they have compared their addresses
        return {}

    async def write(self, seconds: float) -> dict[str, float]:
        """Let each client write once, and then again until the time is over."""
        self._counts.clear()
        end, delays = time.monotonic() + seconds, list[float]()

        async def keep_writing(client: Any) -> None:
            while True:
                began = time.monotonic()
                try:
                    await client.set("written", "v")
                    delays.append(time.monotonic() - began)
                except RaftKVError:
                    self._counts["failed"] += 1
                if time.monotonic() > end:
                    return

        await asyncio.gather(*map(keep_writing, self._clients))
        times = {"median, s": statistics.median(delays), "slowest, s": max(delays)} if delays else {}
        return {"succeeded": len(delays), **self._counts, **times}


async def _crowd() -> None:
    """Read the name of a method of :class:`_Crowd`, and its arguments."""
    logging.disable(logging.WARNING)  # each client would warn of a second cluster
    crowd = _Crowd()
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        _respond(await getattr(crowd, name)(*arguments))
    await crowd.create(0, [], {})


if __name__ == "__main__":
    _failovers() if sys.argv[1] == "failovers" else asyncio.run(_crowd())
