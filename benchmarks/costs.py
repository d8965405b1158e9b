"""Measures small jobs beside much other data, for raftkv and etcd: ``python -m benchmarks.costs``.

Each job gets a new cluster. A time is the CPU time of all its servers.
"""

import re
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from itertools import islice
from pathlib import Path
from random import Random
from socket import create_connection
from statistics import median
from typing import Any, Final

import click
import grpc

from benchmarks.load import lease_pauses
from benchmarks.load.grpc import LIKE_GO
from benchmarks.load.tenant_watches import Tenants
from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.etcd import PROGRAM, Etcd, EtcdCluster
from benchmarks.peers.raftkv import Baseline, RaftKV, RaftKVCluster
from benchmarks.processes import http_get, settle
from benchmarks.runs import generate
from raftkv.cli.bench.load import Load
from raftkv.client.sync import KVClient
from raftkv.etcd.etcd_messages import METHODS

_KEYS: Final = {"key": b"k/", "range_end": b"k0"}
_IDLE_SECONDS: Final = 20


class Jobs:
    """The jobs, on one cluster. Each returns its result as text."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.channels = [grpc.insecure_channel(cluster.http_address(each)) for each in range(len(cluster.servers))]
        self._streams: list[Any] = []

    def _call(self, name: str, node: int = 0, **fields: Any) -> Any:
        method = METHODS[f"/etcdserverpb.KV/{name}"]
        return self.channels[node].unary_unary(method.path, method.request.encode, method.response.decode)(fields)

    def _put(self, prefix: bytes, count: int, value: bytes = b"v", together: int = 125) -> int:
        puts = [{"request_put": {"key": b"%b%07d" % (prefix, number), "value": value}} for number in range(count)]
        responses = [self._call("Txn", success=puts[at : at + together]) for at in range(0, count, together)]
        return int(responses[-1].header.revision)

    def _timed(self, job: Callable[[], object], expected: object) -> str:
        servers = self._cluster.servers
        settle(servers, 120)
        before = sum(each.cpu_seconds() for each in servers)
        if job() != expected:
            raise RuntimeError("a response is wrong")
        settle(servers, 120)
        return f"{(sum(each.cpu_seconds() for each in servers) - before) * 1000:,.0f} ms"

    def _watch(self, count: int) -> int:
        """Open watches, a thousand on each stream, and return how many were accepted."""
        method, accepted = METHODS["/etcdserverpb.Watch/Watch"], 0
        begin = self.channels[0].stream_stream(method.path, method.request.encode, method.response.decode)
        for first in range(0, count, 1000):
            self._streams.append(begin({"create_request": {"key": b"w/%d" % n}} for n in range(first, first + 1000)))
            accepted += sum(not each.canceled for each in islice(self._streams[-1], 1000))
        return accepted

    def versions(self) -> str:
        """1,000 keys at an old revision, each written 1,800 times"""
        revision = min(self._put(b"k/", 1000, b"%d" % number) for number in range(1800))
        return self._timed(
            lambda: [kv.value for kv in self._call("Range", 0, revision=revision, **_KEYS).kvs], [b"0"] * 1000
        )

    def scattered(self) -> str:
        """20 times 1,000 keys, 50 versions ago, in random groups of 10,000"""
        keys = [b"%b/%07d" % (b"other" if number % 10 else b"k", number) for number in range(10_000)]
        revisions, chance = [], Random(1)
        for version in range(51):
            chance.shuffle(keys)
            for first in range(0, len(keys), 125):
                puts = [{"request_put": {"key": key, "value": b"%d" % version}} for key in keys[first : first + 125]]
                self._call("Txn", success=puts)
            revisions += [self._put(b"z/", 1) for _ in range(0 if version else 20)]

        def values() -> list[bytes]:
            return [kv.value for each in revisions for kv in self._call("Range", 0, revision=each, **_KEYS).kvs]

        return self._timed(values, [b"0"] * 20_000)

    def pages(self) -> str:
        """150,000 keys in pages from three nodes, after 20,000 changes"""
        revision = self._put(b"k/", 150_000)
        self._put(b"other/", 20_000, together=10)

        def counts() -> list[int]:
            found, start = [], _KEYS["key"]
            for number in range(300):
                page = self._call("Range", number % 3, **{**_KEYS, "key": start}, limit=500, revision=revision)
                found.append(page.count)
                start = page.kvs[-1].key + b"\0"
            return found

        return self._timed(counts, [*range(150_000, 0, -500)])

    def delete(self) -> str:
        """deleting 300 unwatched keys beside 50,000 watches"""
        self._put(b"k/", 300)
        if self._watch(50_000) != 50_000:
            raise RuntimeError("watches were refused")
        return self._timed(lambda: self._call("DeleteRange", 0, **_KEYS).deleted, 300)

    def watches(self) -> str:
        """accepted of 101,000 watches, and the server's memory"""
        return f"{self._watch(101_000):,}, {self._cluster.servers[0].memory_bytes() >> 20} MiB"

    def sessions(self) -> str:
        """sessions left by 1,000 clients in a row"""
        if not isinstance(self._cluster, RaftKVCluster):
            return "-"
        url = f"http://{self._cluster.http_address(0)}"
        for _ in range(1000):
            with KVClient(url) as client:
                client.set("k", "v")
        return str(int(re.findall(rb"\nraftkv_sessions (\d+)", http_get(f"{url}/metrics", None, 10) or b"")[0]))

    def keepalive(self) -> str:
        """a keepalive over HTTP, in multiples of POST /set"""
        if not isinstance(self._cluster, RaftKVCluster):
            return "-"
        [server], address = self._cluster.servers, self._cluster.http_address(0)

        def post(paths: list[str], body: str) -> list[bytes]:
            for each, path in zip(connections, paths, strict=True):  # http.client would send the body separately
                each.sendall(
                    f"POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
                )
            responses = [each.recv(4096) for each in connections]
            if not all(each.startswith(b"HTTP/1.1 200") for each in responses):
                raise RuntimeError(f"{paths[0]} has failed")
            return responses

        def seconds(paths: list[str], body: str = "") -> float:
            before = server.cpu_seconds()
            for _ in range(20):
                post(paths, body)
            return server.cpu_seconds() - before

        with ExitStack() as stack:
            host, port = address.split(":")
            connections = [stack.enter_context(create_connection((host, int(port)))) for _ in range(32)]
            leases = re.findall(rb'"lease":(\d+)', b"".join(post(["/v1/leases"] * 32, '{"ttl": 600}')))
            paths = [f"/v1/leases/{int(lease)}/keepalive" for lease in leases]
            ratio = median(seconds(paths) / seconds(["/set"] * 32, '{"key": "k", "value": "v"}') for _ in range(25))
        return f"{ratio:.2f}"

    def idle(self) -> str:
        """three idle nodes, in a second"""
        servers = self._cluster.servers
        time.sleep(5)
        before = sum(each.cpu_seconds() for each in servers)
        time.sleep(_IDLE_SECONDS)
        return f"{(sum(each.cpu_seconds() for each in servers) - before) * 1000 / _IDLE_SECONDS:.1f} ms"

    def spread_puts(self) -> str:
        """the leader's time for a put: sent to it, or to all nodes"""
        return self._spread("put")

    def spread_swaps(self) -> str:
        """the same for a compare-and-swap"""
        return self._spread("cas")

    def _spread(self, operation: str) -> str:
        cluster = self._cluster
        everywhere = tuple(cluster.http_address(each) for each in range(len(cluster.servers)))
        leader = cluster.leader()
        load = Load(generator="closed", protocol="grpc", addresses=(), interface=LIKE_GO, operation=operation)
        load = replace(load, connections=18, outstanding=500, seconds=2.0, warmup_seconds=0.5)
        times: list[list[float]] = [[], []]
        for _ in range(3):
            for own, addresses in zip(times, ((everywhere[leader],), everywhere), strict=True):
                own.append(generate(replace(load, addresses=addresses), cluster)["leader_cpu_us"])
        return ", ".join(f"{median(each):.0f}" for each in times) + " µs"

    def dead_client(self) -> str:
        """longest pause when one of 99,000 leases is not renewed"""
        return self._pause(lease_pauses.with_dead_client)

    def replaced_leases(self) -> str:
        """longest pause while 99,000 leases are replaced"""
        return self._pause(lease_pauses.with_replaced_leases)

    def _pause(self, job: Callable[[Cluster], float]) -> str:
        return f"{job(self._cluster) * 1000:.0f} ms" if isinstance(self._cluster, RaftKVCluster) else "-"

    def noisy_delete(self) -> str:
        """a resumed, a new and a large event, beside a tenant's delete"""
        return self._delays(replays=False)

    def noisy_replay(self) -> str:
        """the same beside a tenant whose 500 watches replay 20,000 puts"""
        return self._delays(replays=True)

    def _delays(self, *, replays: bool) -> str:
        if not isinstance(self._cluster, RaftKVCluster):
            return "-"
        with Tenants(self._cluster) as tenants:
            return ", ".join(f"{each:.2f}" for each in tenants.delays(replays=replays)) + " s"


