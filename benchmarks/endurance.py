"""Shows whether a cluster stays level under the mix while clients come and go: ``python -m benchmarks.endurance``."""

import math
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Final

import click

from benchmarks.load.generator import Generator
from benchmarks.load.mix import Mix
from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.raftkv import RaftKVCluster
from benchmarks.runs import MIB, Figures, Lengths, mix_load
from benchmarks.workloads import chosen
from raftkv.cli.bench.load import Load
from raftkv.cli.printing import json_line, print_table

_STEP_SECONDS: Final = 5.0
_PEAKS: Final = ("memory_mib", "descriptors", "disk_mib")  # they rise and fall with each snapshot
_MEDIANS: Final = ("cpu_us", "swap_p50_ms", "swap_p99_ms", "get_p50_ms", "event_p50_ms")


def _disk_bytes(folder: Path) -> int:
    blocks = {}
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError):  # the node has removed it meanwhile
            status = path.stat()
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


def _steps(mix: Mix, load: Load, cluster: Cluster, folder: Path, errors: Counter[str]) -> Iterator[Figures]:
    """Offer the mix, and yield the figures of each few seconds."""
    servers, count = cluster.servers, max(4, math.ceil(load.seconds / _STEP_SECONDS))
    for number in range(1, count + 1):
        before = sum(each.cpu_seconds() for each in servers)
        mix.offer(load.rate, load.seconds / count)
        mix.finish()
        errors += mix.errors
        figures = mix.take_figures()
        yield figures | {
            "minute": number * load.seconds / count / 60,
            "cpu_us": 1e6 * (sum(each.cpu_seconds() for each in servers) - before) / max(1, figures["requests"]),
            "memory_mib": sum(each.memory_bytes() for each in servers) / MIB,
            "descriptors": sum(len(list(Path(f"/proc/{each.pid}/fd").iterdir())) for each in servers),
            "disk_mib": _disk_bytes(folder) / MIB,
        }


def periods(steps: Sequence[Figures], count: int) -> list[Figures]:
    """Divide the steps into periods, each with the peaks of its sizes and the medians of its times."""
    parts = [steps[len(steps) * number // count : len(steps) * (number + 1) // count] for number in range(count)]
    return [
        {name: round(max(step[name] for step in part), 1) for name in ("minute", *_PEAKS)}
        | {name: round(median(step.get(name, math.inf) for step in part), 2) for name in _MEDIANS}
        for part in parts
        if part
    ]


@click.command()
@click.option("--minutes", default=60.0, type=click.FloatRange(0.01), show_default=True, help="Duration.")
@click.option("--rate", default=500, type=click.IntRange(50), show_default=True, help="Requests a second.")
@click.option("--clients", default=5, type=click.IntRange(1), show_default=True, help="New clients a second.")
@click.option("--keys", default=10_000, type=click.IntRange(1000), show_default=True, help="Keys of 3 KB.")
@click.option("--engine", default="memory", show_default=True, help="The storage engine.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON document.")
def main(minutes: float, rate: int, clients: int, keys: int, engine: str, as_json: bool) -> None:
    """Report memory, descriptors, disk and CPU time of three nodes together, and the delays, over time."""
    work = replace(chosen(("mix-500",))[0], rate=rate, keys=keys)
    steps: list[Figures] = []
    errors: Counter[str] = Counter()
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as text:
        folder = Path(text).resolve()
        with running(RaftKVCluster(folder, work.nodes, tls=True, engine=engine)) as cluster:
            load = mix_load(cluster, work, Lengths(seconds=60 * minutes))
            with closing(Mix(load)) as mix:
                mix.watch()
                visitors = Generator(replace(load, generator="visitors", rate=clients))
                visitors.wait_until_begun()
                for step in _steps(mix, load, cluster, folder, errors):
                    steps.append(step)
                    if not visitors.is_running:
                        visitors.result()  # reports a failure now, and not after the hour
                    if len(steps) % 12 == 0:
                        (last,) = periods(steps[-12:], 1)
                        click.echo(", ".join(f"{name} {value:g}" for name, value in last.items()), err=True)
            visits = visitors.result()
    errors.update(visits["errors"])
    *_, third, fourth = periods(steps, 4)
    growth = {name: round(100 * (fourth[name] / third[name] - 1), 1) for name in (*_PEAKS, *_MEDIANS)}
    rows, requests = periods(steps, 12), sum(step["requests"] for step in steps)
    if as_json:
        counts = {"requests": requests, "clients": visits["served"], "errors": dict(errors)}
        click.echo(json_line({"periods": rows, "growth_percent": growth, **counts}), nl=False)
    else:
        change = ("change", *(f"{each:+.1f} %" for each in growth.values()))
        print_table(list(rows[0]), [*(tuple(row.values()) for row in rows), change])
        click.echo("The change is from the third quarter of the time to the fourth.")
        click.echo(
            f"Served {requests:,} requests of the mix, and {visits['served']:,} of {visits['arrived']:,} clients."
        )
    if errors:
        raise click.ClickException(f"requests have failed: {dict(errors)}")


if __name__ == "__main__":
    main()
