"""Compares the bulk calls of the clients with loops that a program could write: ``python -m benchmarks.bulk_work``.

Each way gets a new cluster. Processor time is the sum for the client and all nodes.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import click
from twisted.internet.task import react
from twisted.internet.threads import deferToThread

from benchmarks.peers.cluster import running
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.client import NativeClient, Put, Transaction, sync

Way = Callable[[NativeClient, sync.KVClient], Awaitable[Any]]


def ways(keys: int) -> list[dict[str, Way]]:
    """Return the steps on each cluster, by title. The first one writes the keys."""
    items = {f"key/{number:08}": "v" * 100 for number in range(keys)}
    lines = [json.dumps({"key": key, "value": value}) for key, value in items.items()]

    def transactions(native: NativeClient, _: object) -> Awaitable[Any]:
        puts = [Put(key, value) for key, value in items.items()]
        return native.transact_many(Transaction(success=puts[start : start + 128]) for start in range(0, keys, 128))

    async def own_export(native: NativeClient, _: object) -> list[str]:
        return [json.dumps({"key": record.key, "value": record.text}) async for record in native.range(page_size=1000)]

    async def export(native: NativeClient, _: object) -> list[str]:
        return [line async for line in native.export_lines()]

    return [
        {"native transact_many": transactions, "native range and json.dumps": own_export},
        {
            "native put_many": lambda native, _: native.put_many(items),
            "native get_many": lambda native, _: native.get_many(items),
        },
        {"native import_lines": lambda native, _: native.import_lines(lines), "native export_lines": export},
        {
            "blocking put_many": lambda _, blocking: deferToThread(blocking.put_many, items),
            "blocking get_many": lambda _, blocking: deferToThread(blocking.get_many, items),
        },
        {
            "blocking import_lines": lambda _, blocking: deferToThread(blocking.import_lines, lines),
            "blocking export_lines": lambda _, blocking: deferToThread(list, blocking.export_lines()),
        },
    ]


async def measure(steps: dict[str, Way], cluster: RaftKVCluster, keys: int) -> None:
    """Run steps on a cluster, and print a line for each."""

    def processor_seconds() -> float:
        return time.process_time() + sum(server.cpu_seconds() for server in cluster.servers)

    leader = cluster.leader()
    native = NativeClient(cluster.native_address(leader))
    with sync.KVClient(f"http://{cluster.http_address(leader)}") as blocking:
        for title, way in steps.items():
            began, used = time.perf_counter(), processor_seconds()
            await way(native, blocking)
            seconds, used = time.perf_counter() - began, processor_seconds() - used
            if await native.count() != keys:
                raise RuntimeError(f"{title}: keys are missing")
            click.echo(f"{title:30}{seconds:8.2f}{keys / seconds:12,.0f}{used / keys * 1e6:20.1f}")
    await native.close()


@click.command()
@click.option("--keys", default=200_000, show_default=True, help="Number of keys, each with 100 bytes.")
@click.option("--nodes", default=3, show_default=True, help="Size of the cluster.")
def main(keys: int, nodes: int) -> None:
    """Measure bulk writes and reads."""

    async def run(_: object) -> None:
        click.echo(f"{'':30}{'seconds':>8}{'keys/s':>12}{'processor µs/key':>20}")
        for steps in ways(keys):
            with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as folder:
                cluster = RaftKVCluster(Path(folder).resolve(), nodes)
                with running(cluster):
                    await measure(steps, cluster, keys)

    react(run)


if __name__ == "__main__":
    main()
