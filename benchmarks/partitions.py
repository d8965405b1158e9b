"""What workers of ``client.share`` cost, and how long partitions take to move: ``python -m benchmarks.partitions``.

Each row has new nodes and workers. They divide the partitions, and are observed while idle. The last one then stops and
joins, again and again for some seconds.
"""

import re
import sys
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import click

from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.processes import http_get
from benchmarks.python_programs import Program
from raftkv.client.sync import KVClient

_WORKER: Final = Path(__file__).with_name("load") / "share_worker.py"
_ROWS: Final = ("64-2", "64-8", "1000-2", "1000-8", "4096-2", "10000-2")
_COLUMNS: Final = (
    *("partitions", "workers", "leases of each", "idle requests/s of each", "partitions that move"),
    *(f"{move}: {figure}" for move in ("stop", "join") for figure in ("pause", "whole", "CPU of workers; nodes")),
)
_UNFINISHED: Final = "not in time"
_POLL_SECONDS: Final = 0.1  # the workers note the times, so this affects no figure
_SETTLING_SECONDS: Final = 0.3  # after a move, for its last events


class _PastDeadline(Exception):
    """The time of the whole run is over."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Move:
    """A join or a stop.

    :ivar pauses: for each moved partition, the seconds from the end of its old function to the start of the new one.
    :ivar seconds: from the call to the start of the last function.
    """

    pauses: list[float]
    seconds: float
    workers_cpu_seconds: float
    nodes_cpu_seconds: float


def _ask(worker: Program, *request: object) -> Any:
    return worker.ask(*request)[0]


@dataclass(frozen=True, slots=True, kw_only=True)
class _Group:
    """The nodes and workers of one row."""

    cluster: RaftKVCluster
    workers: list[Program]
    partitions: int
    deadline: float

    def total(self, name: str) -> float:
        return float(sum(_ask(worker, "counts")[name] for worker in self.workers))

    def requests(self) -> int:
        """Return how many requests the nodes have answered, except those for this count."""
        count = 0
        for which in range(len(self.cluster.servers)):
            if not (metrics := http_get(f"http://{self.cluster.http_address(which)}/metrics", timeout_seconds=30)):
                raise RuntimeError(f"{self.cluster.servers[which].name} does not report its requests")
            count += sum(map(int, re.findall(rb"(?m)^raftkv_http_requests_total(?!.*/metrics).* (\d+)", metrics)))
        return count

    def nodes_cpu_seconds(self) -> float:
        return sum(server.cpu_seconds() for server in self.cluster.servers)

    def wait_until_even(self, workers: Sequence[Program]) -> None:
        """Wait until these workers run all partitions in even shares."""
        while time.monotonic() < self.deadline:
            time.sleep(_POLL_SECONDS)
            sizes = [_ask(worker, "counts")["running"] for worker in workers]
            if sum(sizes) == self.partitions and max(sizes) - min(sizes) <= 1:
                time.sleep(_SETTLING_SECONDS)
                return
        raise _PastDeadline

    def move(self, *, joins: bool) -> _Move:
        """Let the last worker join or stop."""
        for worker in self.workers:
            _ask(worker, "events")
        workers_cpu, nodes_cpu, called = self.total("cpu"), self.nodes_cpu_seconds(), time.monotonic()
        _ask(self.workers[-1], *(("start", self.partitions) if joins else ("stop",)))
        self.wait_until_even(self.workers if joins else self.workers[:-1])
        events = [_ask(worker, "events") for worker in self.workers]
        began = dict(sorted(each for of_worker in events for each in of_worker["began"]))
        ended = dict(sorted((each for of_worker in events for each in of_worker["ended"]), reverse=True))
        return _Move(
            pauses=[began[partition] - ended[partition] for partition in began],  # the last start, the first end
            seconds=max(began.values()) - called,
            workers_cpu_seconds=self.total("cpu") - workers_cpu,
            nodes_cpu_seconds=self.nodes_cpu_seconds() - nodes_cpu,
        )


def _seconds(values: Iterable[float]) -> str:
    return f"{float(f'{median(values):.2g}'):g} s"


def _cells(moves: Sequence[_Move]) -> list[str]:
    """Return the pause, the whole time and the CPU times of joins, or of stops."""
    if not moves:
        return [_UNFINISHED] * 3
    workers = _seconds(move.workers_cpu_seconds for move in moves)
    return [
        _seconds(pause for move in moves for pause in move.pauses),
        _seconds(move.seconds for move in moves),
        f"{workers}; {_seconds(move.nodes_cpu_seconds for move in moves)}",
    ]


def _measure(group: _Group, client: KVClient, seconds: float) -> list[str]:
    """Return the figures of a row, as far as they are known at the deadline."""
    idle = [_UNFINISHED] * 2
    stops: list[_Move] = []
    joins: list[_Move] = []
    with suppress(_PastDeadline):
        group.total("running")  # waits for the processes, so that they start together
        for worker in group.workers:
            _ask(worker, "start", group.partitions)
        group.wait_until_even(group.workers)
        leases, requests, began = len([*client.leases()]), group.requests(), time.monotonic()
        time.sleep(seconds)
        rate = (group.requests() - requests) / (time.monotonic() - began)
        idle = [f"{leases / len(group.workers):g}", f"{rate / len(group.workers):.1f}"]
        until = time.monotonic() + seconds / 2
        while not joins or time.monotonic() < until:
            stops.append(group.move(joins=False))
            joins.append(group.move(joins=True))
    moved = f"{max(len(move.pauses) for move in (*stops, *joins)):,}" if stops else _UNFINISHED
    return [*idle, moved, *_cells(stops), *_cells(joins)]


def _row(partitions: int, workers: int, seconds: float, deadline: float) -> list[str]:
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir="."))
        stack.enter_context(running(cluster := RaftKVCluster(Path(folder).resolve(), 3)))
        addresses = [f"http://{cluster.http_address(which)}" for which in range(3)]
        programs = [
            stack.enter_context(closing(Program(sys.executable, "worker", ",".join(addresses), script=_WORKER)))
            for _ in range(workers)
        ]
        group = _Group(cluster=cluster, workers=programs, partitions=partitions, deadline=deadline)
        return _measure(group, stack.enter_context(KVClient(addresses)), seconds)


def _sizes(context: click.Context, parameter: click.Parameter, rows: tuple[str, ...]) -> list[tuple[int, int]]:
    sizes = []
    for row in rows or _ROWS:
        partitions, _, workers = row.partition("-")
        if not (partitions.isdecimal() and workers.isdecimal() and 2 <= int(workers) <= int(partitions)):
            raise click.BadParameter(f"found {row!r}, expected one such as 64-2, with two workers or more")
        sizes.append((int(partitions), int(workers)))
    return sizes


def _print(cells: Sequence[str]) -> None:
    click.echo(f"| {' | '.join(cells)} |")


@click.command()
@click.argument("rows", nargs=-1, callback=_sizes)
@click.option(
    "--seconds", default=6.7, show_default=True, help="Of idling: two keepalives. Moves repeat for half as long."
)
@click.option("--limit", default=225.0, show_default=True, help="Seconds after which no move is awaited.")
def main(rows: list[tuple[int, int]], seconds: float, limit: float) -> None:
    """Print a table in Markdown. A row such as 1000-8 has 1,000 partitions and eight workers."""
    deadline = time.monotonic() + limit
    _print(_COLUMNS)
    _print(["---"] * len(_COLUMNS))
    for partitions, workers in rows:
        if time.monotonic() > deadline:
            raise click.ClickException(f"--limit has left no time for the row {partitions}-{workers}")
        _print([f"{partitions:,}", str(workers), *_row(partitions, workers, seconds, deadline)])


if __name__ == "__main__":
    main()
