"""Compares raftkv and etcd as the store of a real kube-apiserver: ``python -m benchmarks.kubernetes``.

At the scale 1 it has Kubernetes' published limits: 150,000 objects of 4 KB, and 5,000 Leases that are renewed every ten
seconds. Each store has three nodes. It needs the programs that ``make components`` and ``make bench`` install.
"""

import os
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from http.client import HTTPConnection
from itertools import takewhile
from pathlib import Path
from typing import Any, Final
from unittest import SkipTest

import click

from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.etcd import Etcd, EtcdCluster
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import wait_until
from raftkv.cli.printing import json_line, print_table
from tests.functional.kubernetes import CONFIG_MAPS, Apiserver, kubernetes_program, version_of

_LEASES: Final = "/apis/coordination.k8s.io/v1/namespaces/default/leases"
_OBJECTS: Final = 150_000
_CLIENTS: Final = 8
_RENEWAL_SECONDS: Final = 10.0
_LIMIT_SECONDS: Final = 1800.0


class Run:
    """The steps on one store.

    :ivar results: by step: its duration, the CPU time of all nodes, the memory of the largest, and a remark.
    """

    def __init__(self, cluster: Cluster, apiserver: Apiserver, scale: float, rounds: int) -> None:
        self._cluster, self._apiserver, self._rounds = cluster, apiserver, rounds
        self._objects = [f"object-{number:06}" for number in range(max(1, round(_OBJECTS * scale)))]
        self._leases: list[Any] = [None] * max(1, round(5000 * scale))
        self.results: dict[str, dict[str, Any]] = {}
        self.failed_renewals = 0

    @property
    def writes(self) -> int:
        """The number of writes in :meth:`measure_load`."""
        return len(self._objects) + len(self._leases) * (1 + self._rounds)

    def measure_load(self) -> None:
        """Run the steps without a failure.

        :raises RuntimeError: a result is wrong.
        """
        with self._step("start"):
            self._start()
        with self._step("create") as result:
            self._in_parallel(len(self._objects), self._create_object)
            self._in_parallel(len(self._leases), self._create_lease)
            result["remark"] = f"{len(self._objects):,} objects, {len(self._leases):,} Leases"
        with self._step("list"):
            self._list()
        with self._step("renew and watch") as result:
            result["remark"] = self._renew_and_watch()

    def measure_failures(self) -> None:
        """Then restart the apiserver, and kill the leader."""
        self._apiserver.kill()
        with self._step("restart"):
            self._start()
        with self._step("list again"):
            self._list()
        leader = self._cluster.servers[self._cluster.leader()]
        killer = threading.Timer(self._rounds * _RENEWAL_SECONDS / 2, leader.kill)
        with self._step("kill the leader", without=leader) as result:
            killer.start()
            result["remark"] = self._renew_and_watch()
            killer.join()
        self._list()

    @contextmanager
    def _step(self, name: str, without: object = None) -> Iterator[dict[str, Any]]:
        click.echo(f"  {name}", err=True)
        servers = [each for each in self._cluster.servers if each is not without]
        began, used = time.monotonic(), sum(each.cpu_seconds() for each in servers)
        result = self.results[name] = {"remark": ""}
        yield result
        result["seconds"] = round(time.monotonic() - began, 2)
        result["cpu_seconds"] = round(sum(each.cpu_seconds() for each in servers) - used, 2)
        result["memory_mib"] = max(each.memory_bytes() for each in servers) >> 20

    def _start(self) -> None:
        self._apiserver.start([f"http://{self._cluster.http_address(which)}" for which in range(3)])
        wait_until("kube-apiserver", self._apiserver.is_ready, [], _LIMIT_SECONDS)

    def _in_parallel(self, count: int, work: Callable[[int, HTTPConnection], None]) -> None:
        def client(first: int) -> None:
            with closing(self._apiserver.connect()) as connection:
                for number in range(first, count, _CLIENTS):
                    work(number, connection)

        with ThreadPoolExecutor(_CLIENTS) as threads:
            list(threads.map(client, range(_CLIENTS)))

    def _create_object(self, number: int, connection: HTTPConnection) -> None:
        document = {"metadata": {"name": self._objects[number]}, "data": {"k": os.urandom(2000).hex()}}
        self._apiserver.call("POST", CONFIG_MAPS, document, over=connection)

    def _create_lease(self, number: int, connection: HTTPConnection) -> None:
        document = {"metadata": {"name": f"node-{number}"}, "spec": {"leaseDurationSeconds": 40}}
        self._leases[number] = self._apiserver.call("POST", _LEASES, document, over=connection)

    def _list(self) -> None:
        names, token = [], ""
        with closing(self._apiserver.connect()) as connection:
            while token is not None:
                page = self._apiserver.call("GET", f"{CONFIG_MAPS}?limit=500&continue={token}", over=connection)
                names += [each["metadata"]["name"] for each in page["items"]]
                token = page["metadata"].get("continue")
        if names != self._objects:
            raise RuntimeError(f"expected {len(self._objects)} objects in the list, got {len(names)} or other ones")

    def _renew_and_watch(self) -> str:
        """Renew the Leases as kubelets do, or as fast as possible if that is slower; check that a watch has all."""
        acknowledged: list[str] = []
        failures: list[int] = []
        durations: list[float] = []
        count, began = len(self._leases), time.monotonic()

        def renew(number: int, connection: HTTPConnection) -> None:
            time.sleep(max(0.0, began + (turn + number / count) * _RENEWAL_SECONDS - time.monotonic()))
            path, sent = f"{_LEASES}/node-{number}", time.monotonic()
            self._leases[number]["spec"]["renewTime"] = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
            answer = self._apiserver.request("PUT", path, self._leases[number], over=connection)
            durations.append(time.monotonic() - sent)
            if answer.status == 200:
                acknowledged.append(version_of(answer.json))
            else:
                failures.append(answer.status)
                answer = self._apiserver.request("GET", path, over=connection)  # the write may have been applied
            if answer.status == 200:
                self._leases[number] = answer.json

        events = self._apiserver.watch(_LEASES, version_of(self._apiserver.call("GET", f"{_LEASES}?limit=1")))
        with closing(events), ThreadPoolExecutor(1) as thread:
            changes = takewhile(lambda event: event["type"] == "MODIFIED", events)
            watched = thread.submit(lambda: {version_of(event["object"]) for event in changes})
            for turn in range(self._rounds):  # noqa: B007 - renew() reads it
                self._in_parallel(count, renew)
            rate = len(acknowledged) / (time.monotonic() - began)
            self._apiserver.call("POST", _LEASES, {"metadata": {"generateName": "end-of-watch-"}})
            if missing := set(acknowledged) - watched.result():
                raise RuntimeError(f"the watch has missed {len(missing)} of {len(acknowledged)} renewals")
        self.failed_renewals += len(failures)
        return f"{rate:.0f}/s, slowest {max(durations):.2f} s, {len(failures)} failed"


