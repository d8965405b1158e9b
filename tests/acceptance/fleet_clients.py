"""A process with many default clients of one flavour: ``python -m tests.acceptance.fleet_clients FLAVOUR COUNT CA``.

The environment has the addresses and the token. The clients start together at SIGUSR1. Each has a cache of
``settings/`` and a key below ``services/``, and confirms each value of ``settings/stage`` with a key below ``seen/``.
The process prints a line for each completed handshake.
"""

import asyncio
import gc
import os
import queue
import resource
import signal
import ssl
import sys
import threading

from twisted.internet.defer import Deferred, DeferredQueue, gatherResults
from twisted.internet.task import react

from raftkv.client import RequestTimeout, aio, deferred, sync

FLAVOURS = {"blocking": sync, "asyncio": aio, "twisted": deferred}


class ReportedSession(ssl.SSLObject):
    def do_handshake(self):
        super().do_handshake()
        os.write(sys.stdout.fileno(), b"handshake completed\n")


def work(client, name):
    changes, cache = queue.SimpleQueue(), client.cache("settings/", start_within=60)
    cache.on_change(changes.put)
    with cache, client.register(f"services/{name}", "up", start_within=60):
        while changes.get():
            try:
                client.set(f"seen/{cache['stage']}/{name}", "")
            except RequestTimeout as error:
                print("timed out:", error)
                changes.put(error)


async def work_async(client, name, put, get):
    cache = client.cache("settings/", start_within=60)
    cache.on_change(put)
    async with cache, client.register(f"services/{name}", "up", start_within=60):
        while await get():
            try:
                await client.set(f"seen/{cache['stage']}/{name}", "")
            except RequestTimeout as error:
                print("timed out:", error)
                put(error)


async def run_asyncio(clients):
    queues = {name: asyncio.Queue() for name in clients}
    await asyncio.gather(*(work_async(clients[name], name, each.put_nowait, each.get) for name, each in queues.items()))


def run_twisted(reactor, clients):
    queues = {name: DeferredQueue() for name in clients}
    workers = (work_async(clients[name], name, each.put, each.get) for name, each in queues.items())
    return gatherResults(map(Deferred.fromCoroutine, workers))


def main(flavour, count, ca):
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    context = ssl.create_default_context(cafile=ca)
    context.set_ecdh_curve("prime256v1")  # some systems prefer P-384, with which this process is slower than a node
    context.sslobject_class = ReportedSession
    make = FLAVOURS[flavour].KVClient.from_env
    clients = {f"{flavour}/{os.getpid()}/{number}": make(tls=context) for number in range(int(count))}
    # Real clients do not share a garbage collector, or compete for the lock of one interpreter.
    gc.disable()
    sys.setswitchinterval(1)
    print("waiting")
    signal.sigwait([signal.SIGUSR1])
    if flavour == "asyncio":
        asyncio.run(run_asyncio(clients))
    elif flavour == "twisted":
        react(run_twisted, [clients])
    else:
        for name, client in clients.items():
            threading.Thread(target=work, args=(client, name)).start()
        signal.pause()


if __name__ == "__main__":
    main(*sys.argv[1:])
