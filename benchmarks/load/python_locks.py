"""Python threads take one lock in turn and release it at once, each with a blocking client of its own.

For raftkv that is ``with client.lock()``, with its defaults. For etcd it is ``grpcio`` on the lock service, with one
lease for all of a thread's requests, which is less work than any etcd client does; or ``with client.lock()`` of
etcd3gw, which grants a lease for each lock, but neither renews it nor waits for a lock that is held.
"""

import statistics
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from importlib import import_module
from itertools import pairwise
from typing import Any, Final

from benchmarks.load.grpc import PATHS
from raftkv.cli.bench.load import Load
from raftkv.etcd.etcd_messages import METHODS

Lock = Callable[[], AbstractContextManager[object]]

_TTL_SECONDS: Final = 600
_CHECK_SECONDS: Final = 0.02


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Measure the time from one acquisition to the next; each counts as one request."""
    acquired: list[tuple[float, int]] = []
    is_over = False
    with warnings.catch_warnings(action="ignore"):  # those of eventlet would bury the progress
        import_module(load.protocol)  # etcd3gw may import eventlet, and a thread that does so cannot be joined

    def contend(number: int) -> None:
        with {"raftkv": _raftkv, "grpc": _etcd, "etcd3gw": _etcd3gw}[load.protocol](load.addresses[0]) as lock:
            while not is_over:
                with lock():
                    acquired.append((time.monotonic(), number))

    with ThreadPoolExecutor(load.outstanding) as pool:
        threads = [pool.submit(contend, number) for number in range(load.outstanding)]
        try:
            while len({number for _, number in acquired}) < len(threads) and not any(each.done() for each in threads):
                time.sleep(_CHECK_SECONDS)  # the clients are imported, and connect
            time.sleep(load.warmup_seconds)
            begun()
            first = len(acquired)
            time.sleep(load.seconds)
            times = [at for at, _ in acquired[max(first - 2, 0) :]]
        finally:
            is_over = True
    for each in threads:
        each.result()
    gaps = [later - earlier for earlier, later in pairwise(times)]
    return {"requests": len(gaps), "errors": 0, "cycle_p50_ms": 1000 * statistics.median(gaps)}


@contextmanager
def _raftkv(address: str) -> Iterator[Lock]:
    from raftkv.client.sync import KVClient

    with KVClient(f"http://{address}") as client:
        yield lambda: client.lock("lock")


@contextmanager
def _etcd3gw(address: str) -> Iterator[Lock]:
    from etcd3gw.client import Etcd3Client

    host, _, port = address.rpartition(":")
    client = Etcd3Client(host, int(port))
    with client.session:
        yield lambda: client.lock("lock")


@contextmanager
def _etcd(address: str) -> Iterator[Lock]:
    import grpc

    with grpc.insecure_channel(address, options=[("grpc.use_local_subchannel_pool", 1)]) as channel:
        methods = (METHODS[PATHS[name].decode()] for name in ("grant", "lock", "unlock"))
        grant, take, release = (channel.unary_unary(m.path, m.request.encode, m.response.decode) for m in methods)
        request = {"name": b"lock", "lease": grant({"TTL": _TTL_SECONDS}).ID}

        @contextmanager
        def lock() -> Iterator[None]:
            key = take(request).key
            yield
            release({"key": key})

        yield lock
