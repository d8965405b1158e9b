"""Measures how time and memory grow with keys, nodes and clients: ``python -m benchmarks.growth keys|clients``.

One cluster grows step by step, and a row of a Markdown table is printed for each step. CPU time is given for a request
and node, because it depends less on the number of cores than a rate does.
"""

from __future__ import annotations

import json
import resource
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import click

from benchmarks.load.generator import Generator
from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import http_get, wait_until
from benchmarks.runs import MIB
from raftkv.bench.load import Load

_PUTS: Final = Load(
    generator="closed", protocol="rpc", addresses=(), outstanding=1000, value_bytes=100, warmup_seconds=0.5, seconds=2.0
)
_RESTART_LIMIT_SECONDS: Final = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadCost:
    """The result of a load on the leader. CPU time is in microseconds for a request."""

    per_second: float
    p99_ms: float
    errors: int
    leader_cpu: float
    follower_cpu: float
    memory_mib: float


def run_load(cluster: RaftKVCluster, load: Load) -> LoadCost:
    """Send a load to the leader."""
    leader = cluster.leader()
    address = cluster.http_address(leader) if load.protocol == "http" else cluster.native_address(leader)
    generator = Generator(replace(load, addresses=(address,)))
    generator.wait_until_begun()
    before = [server.cpu_seconds() for server in cluster.servers]
    connected_bytes = cluster.servers[leader].memory_bytes()
    result = generator.result()
    # The requests that are outstanding at the end of a timed load are served, but not counted.
    served = result["requests"] + (0 if load.requests else load.outstanding)
    cpu = [(server.cpu_seconds() - old) * 1e6 / served for server, old in zip(cluster.servers, before, strict=True)]
    return LoadCost(
        per_second=result["per_second"],
        p99_ms=result["p99_ms"],
        errors=int(result["errors"]),
        leader_cpu=cpu.pop(leader),
        follower_cpu=max(cpu, default=0.0),
        memory_mib=max(connected_bytes, cluster.servers[leader].memory_bytes()) / MIB,
    )


def time_restart(cluster: RaftKVCluster) -> float:
    """Stop a follower or the only node, and return the seconds from its start until it is ready."""
    which = (cluster.leader() + 1) % len(cluster.servers)
    cluster.servers[which].stop()
    cluster.servers[which].start()
    return wait_until("a restart", lambda: cluster.is_ready(which), cluster.servers, _RESTART_LIMIT_SECONDS)


def _term(cluster: RaftKVCluster) -> int:
    return int(json.loads(http_get(f"http://{cluster.http_address(0)}/v1/status", None, 30.0) or b"")["term"])


@contextmanager
def _new_cluster(nodes: int) -> Iterator[RaftKVCluster]:
    with tempfile.TemporaryDirectory(prefix="growth-", dir=".") as folder:
        cluster = RaftKVCluster(Path(folder).resolve(), nodes)
        with running(cluster):
            yield cluster


def _powers_of_ten(first: int, last: int) -> Iterator[int]:
    while first < last:
        yield first
        first *= 10
    yield last


def _print_row(*cells: str | float) -> None:
    texts = (cell if isinstance(cell, str) else f"{cell:,.0f}" for cell in cells)
    click.echo(f"| {' | '.join(texts)} |")


def _print_header(*titles: str) -> None:
    _print_row(*titles)
    _print_row(*["---"] * len(titles))


@click.group()
def main() -> None:
    """Measure how time and memory grow. The data is in the working directory."""


@main.command()
@click.option("--nodes", type=click.IntRange(1), default=3, show_default=True, help="Size of the cluster.")
@click.option("--first", type=click.IntRange(1), default=1000, show_default=True, help="Keys of the first step.")
@click.option("--last", type=click.IntRange(1), default=10_000_000, show_default=True, help="Keys of the last step.")
def keys(nodes: int, first: int, last: int) -> None:
    """Add keys, then overwrite and read them, and restart a node. Ten million keys need 4 GiB for each node."""
    _print_header(
        *("nodes", "keys", "puts/s", "new key, µs", "put, µs", "put on a follower, µs", "get, µs"),
        *("MiB", "restart, s", "errors", "elections"),
    )
    with _new_cluster(nodes) as cluster:
        present = 0
        for step, count in enumerate(_powers_of_ten(first, last)):
            term = _term(cluster)
            load = replace(_PUTS, prefix=f"{step}/", keys=count - present)
            new = run_load(cluster, replace(load, requests=load.keys))
            puts, gets = run_load(cluster, load), run_load(cluster, replace(load, operation="get"))
            elections, present = _term(cluster) - term, count
            _print_row(
                *(nodes, count, round(puts.per_second, -2)),
                f"{new.leader_cpu:.1f}" if load.keys >= 50_000 else "-",  # the system counts CPU time in steps of 10 ms
                *(f"{cpu:.1f}" if cpu else "-" for cpu in (puts.leader_cpu, puts.follower_cpu, gets.leader_cpu)),
                *(puts.memory_mib, f"{time_restart(cluster):.1f}", new.errors + puts.errors + gets.errors, elections),
            )


@main.command()
@click.option("--last", type=click.IntRange(1), default=10_000, show_default=True, help="Clients of the last step.")
def clients(last: int) -> None:
    """Send puts to three nodes from clients that each have a connection and one outstanding request."""
    _, open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))  # for the generator
    _print_header("protocol", "clients", "puts/s", "p99, ms", "put, µs", "MiB", "errors", "elections")
    for protocol in ("rpc", "http"):
        with _new_cluster(3) as cluster:
            run_load(cluster, replace(_PUTS, requests=150_000))  # fills the history, so that only clients add memory
            for count in _powers_of_ten(1, last):
                term = _term(cluster)
                load = replace(_PUTS, protocol=protocol, interface="PUT /v1/kv/", outstanding=count, connections=count)
                # Each client gets several responses.
                puts = run_load(cluster, replace(load, warmup_seconds=0.5 + count / 4000, seconds=2 + count / 2500))
                _print_row(
                    *(protocol.upper(), count, round(puts.per_second, -1), f"{puts.p99_ms:,.1f}", puts.leader_cpu),
                    *(puts.memory_mib, puts.errors, _term(cluster) - term),
                )


if __name__ == "__main__":
    main()