def missing() -> str:
    """Return what has to be installed, and how; empty if nothing is missing."""
    try:
        kubernetes_program("kube-apiserver")
    except SkipTest as error:
        return str(error)
    return ""


def comparison_round(cluster: Cluster, folder: Path, *, objects: int, seconds: float) -> dict[str, float]:
    """Create and list objects, and then renew Leases for some time; return the figures for ``make bench``.

    The apiserver needs several times the CPU time of its store, so the result is the store's CPU time, not a rate.
    """
    with tempfile.TemporaryDirectory(dir=folder) as own:
        apiserver = Apiserver(Path(own).resolve() / "apiserver")
        run = Run(cluster, apiserver, objects / _OBJECTS, max(1, round(seconds / _RENEWAL_SECONDS)))
        try:
            run.measure_load()
        finally:
            apiserver.kill()
    used = sum(result["cpu_seconds"] for step, result in run.results.items() if step != "start")
    return {"server_cpu_seconds": used, "cpu_us": 1e6 * used / run.writes, "errors": run.failed_renewals}


@click.command()
@click.option("--scale", "scales", default=(0.1, 1.0), multiple=True, show_default=True, help="Part of the full size.")
@click.option(
    "--rounds", default=6, type=click.IntRange(1), show_default=True, help="Renewals of each Lease in a step."
)
@click.option("--engine", default="memory", show_default=True, help="raftkv's storage engine.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document for each scale.")
def main(scales: Sequence[float], rounds: int, engine: str, as_json: bool) -> None:
    """Measure time, and the CPU time and memory of the store."""
    stores: dict[str, Callable[[Path], Cluster]] = {
        "raftkv": lambda folder: RaftKVCluster(folder, 3, engine=engine),
        "etcd": lambda folder: EtcdCluster(folder, 3, tls=False, with_v2=False),
    }
    for scale in scales:
        results = {}
        for name, make in stores.items():
            click.echo(f"{name} at the scale {scale:g}", err=True)
            with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as text:
                folder = Path(text).resolve()
                apiserver = Apiserver(folder / "apiserver")
                with running(make(folder)) as cluster:
                    run = Run(cluster, apiserver, scale, rounds)
                    try:
                        run.measure_load()
                        run.measure_failures()
                    finally:
                        apiserver.kill()
            results[name] = run.results
        if as_json:
            click.echo(json_line({"scale": scale, "etcd_version": Etcd().version(), **results}), nl=False)
            continue
        click.echo(f"scale {scale:g}, engine {engine}, etcd {Etcd().version()}")
        columns = ("seconds", "cpu_seconds", "memory_mib", "remark")
        rows = [
            (step, name, *(results[name][step][column] for column in columns))
            for step in results["raftkv"]
            for name in stores
        ]
        print_table(("step", "store", *columns), rows)


if __name__ == "__main__":
    main()
