"""Programs that use a client: ``python -m tests.functional.clientprograms NAME`` runs one, which prints JSON.

They run under every supported Python, and import only the client.
"""

import asyncio
import atexit
import ctypes
import json
import multiprocessing
import os
import random
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any

import raftkv.client.aio
from raftkv.client.sync import KVClient

URL = os.environ["RAFTKV_URL"]
client = KVClient(URL, timeout=60)  # before any fork


def count(_: object = None) -> int:
    """Count a call in two ways: by an increment, and by a lock around a read and a write."""
    with client.lock("counting", wait=60) as lock:
        client.set("locked", str(int(client.get("locked") or 0) + 1), lock=lock)
    return client.increment("calls").value


def application(_: object, start_response: Callable[..., Any]) -> Iterable[bytes]:
    """Count a request; the WSGI application of a server that loads it before it forks."""
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [f"{count()} {os.getpid()}".encode()]


def pool(method: str | None) -> Any:
    """Count calls in the processes of a pool, like Celery's, and in the parent at the same time."""
    client.get("calls")  # the parent has a connection
    with multiprocessing.get_context(method).Pool(3) as workers:
        counting = workers.map_async(count, range(30), chunksize=1)
        mine = [count() for _ in range(10)]
        return sorted([*mine, *counting.get(100)])


def fork(work: Callable[[], object]) -> int:
    """Do work in a forked child, and return its number."""
    pid = os.fork()
    if pid == 0:
        try:
            work()
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    return pid


def wait(pid: int) -> int:
    """Wait for a child, and return its status."""
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def without_hooks() -> Any:
    """Fork like a server written in C, without Python's hooks for forks."""
    client.get("calls")
    client._runner.runtime._worker.end_if_idle()  # its thread could hold the interpreter's lock at the fork
    children = []
    for _ in range(3):
        pid = ctypes.PyDLL(None).fork()
        if pid == 0:
            for _call in range(5):
                count()
            os._exit(0)
        children.append(pid)
    return [wait(pid) for pid in children], client.get("calls"), client.get("locked")


def copies() -> Any:
    """Count with each kind of client in copies of this process, which have its pid and run no hooks."""
    from raftkv.client import KVClient, NativeClient

    with_asyncio = raftkv.client.aio.KVClient(URL, timeout=60)
    with_twisted = KVClient(URL, timeout=60), NativeClient(os.environ["RAFTKV_RPC"], timeout=60)

    async def count_with_twisted(_: object) -> None:
        for each in with_twisted:
            await each.increment("calls")

    def restored() -> None:
        from twisted.internet.task import react

        worker = client._runner.runtime._worker
        for old, new in zip((worker._alarm, worker._bell), socket.socketpair(), strict=True):
            new.setblocking(False)
            os.dup2(new.fileno(), old.fileno())  # unlike a fork, a restore shares no sockets
        count()
        asyncio.run(with_asyncio.increment("calls"))
        react(count_with_twisted)

    os.getpid = partial(int, os.getpid())
    children = []
    for _ in range(3):
        if (pid := ctypes.PyDLL(None).fork()) == 0:
            restored()  # it exits
        children.append(pid)
    return [wait(pid) for pid in children]


class SoftTimeLimit(Exception):
    """Raised by a signal handler."""


def interrupted() -> Any:
    """Raise from a signal handler at random moments of calls, while other threads read."""
    chance = random.Random(1)
    until = time.monotonic() + 3
    reads = [0, 0, 0]

    def read(number: int) -> None:
        while time.monotonic() < until or not reads[number]:
            client.get("calls")
            reads[number] += 1

    def handle(*_: object) -> None:
        raise SoftTimeLimit

    def unraisable(ignored: Any) -> None:
        # Python itself drops what is raised while an object is being collected, and prints it.
        if not isinstance(ignored.exc_value, SoftTimeLimit):
            sys.__unraisablehook__(ignored)

    sys.unraisablehook = unraisable
    # A signal between lock() and the start of its block discards a lock that was never started.
    warnings.filterwarnings("ignore", r"lock\(\) had no effect", RuntimeWarning)
    signal.signal(signal.SIGALRM, handle)
    threads = [threading.Thread(target=read, args=(number,)) for number in range(3)]
    for thread in threads:
        thread.start()
    limits = 0
    while time.monotonic() < until or not limits:
        try:
            signal.setitimer(signal.ITIMER_REAL, chance.uniform(0.00001, 0.02))
            count()
            signal.setitimer(signal.ITIMER_REAL, 0)
        except SoftTimeLimit:
            limits += 1
    for thread in threads:
        thread.join()
    before = count()  # unlike a read, it follows an interrupted increment that is still on its way to the disk
    return {
        "interrupted": limits > 0,
        "threads": all(reads),
        "next call": count() - before,
        "held": client.lock_info("counting").token,
    }


