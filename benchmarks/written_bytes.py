"""Counts the bytes that the nodes write to their disks under the mix, snapshots included."""

from __future__ import annotations

import time
from contextlib import closing
from typing import Final

import click

from benchmarks.load.mix import Mix
from benchmarks.peers.cluster import Cluster
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.bench.load import Load

_STEP_SECONDS: Final = 2.0
_LIMIT_SECONDS: Final = 3600.0


def measure(cluster: Cluster, load: Load, snapshots: int) -> dict[str, float]:
    """Run the mix for the seconds of the load, and until each node of raftkv has taken a number of snapshots.

    A node's count begins and ends with the end of a snapshot. etcd writes its state continuously.

    :raises RuntimeError: that takes more than an hour.
    """
    servers = cluster.servers
    ours = cluster if isinstance(cluster, RaftKVCluster) else None
    with closing(Mix(load)) as mix:
        goals = [ours.take_snapshot(which) + snapshots for which in range(len(servers))] if ours else []
        mix.watch()
        before = [server.written_bytes() for server in servers]
        of_a_request: dict[int, float] = {}
        began, requests, errors, steps = time.monotonic(), 0.0, 0.0, 0
        while len(of_a_request) < len(servers):
            mix.offer(load.rate, _STEP_SECONDS)
            mix.finish()
            figures = mix.take_figures()
            requests, errors, steps = requests + figures["requests"], errors + figures["errors"], steps + 1
            if steps % 30 == 0:
                click.echo("+", nl=False, err=True)
            if steps * _STEP_SECONDS > _LIMIT_SECONDS:
                raise RuntimeError(f"a node has not taken {snapshots} snapshots within {_LIMIT_SECONDS:g} s")
            for which, server in enumerate(servers):
                if steps * _STEP_SECONDS >= load.seconds and (not ours or ours.snapshots_taken(which) >= goals[which]):
                    of_a_request.setdefault(which, (server.written_bytes() - before[which]) / requests)
    rate = requests / (time.monotonic() - began)
    return {
        "written_kib": sum(of_a_request.values()) / 1024,
        "per_second": rate,
        "requests": requests,
        "errors": errors,
    }
