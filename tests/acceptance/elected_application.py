"""An application with a registry, a cache and an elected job, which handles no errors.

Its arguments are the flavour of the client, which is also its name, and the addresses. It prints its cache after each
change. The job appends its token to the key ``tokens``.
"""

import asyncio
import json
import sys
import time
from functools import partial
from typing import Any

from twisted.internet.task import deferLater, react

import raftkv.client
import raftkv.client.aio
import raftkv.client.sync

TTL_SECONDS = 5
_PAUSE_SECONDS = 0.2


def append(token: int, text: str | None) -> str:
    return f"{text or ''} {token}"


def printed(cache: Any) -> Any:
    cache.on_change(lambda _: print(json.dumps(dict(cache.snapshot())), flush=True))
    return cache


def run_blocking(name: str, client: raftkv.client.sync.KVClient) -> None:
    def job(leadership: Any) -> None:
        while not leadership.lost:
            client.update("tokens", partial(append, leadership.token), lock=leadership)
            time.sleep(_PAUSE_SECONDS)

    with client.register(f"app/{name}", "up", ttl=TTL_SECONDS), printed(client.cache("app/")):
        client.election("job").lead(job, name, ttl=TTL_SECONDS)


async def run(name: str, client: Any, sleep: Any) -> None:
    async def job(leadership: Any) -> None:
        while True:
            await client.update("tokens", partial(append, leadership.token), lock=leadership)
            await sleep(_PAUSE_SECONDS)

    async with client.register(f"app/{name}", "up", ttl=TTL_SECONDS), printed(client.cache("app/")):
        await client.election("job").lead(job, name, ttl=TTL_SECONDS)


def main(name: str, *addresses: str) -> None:
    if name == "blocking":
        run_blocking(name, raftkv.client.sync.KVClient(addresses))
    elif name == "asyncio":
        asyncio.run(run(name, raftkv.client.aio.KVClient(addresses), asyncio.sleep))
    else:
        react(lambda reactor: run(name, raftkv.client.KVClient(addresses), partial(deferLater, reactor)))


if __name__ == "__main__":
    main(*sys.argv[1:])
