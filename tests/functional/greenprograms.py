"""Uses the blocking client from green threads: ``python -m tests.functional.greenprograms LIBRARY WHEN``.

``WHEN`` says when gevent or eventlet patches the process. The program prints the names of the checks that passed.
"""

import importlib
import os
import resource
import socket
import sys
import warnings
from types import ModuleType
from typing import Any

LIBRARY, WHEN = sys.argv[1:]
warnings.simplefilter("ignore")  # gevent warns of a late patch, and eventlet of its own end
# eventlet imports this through dnspython if httpx2 is installed, and then prints an error about it when it patches.
sys.modules["truststore"] = ModuleType("truststore")
green: Any = importlib.import_module(LIBRARY)


def patch(moment: str, **options: bool) -> None:
    if moment == WHEN and LIBRARY == "gevent":
        importlib.import_module("gevent.monkey").patch_all(**options)
    elif moment == WHEN:
        green.monkey_patch(**options)


patch("before the import")
patch("without threads", thread=False)
patch("without select", select=False)
patch("without time", time=False)
patch("only sockets", socket=True, thread=False, time=False, select=False)
if WHEN == "without select":  # more files than select() can wait for
    resource.setrlimit(resource.RLIMIT_NOFILE, (2048, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    open_files = [os.dup(1) for _ in range(1500)]

from raftkv.client import RequestTimeout  # noqa: E402
from raftkv.client.sync import KVClient  # noqa: E402

client = KVClient(os.environ["RAFTKV_URL"], timeout=60, ca=os.environ.get("RAFTKV_CA"))
patch("after the import")
if WHEN == "after a call":
    client.get("k")
    patch("after a call")


def result_of(thread: Any) -> Any:
    return thread.get() if LIBRARY == "gevent" else thread.wait()


def until(condition: Any) -> None:
    while not condition():
        green.sleep(0.01)


def calls() -> bool:
    client.set("large", b"x" * 500_000)
    return client.get_bytes("large") == b"x" * 500_000 and client.get("nothing") is None


def waits() -> bool:
    """Each green thread waits for a lock that only another one can release."""

    def count() -> None:
        with client.lock("counting") as lock:
            client.set("count", str(int(client.get("count") or 0) + 1), lock=lock)

    client.delete("count")
    with client.lock("counting"):
        threads = [green.spawn(count) for _ in range(10)]
        until(lambda: client.lock_info("counting").waiting == 10)
    for thread in threads:
        result_of(thread)
    return client.get("count") == "10"


def renewal() -> bool:
    """Only a renewal makes the remaining time longer."""
    with client.lock("renewed", ttl=3) as lock:
        before = lock.remaining
        while (remaining := lock.remaining) <= before and remaining:
            before = remaining
            green.sleep(0.01)
        return not lock.lost


def timeout() -> bool:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        try:
            KVClient(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=0.1).get("k")
        except RequestTimeout:
            return True
    return False


def interruption() -> bool:
    """The request of a green thread that is killed leaves the queue."""
    with client.lock("wanted"):
        thread = green.spawn(client.lock("wanted").acquire)
        until(lambda: client.lock_info("wanted").waiting)
        thread.kill()
        until(lambda: not client.lock_info("wanted").waiting)
    return True


def streams() -> bool:
    """A callback can use the client, and closing a watch ends its reader."""
    with client.cache("flags/") as flags, client.watch("copy") as watch:
        flags.on_change(lambda events: client.set("copy", events[0].key))
        client.set("flags/dark", "on")
        copied = next(watch).record.text
        reader = green.spawn(list, watch)
        client.get("k")
        watch.close()
        return (copied, result_of(reader)) == ("flags/dark", [])


def native_thread() -> bool:
    """A thread of the library's pool can call the client, with and without a worker that is running."""
    if LIBRARY == "gevent":
        execute = green.get_hub().threadpool.apply
    else:
        execute = importlib.import_module("eventlet.tpool").execute
    with client.lock("busy"):
        during = execute(lambda: client.get("count"))
    return (during, execute(lambda: client.get("count")), client.get("count")) == ("10",) * 3


def fork() -> bool:
    """The child has its own worker, and leaves the parent's lock alone."""
    with client.lock("parent") as lock:
        if (pid := os.fork()) == 0:
            os._exit(0 if client.get("count") == "10" and lock.lost else 1)
        return os.waitpid(pid, 0)[1] == 0 and client.lock_info("parent").token == lock.token


for check in (calls, waits, renewal, timeout, interruption, streams, native_thread, fork):
    if check():
        print(check.__name__, flush=True)
