"""Counts the bytes that the nodes write to their disks under the mix, snapshots included."""

import os
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import click

from benchmarks.load.mix import Mix
from benchmarks.peers.cluster import Cluster
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.cli.bench.load import Load

_STEP_SECONDS: Final = 2.0
_LIMIT_SECONDS: Final = 3600.0


def disk_writes_kib() -> int:
    """Return how much the whole machine has sent to its disks, including what was waiting in the page cache.

    Linux's count for a process is of no use here. It leaves out the file system's own records. And it charges a small
    write with a whole unit of the page cache, which can have 2 MiB, although only the changed blocks go to the disk.
    """
    os.sync()
    counts = dict(line.split() for line in Path("/proc/vmstat").read_text().splitlines())
    return int(counts["pgpgout"])


def measure(cluster: Cluster, load: Load, snapshots: int) -> dict[str, float]:
    """Run the mix for the seconds of the load, and until each node of raftkv has taken a number of snapshots.

    The count begins and ends with the end of a snapshot. etcd writes its state continuously.

    :raises RuntimeError: that takes more than an hour.
    """
    ours = cluster if isinstance(cluster, RaftKVCluster) else None
    with closing(Mix(load)) as mix:
        goals = [ours.take_snapshot(which) + snapshots for which in range(len(cluster.servers))] if ours else []
        mix.watch()
        before = disk_writes_kib()
        began, requests, errors, steps = time.monotonic(), 0.0, 0.0, 0
        while steps * _STEP_SECONDS < load.seconds or (
            ours and any(ours.snapshots_taken(which) < goal for which, goal in enumerate(goals))
        ):
            mix.offer(load.rate, _STEP_SECONDS)
            mix.finish()
            figures = mix.take_figures()
            requests, errors, steps = requests + figures["requests"], errors + figures["errors"], steps + 1
            if steps % 30 == 0:
                click.echo("+", nl=False, err=True)
            if steps * _STEP_SECONDS > _LIMIT_SECONDS:
                raise RuntimeError(f"a node has not taken {snapshots} snapshots within {_LIMIT_SECONDS:g} s")
    rate = requests / (time.monotonic() - began)
    return {
        "written_kib": (disk_writes_kib() - before) / requests,
        "per_second": rate,
        "requests": requests,
        "errors": errors,
    }
