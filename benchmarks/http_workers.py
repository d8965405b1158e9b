"""What ``httpWorkers`` takes off the leader of three nodes, and what more cores would bring.

``python -m benchmarks.http_workers [--baseline PYTHON] [--json]``. Clusters take turns under the load of clients
from one address; figures are medians of short rounds. The rates for four and eight cores are arithmetic: the leader has
a machine of its own, with one core for the node and a worker on each of the others, and the times stay as measured.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import Baseline, RaftKV, RaftKVCluster
from benchmarks.processes import wait_until
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.socket_load import run_closed_loop

COLUMNS: Final = {
    "per_second": "requests/s",
    "node_us": "node µs",
    "workers_us": "workers µs",
    "follower_us": "follower µs",
    "4_cores": "on 4 cores",
    "8_cores": "on 8 cores",
}
_KEYS = 100


def _cpu_seconds(pids: list[int]) -> float:
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # see clock_getcpuclockid(3)


def _load(cluster: RaftKVCluster, operation: str, options: argparse.Namespace) -> Load:
    return Load(
        generator="closed",
        protocol="http",
        addresses=(cluster.http_address(cluster.leader()),),
        operation=operation,
        connections=options.clients,
        outstanding=options.clients,
        keys=_KEYS,
        warmup_seconds=options.seconds / 8,
        seconds=options.seconds,
        tls=bool(cluster.authority),
        ca_file=str(cluster.authority) if cluster.authority else None,
    )


def run_round(cluster: RaftKVCluster, operation: str, options: argparse.Namespace) -> list[float]:
    """Return the rate, and the microseconds of CPU time for a request in the leader, its workers and a follower."""
    leader = cluster.leader()
    pid = cluster.servers[leader].pid
    workers = [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]
    parts, before = ([pid], workers, [cluster.servers[leader - 1].pid]), list[float]()
    load = _load(cluster, operation, options)
    measured = run_closed_loop(load, LocalMonitor(lambda: before.extend(map(_cpu_seconds, parts))))
    count = len(measured.latencies)
    if measured.errors or not count:
        raise RuntimeError(f"{count} requests have succeeded; errors: {dict(measured.errors)}")
    times = [1e6 * (_cpu_seconds(part) - start) / count for part, start in zip(parts, before, strict=True)]
    return [count / measured.seconds, *times]


def _has_workers(log: Path, count: int) -> bool:
    return sum("HTTP worker" in line and "is ready" in line for line in log.read_text().splitlines()) >= count


def measure(folder: Path, options: argparse.Namespace, *, tls: bool) -> Iterator[dict[str, Any]]:
    """Yield the figures of each operation and cluster."""
    pythons = {"baseline": Baseline(options.baseline).python} if options.baseline else {}
    pythons |= {"off": RaftKV.python, "on": RaftKV.python}
    clusters = {name: RaftKVCluster(folder / name, 3, tls=tls, python=python) for name, python in pythons.items()}
    for path in (folder / "on").glob("*.yaml"):
        path.write_text(f"{path.read_text()}httpWorkers: {options.workers}\n")
    with ExitStack() as stack:
        for cluster in clusters.values():
            stack.enter_context(running(cluster))
        for log in (folder / "on").glob("*.log"):
            wait_until("the workers", partial(_has_workers, log, options.workers), clusters["on"].servers)
        for cluster in clusters.values():  # short rounds of puts may not write all keys that are read later
            run_closed_loop(replace(_load(cluster, "put", options), requests=_KEYS), LocalMonitor(lambda: None))
        for operation in ("put", "get", "get-stale"):
            rounds = [
                {name: run_round(cluster, operation, options) for name, cluster in clusters.items()}
                for _ in range(options.rounds)
            ]
            for name in clusters:
                rate, node, workers, follower = map(median, zip(*(each[name] for each in rounds), strict=True))
                bounds = [round(1e6 / max(node, follower, workers / (cores - 1))) for cores in (4, 8)]
                values = [round(rate), round(node, 1), round(workers, 1), round(follower, 1), *bounds]
                case = f"{'HTTPS' if tls else 'HTTP'} {operation}"
                yield {"case": case, "workers": name, **dict(zip(COLUMNS, values, strict=True))}


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each row")
    parser.add_argument("--baseline", metavar="PYTHON", help="also measure the raftkv of this interpreter")
    parser.add_argument("--workers", type=int, default=2, choices=range(1, 33), metavar="N", help="(default: 2)")
    parser.add_argument("--clients", type=int, default=64, choices=range(1, 1001), metavar="N", help="(default: 64)")
    parser.add_argument("--rounds", type=int, default=5, choices=range(1, 100), metavar="N", help="(default: 5)")
    parser.add_argument("--seconds", type=float, default=0.3, help="of a round (default: 0.3)")
    options = parser.parse_args()
    if not options.json:
        print(f"{'':17}{'workers':9}" + "".join(f"{title:>13}" for title in COLUMNS.values()), flush=True)
    for tls in (False, True):
        with tempfile.TemporaryDirectory() as folder:
            for row in measure(Path(folder), options, tls=tls):
                line = f"{row['case']:17}{row['workers']:9}" + "".join(f"{row[column]:13,}" for column in COLUMNS)
                print(json.dumps(row) if options.json else line, flush=True)


if __name__ == "__main__":
    main()
