"""A worker of ``client.share``: ``python -m tests.functional.share_worker FLAVOUR PARTITIONS TTL STEP_SECONDS``.

Its function reads a checkpoint once, and then stores numbered steps. Only the fence keeps a former owner from storing
a step again. SIGTERM ends the worker's block.
"""

import os
import signal
import sys

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import logging
import threading
import time

import raftkv.client
from raftkv.client import Put, aio, sync
from tests.functional import copied_share

PREFIX = "shop/orders/"
FLAVOUR, PARTITIONS, TTL, STEP_SECONDS = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])


def writes(partition, step):
    return [
        Put(f"shop/steps/{partition}/{step}", ""),
        Put(f"shop/checkpoints/{partition}", f"{step + 1} {os.getpid()}"),
    ]


def first_step(checkpoint):
    return int((checkpoint or "0").split()[0])


def run_blocking():
    def work(partition, leadership):
        step = first_step(client.get(f"shop/checkpoints/{partition}"))
        while not leadership.wait_for_stop(0):
            time.sleep(STEP_SECONDS)
            client.transaction(success=writes(partition, step))
            step += 1

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with sync.KVClient.from_env() as client:
        if FLAVOUR == "copied":
            copied_share.share(client, PREFIX, work, PARTITIONS, TTL)
        else:
            with client.share(PREFIX, PARTITIONS, work, ttl=TTL):
                threading.Event().wait()


def steps(client, sleep):
    async def work(partition, leadership):
        step = first_step(await client.get(f"shop/checkpoints/{partition}"))
        while True:
            await sleep(STEP_SECONDS)
            await client.transaction(success=writes(partition, step))
            step += 1

    return work


def run_asyncio():
    async def main():
        stop = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
        client = aio.KVClient.from_env()
        async with client, client.share(PREFIX, PARTITIONS, steps(client, asyncio.sleep), ttl=TTL):
            await stop.wait()

    asyncio.run(main())


def run_anyio():
    """End the block by cancelling its task group. Each function then makes a last write."""
    import anyio

    async def work(partition, leadership):
        try:
            await steps(client, anyio.sleep)(partition, leadership)
        finally:
            with anyio.CancelScope(shield=True):
                await anyio.sleep(0.2)
                await client.set(f"shop/steps-ended/{partition}", str(os.getpid()))

    async def serve():
        async with client, client.share(PREFIX, PARTITIONS, work, ttl=TTL):
            await anyio.sleep_forever()

    async def main():
        with anyio.open_signal_receiver(signal.SIGTERM) as signals:
            async with anyio.create_task_group() as group:
                group.start_soon(serve)
                await anext(signals)
                group.cancel_scope.cancel()

    client = aio.KVClient.from_env()
    anyio.run(main)


def run_twisted():
    from twisted.internet.defer import Deferred
    from twisted.internet.task import deferLater, react
    from twisted.logger import STDLibLogObserver, globalLogBeginner

    async def main(reactor):
        stop = Deferred()
        signal.signal(signal.SIGTERM, lambda *_: reactor.callFromThread(stop.callback, None))
        client = raftkv.client.KVClient.from_env()
        work = steps(client, lambda seconds: deferLater(reactor, seconds))
        async with client, client.share(PREFIX, PARTITIONS, work, ttl=TTL):
            await stop

    globalLogBeginner.beginLoggingTo([STDLibLogObserver("Twisted")], redirectStandardIO=False)
    # Later, so that its signal handler replaces that of the reactor.
    react(lambda reactor: deferLater(reactor, 0, lambda: Deferred.fromCoroutine(main(reactor))))


logging.basicConfig(format="%(asctime)s %(name)s %(levelname)s %(message)s")
{"asyncio": run_asyncio, "anyio": run_anyio, "Twisted": run_twisted}.get(FLAVOUR, run_blocking)()
