"""The workload with a real kube-apiserver: clients create, patch, get and delete ConfigMaps.

The apiserver needs several times the CPU time of its store, so the result is the store's CPU time, not a rate.
:mod:`benchmarks.kubernetes` compares the stores at the size of a large cluster.
"""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from unittest import SkipTest

from benchmarks.peers.cluster import Cluster
from benchmarks.processes import wait_until
from benchmarks.workloads import Workload
from tests.functional.kubernetes import CONFIG_MAPS, Apiserver, kubernetes_program

_METHODS = ("POST", "PATCH", "GET", "DELETE")


def missing() -> str:
    """Return what has to be installed, and how; empty if nothing is missing."""
    try:
        kubernetes_program("kube-apiserver")
    except SkipTest as error:
        return str(error)
    return ""


@contextmanager
def rounds(cluster: Cluster, work: Workload, folder: Path) -> Iterator[Callable[[], dict[str, float]]]:
    """Run an apiserver on all nodes of a cluster, and yield the function that measures a round."""

    def is_ready() -> bool:
        time.sleep(0.2)
        return apiserver.is_ready()

    with tempfile.TemporaryDirectory(dir=folder) as own:
        apiserver = Apiserver(Path(own).resolve() / "apiserver")
        apiserver.start([f"http://{cluster.http_address(which)}" for which in range(work.nodes)])
        try:
            wait_until("kube-apiserver", is_ready, cluster.servers, 180.0)
            yield partial(_measure, cluster, apiserver, work)
        finally:
            apiserver.kill()


def _measure(cluster: Cluster, apiserver: Apiserver, work: Workload) -> dict[str, float]:
    def client(first: int) -> None:
        with closing(apiserver.connect()) as connection:
            for method in _METHODS:
                for name in (f"object-{number}" for number in range(first, work.keys, work.outstanding)):
                    document = {"metadata": {"name": name}, "data": {"k": os.urandom(work.value_bytes // 2).hex()}}
                    path = CONFIG_MAPS if method == "POST" else f"{CONFIG_MAPS}/{name}"
                    apiserver.call(method, path, document if method in ("POST", "PATCH") else None, over=connection)

    requests = len(_METHODS) * work.keys
    began, before = time.monotonic(), sum(each.cpu_seconds() for each in cluster.servers)
    with ThreadPoolExecutor(work.outstanding) as threads:
        list(threads.map(client, range(work.outstanding)))
    used = sum(each.cpu_seconds() for each in cluster.servers) - before
    return {
        "per_second": requests / (time.monotonic() - began),
        "server_cpu_seconds": used,
        "cpu_us": 1e6 * used / requests,
        "errors": 0.0,
    }