_JOBS: Final = {name: job for name, job in vars(Jobs).items() if not name.startswith("_")}
_WITH_THREE_NODES: Final = (
    Jobs.pages,
    Jobs.idle,
    Jobs.spread_puts,
    Jobs.spread_swaps,
    Jobs.dead_client,
    Jobs.replaced_leases,
)
_WITH_LONG_HISTORY: Final = (Jobs.versions, Jobs.scattered, Jobs.pages)


def measure(job: Callable[[Jobs], str], system: RaftKV | Etcd) -> str:
    """Return the result of one job for one system."""
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=".") as path:
        folder, nodes = Path(path).resolve(), 3 if job in _WITH_THREE_NODES else 1
        cluster: Cluster
        if isinstance(system, Etcd):
            cluster = EtcdCluster(folder, nodes, tls=False, with_v2=False, program=system.program)
        else:
            cluster = RaftKVCluster(folder, nodes, python=system.python)
        for file in folder.glob("*.yaml") if job in _WITH_LONG_HISTORY else ():  # and no snapshot during the job
            file.write_text(f"{file.read_text()}history.maxBytes: 1GiB\nraft.snapshotThreshold: 1GiB\n")
        with running(cluster):
            jobs = Jobs(cluster)
            try:
                return job(jobs)
            finally:
                for channel in jobs.channels:
                    channel.close()


@click.command()
@click.argument("names", nargs=-1, type=click.Choice([*_JOBS]))
@click.option("--etcd/--no-etcd", default=True, help="Whether to measure etcd too.")
@click.option("--etcd-program", type=click.Path(path_type=Path), default=PROGRAM, help="Another than make bench's.")
@click.option("--baseline", metavar="PYTHON", help="Measure the raftkv nodes of this interpreter too.")
def main(names: tuple[str, ...], etcd: bool, etcd_program: Path, baseline: str | None) -> None:
    """Run the named jobs, or all."""
    systems: list[RaftKV | Etcd] = [RaftKV(), *([Baseline(baseline)] if baseline else [])]
    if etcd:
        systems.append(Etcd(etcd_program))
    click.echo(f"{'':66}" + "".join(f"{each.name:>22}" for each in systems))
    for name in names or _JOBS:
        click.echo(f"{_JOBS[name].__doc__:66}" + "".join(f"{measure(_JOBS[name], each):>22}" for each in systems))


if __name__ == "__main__":
    main()
