"""A program with a time limit of its own on each call: ``python impatient_caller.py WAY SECONDS``.

It alternates reads and writes, and prints the time and the result of each. The environment has the addresses.
"""

import itertools
import signal
import sys
import time
from contextlib import contextmanager

WAYS = ("wait_for", "timeout", "addTimeout", "gevent", "signal")
_PAUSE_SECONDS = 0.05


def calls(client):
    return itertools.cycle([lambda: client.get("k"), lambda: client.set("k", "v")])


@contextmanager
def reported(expiry=TimeoutError):
    try:
        yield
    except expiry:
        print(time.time(), "cancelled")
    else:
        print(time.time(), "succeeded")


@contextmanager
def alarm(seconds):
    def expire(number, frame):
        raise TimeoutError

    signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)


def run_blocking(limit):
    from raftkv.client.sync import KVClient

    for call in calls(KVClient.from_env()):
        with reported(), limit():
            call()
        time.sleep(_PAUSE_SECONDS)


def run_asyncio(way, seconds):
    import asyncio

    from raftkv.client.aio import KVClient

    async def run():
        for call in calls(KVClient.from_env()):
            with reported():
                async with asyncio.timeout(seconds if way == "timeout" else None):
                    await asyncio.wait_for(call(), seconds if way == "wait_for" else None)
            await asyncio.sleep(_PAUSE_SECONDS)

    asyncio.run(run())


def run_twisted(seconds):
    from twisted.internet import defer, task

    from raftkv.client import KVClient

    async def run(reactor):
        for call in calls(KVClient.from_env()):
            with reported(defer.TimeoutError):
                await call().addTimeout(seconds, reactor)
            await task.deferLater(reactor, _PAUSE_SECONDS)

    task.react(run)


def main(way, seconds):
    if way == "gevent":  # which has to come before the other imports
        import gevent.monkey

        gevent.monkey.patch_all()
        run_blocking(lambda: gevent.Timeout(seconds, TimeoutError))
    elif way == "signal":
        run_blocking(lambda: alarm(seconds))
    elif way == "addTimeout":
        run_twisted(seconds)
    else:
        run_asyncio(way, seconds)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