def loops() -> Any:
    """Use one asyncio client in several event loops, and in the child of a fork within one."""
    several = raftkv.client.aio.KVClient(URL, timeout=60)

    async def fork_within() -> int:
        await several.increment("calls")
        return wait(fork(lambda: refused(several.increment("calls"))))

    def refused(call: Coroutine[Any, Any, object]) -> None:
        try:
            call.send(None)
        except RuntimeError as error:
            os._exit(0 if "asyncio.run()" in str(error) else 1)
        os._exit(2)

    values = [asyncio.run(several.increment("calls")).value for _ in range(5)]
    status = asyncio.run(fork_within())
    wait(fork(lambda: asyncio.run(several.increment("calls"))))
    return [*values, status, client.get("calls")]


def reactors() -> Any:
    """Use Twisted clients that were created before a fork, with a reactor in each child; also fork while a reactor
    runs.
    """
    from raftkv.client import KVClient, NativeClient

    http, native = KVClient(URL, timeout=60), NativeClient(os.environ["RAFTKV_RPC"], timeout=60)

    async def count_many(_: object) -> None:
        for _number in range(10):
            await http.increment("calls")
            await native.increment("calls")

    async def fork_within(_: object) -> None:
        await count_many(None)
        statuses.append(wait(fork(count_in_child)))

    def count_in_child() -> None:
        from twisted.internet.defer import Deferred

        failures: list[Any] = []
        Deferred.fromCoroutine(count_many(None)).addErrback(failures.append)
        if "forked while the reactor ran" not in str(failures):
            os._exit(1)

    def run(main: Callable[[object], Any]) -> None:
        from twisted.internet.task import react

        with suppress(SystemExit):
            react(main)

    children = [fork(lambda: run(count_many)) for _ in range(3)]
    statuses = [wait(pid) for pid in children]
    run(fork_within)
    return [*statuses, client.get("calls")]


def ending() -> Any:
    """Use the client after the main thread has ended, and during the shutdown of the interpreter."""

    def work() -> None:
        threading.main_thread().join()
        time.sleep(0.2)
        for _ in range(3):
            client.increment("calls")
        fresh = KVClient(URL, timeout=60)
        fresh.increment("calls")

    class Last:
        """An object that the interpreter deletes at its shutdown."""

        def __init__(self) -> None:
            self.client = client

        def __del__(self) -> None:
            self.client.increment("calls")

    threading.Thread(target=work).start()
    atexit.register(lambda: print(json.dumps(client.increment("calls").value), flush=True))
    globals()["last"] = Last()
    return "begun"


def lasting_pool() -> str:
    """Start a pool's thread in the function of ``run``; return the error of a later write in that thread, if any."""
    started = threading.Event()

    def work(leadership: Any) -> None:
        pool.submit(started.set).result()
        leadership.wait_for_stop()

    with ThreadPoolExecutor(1) as pool:
        with client.election("crawler").run(work):
            started.wait(60)
        pool.submit(client.increment, "calls", lock=False).result()
        return str(pool.submit(client.increment, "calls").exception() or "")


PROGRAMS: dict[str, Callable[[], Any]] = {
    "fork": lambda: pool("fork"),
    "default": lambda: pool(None),
    "spawn": lambda: pool("spawn"),
    "without hooks": without_hooks,
    "copies": copies,
    "interrupted": interrupted,
    "loops": loops,
    "reactors": reactors,
    "ending": ending,
    "lasting pool": lasting_pool,
}

if __name__ == "__main__":
    print(json.dumps(PROGRAMS[sys.argv[1]]()), flush=True)
