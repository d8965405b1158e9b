"""Compares the CPU time of a request in two setups: ``python -m benchmarks.cpu_ratios``.

Both clusters run all the time, and get short loads in turn. So a change of the machine's speed affects both.
"""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import click

from benchmarks.peers.cluster import Peer
from benchmarks.peers.etcd import Etcd
from benchmarks.peers.raftkv import Baseline, RaftKV
from benchmarks.processes import settle
from benchmarks.runs import Contestant, Lengths, Runs
from benchmarks.workloads import Workload, chosen, closed, shortened

#: By the name of a row: its workload, and raftkv's HTTP interface.
_LOADS: Final = {
    "puts": ("put-1000", ""),
    "POST /set": ("http-put-64", "POST /set"),
    "PUT /v1/kv/": ("http-put-64", "PUT /v1/kv/"),
    "swaps": ("grpc-cas-64", ""),
    "keepalives": ("grpc-keepalive-1000", ""),
    "Python threads": ("threads-50", ""),
}
_WARMUP_SECONDS: Final = 0.2


class Setup(NamedTuple):
    """One side of a ratio."""

    peer: Peer
    work: Workload
    interface: str


_Row = tuple[str, Setup, Setup]  # a name, the dividend, and the divisor


def _ours(name: str) -> Setup:
    workload, interface = _LOADS[name]
    (work,) = chosen((workload,))
    return Setup(RaftKV(), shortened(work), interface)


def _baseline_rows(python: str) -> Iterator[_Row]:
    for name in ("puts", "POST /set", "swaps", "keepalives"):
        yield name, _ours(name), _ours(name)._replace(peer=Baseline(python))


def _login_rows() -> Iterator[_Row]:
    for name in ("POST /set", "PUT /v1/kv/", "swaps", "keepalives"):
        ours = _ours(name)
        work = replace(closed(ours.work), nodes=1)
        is_open = ours._replace(work=replace(work, is_closed=False))
        yield name, ours._replace(work=work), is_open
        yield f"{name} in a namespace", ours._replace(work=replace(work, namespace="shop")), is_open


def _etcd_rows() -> Iterator[_Row]:
    for name in ("POST /set", "swaps", "Python threads"):
        ours = _ours(name)
        work = closed(ours.work)
        yield name, Setup(Etcd(), work, ours.interface and "v3 gateway"), ours._replace(work=work)


def measure(setups: tuple[Setup, Setup], rounds: int, lengths: Lengths, folder: Path) -> list[list[float]]:
    """Return the microseconds that all nodes of each setup need for a request, in each round.

    :raises RuntimeError: a request has failed.
    """
    times: list[list[float]] = [[], []]
    with ExitStack() as stack:
        runs = [stack.enter_context(Runs(each.work, lengths, folder, folder, keeps_clusters=True)) for each in setups]
        entrants = [(each.peer, Contestant(peer=each.peer.name, interface=each.interface)) for each in setups]
        for each, entrant in zip(runs, entrants, strict=True):
            each.launch(*entrant)
        for number in range(rounds + 1):
            for side in (0, 1) if number % 2 else (1, 0):
                settle([server for each in runs for server in each.kept_servers])
                figures = runs[side].run(*entrants[side], number).figures
                if figures["errors"]:
                    raise RuntimeError(f"{figures['errors']:.0f} requests of {setups[side].work.name} have failed")
                if number:  # the first round creates the keys
                    times[side].append(figures["cpu_us"])
    return times


@click.command()
@click.argument("comparisons", nargs=-1, type=click.Choice(["logins", "etcd"]))
@click.option(
    "--baseline",
    type=click.Path(exists=True, dir_okay=False, executable=True),
    metavar="PYTHON",
    help="Compare open clusters without TLS with the nodes of this interpreter.",
)
@click.option("--only", default="", metavar="TEXT", help="Only the rows with TEXT in their name.")
@click.option("--rounds", default=7, type=click.IntRange(1), show_default=True, help="Loads of each setup.")
@click.option("--seconds", default=1.0, show_default=True, help="Duration of each load.")
def main(comparisons: tuple[str, ...], baseline: str | None, only: str, rounds: int, seconds: float) -> None:
    """Print the CPU time of a request in two setups, and the median and range of their ratios in single rounds.

    "logins" compares a closed node with an open one, both with TLS. "etcd" compares closed clusters with TLS.
    """
    tables = {"this checkout ÷ baseline, three open nodes": _baseline_rows(baseline)} if baseline else {}
    if "logins" in comparisons:
        tables["closed ÷ open, one node with TLS"] = _login_rows()
    if "etcd" in comparisons:
        if lack := Etcd().missing():
            raise click.UsageError(lack)
        tables["etcd ÷ raftkv, three closed nodes with TLS"] = _etcd_rows()
    if not tables:
        raise click.UsageError("expected logins, etcd or --baseline")
    lengths = Lengths(seconds=seconds, warmup_seconds=_WARMUP_SECONDS)
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as folder:
        for heading, rows in tables.items():
            click.echo(heading)
            for name, one, other in (row for row in rows if only in row[0]):
                dividends, divisors = measure((one, other), rounds, lengths, Path(folder))
                ratios = [each / divisor for each, divisor in zip(dividends, divisors, strict=True)]
                times = f"{median(dividends):7.1f} µs {median(divisors):7.1f} µs"
                click.echo(f"  {name:28}{times}{median(ratios):7.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
