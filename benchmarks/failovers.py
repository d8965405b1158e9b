"""What applications see when the leader's machine fails: ``python -m benchmarks.failovers``.

Each system has three nodes with default settings, whose leader is suspended again and again. All rows come from the
same failovers. These consist of waiting for timers, so the systems run at the same time.
"""

import math
import random
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any, Final

import click
from rich.console import Console
from rich.table import Table

from benchmarks.load.generator import Generator
from benchmarks.load.grpc import LIKE_GO
from benchmarks.peers.cluster import Cluster, running, wait_until_all_ready
from benchmarks.peers.etcd import PROGRAM, EtcdCluster
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.python_programs import Program
from benchmarks.runs import failover_seconds
from raftkv.cli.bench.load import Load

CALLS: Final = Path(__file__).with_name("load") / "failing_calls.py"
_PUTS_PER_SECOND: Final = 50
_KEEPALIVE_SECONDS: Final = 2 / 3  # of the held locks; the leader fails at any moment between two
_LIMIT_SECONDS: Final = 15.0

Samples = dict[str, list[float]]


def _fail_over(cluster: Cluster, clients: Program | None) -> Iterator[tuple[str, float]]:
    """Suspend the leader until all calls have succeeded; yield the name and the value of each figure."""
    wait_until_all_ready(cluster)
    leader = cluster.leader()
    addresses = [cluster.http_address((leader + step) % 3) for step in range(3)]
    if clients:
        clients.ask(*(f"http://{address}" for address in addresses))
    puts = Generator(
        Load(
            generator="paced",
            protocol="grpc",
            interface=LIKE_GO,
            addresses=(random.choice(addresses[1:]),),
            rate=_PUTS_PER_SECOND,
            warmup_seconds=0.2 + random.uniform(0, _KEEPALIVE_SECONDS),
            seconds=_LIMIT_SECONDS,
        )
    )
    puts.wait_until_begun()
    with cluster.servers[leader].frozen():
        began = time.monotonic()
        calls: Any = clients.ask()[0] if clients else ()
        result = puts.result()
    first = failover_seconds(began, result["succeeded"])
    if math.isnan(first):
        raise RuntimeError(f"no put has succeeded within {_LIMIT_SECONDS:g} s")
    yield "first", first
    yield "failed", result["sent"] - len(result["succeeded"])
    for flavour, task, value in calls:
        if task == "held":
            yield "lost", value
        else:
            yield from (("call", value - began), (f"{flavour} {task}", value - began), ("after", value - began - first))


def _measure(cluster: Cluster, python: str | None, rounds: int) -> Samples:
    samples: Samples = defaultdict(list)
    with ExitStack() as stack:
        clients = stack.enter_context(closing(Program(python, "failovers", script=CALLS))) if python else None
        for _ in range(rounds):
            for name, value in _fail_over(cluster, clients):
                samples[name].append(value)
            click.echo(".", nl=False, err=True)
    return samples


def _seconds(values: Sequence[float]) -> str:
    return f"{median(values):.2f}; {max(values):.2f} s"


def _show(results: Mapping[str, Samples]) -> None:
    calls = [name for name in results["raftkv"] if " " in name]
    rows: list[tuple[str, str, Callable[[Sequence[float]], str]]] = [
        ("failovers", "first", lambda values: str(len(values))),
        ("the cluster's first write: median; slowest", "first", _seconds),
        ("  nine of ten within", "first", lambda values: f"{sorted(values)[math.ceil(0.9 * len(values)) - 1]:.2f} s"),
        ("set, get and a free lock from Python: median; slowest", "call", _seconds),
        ("  after the cluster's first write", "after", _seconds),
        *((f"  {name}", name, _seconds) for name in calls),
        ("failed puts through a follower: median; most", "failed", lambda each: f"{median(each):g}; {max(each):g}"),
        ("held locks with ttl=2 that are lost", "lost", lambda values: f"{sum(values):g} of {len(values)}"),
    ]
    table = Table("", *results)
    for title, name, describe in rows:
        table.add_row(title, *(describe(samples[name]) if name in samples else "" for samples in results.values()))
    click.echo(err=True)
    Console(width=160, markup=False).print(table)


@click.command()
@click.option("--rounds", default=30, type=click.IntRange(1), show_default=True, help="Failovers of each system.")
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="PYTHON",
    help="Add the nodes and clients of this interpreter's raftkv.",
)
@click.option(
    "--etcd",
    type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
    metavar="PATH",
    help="The etcd to compare with, instead of Debian's newest, which make bench unpacks.",
)
def main(rounds: int, baseline: str | None, etcd: Path | None) -> None:
    """Suspend the leader, and print how long calls wait, how many puts fail, and how many locks are lost."""
    pythons = {"raftkv": sys.executable} | ({"baseline": baseline} if baseline else {})
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="failovers-")))
        clusters: dict[str, Cluster] = {
            name: RaftKVCluster(folder / name, 3, python=(python, "-I")) for name, python in pythons.items()
        }
        if etcd or PROGRAM.exists():
            clusters["etcd"] = EtcdCluster(folder, 3, tls=False, with_v2=False, program=(etcd or PROGRAM).absolute())
        threads = stack.enter_context(ThreadPoolExecutor(len(clusters)))  # ends last: without nodes, its threads fail
        for cluster in clusters.values():
            stack.enter_context(running(cluster))
        runs = {name: threads.submit(_measure, each, pythons.get(name), rounds) for name, each in clusters.items()}
        _show({name: run.result() for name, run in runs.items()})


if __name__ == "__main__":
    main()
