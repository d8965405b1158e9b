"""The processor time of a put on three nodes, without and with encryption at rest.

``python -m benchmarks.encrypted_put [--json]``. Two clusters take turns under the load of ``raftkv bench``. Times are
the CPU time of all three nodes per put, as the median of many short rounds.

With ``--engine``, each cluster is one node, and each request is for a key that has to be read from the engine. The
puts include the child processes for a commit and a snapshot.
"""

import argparse
import json
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.load.sized_node import take_snapshot
from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.cli.bench.generator_process import LocalMonitor
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.socket_load import run_closed_loop
from raftkv.persistence.key_file import KEY_BYTES, key_line

#: Protocol, connections, outstanding requests, bytes of a value, and requests in a round.
CASES = {
    "HTTP, 1 client": ("http", 1, 1, 256, 100),
    "HTTP, 64 clients": ("http", 64, 64, 256, 1000),
    "RPC, 256 outstanding": ("rpc", 1, 256, 256, 5000),
    "RPC, values of 16 KiB": ("rpc", 1, 16, 16_384, 200),
}
#: Operation, protocol, connections, outstanding requests, and requests in a round; 0 for one on each key.
ENGINE_CASES = {
    "put, RPC": ("put", "rpc", 1, 256, 0),
    "get, RPC": ("get", "rpc", 1, 256, 0),
    "get, HTTP": ("get", "http", 64, 64, 5000),
}


def _cpu_seconds(cluster: Cluster) -> float:
    # Linux's clock for the CPU time of a process, as from clock_getcpuclockid(3); /proc is too coarse for short rounds.
    return sum(time.clock_gettime(~server.pid << 3 | 2) for server in cluster.servers)


def put_microseconds(cluster: Cluster, case: str) -> float:
    """Run one round, and return the CPU time for each put."""
    protocol, connections, outstanding, value_bytes, requests = CASES[case]
    address = (cluster.http_address if protocol == "http" else cluster.native_address)(cluster.leader())
    load = Load(
        generator="closed",
        protocol=protocol,
        addresses=(address,),
        connections=connections,
        outstanding=outstanding,
        value_bytes=value_bytes,
        requests=requests,
        keys=1000,
    )
    before = _cpu_seconds(cluster)
    _send(load)
    return 1e6 * (_cpu_seconds(cluster) - before) / requests


def _send(load: Load) -> None:
    if errors := run_closed_loop(load, LocalMonitor(lambda: None)).errors:
        raise RuntimeError(f"requests have failed: {dict(errors)}")


def engine_microseconds(cluster: Cluster, case: str, *, keys: int, value_bytes: int) -> float:
    """Run one round on a node with an engine, and return the CPU time for each request."""
    operation, protocol, connections, outstanding, requests = ENGINE_CASES[case]
    load = Load(
        generator="closed",
        protocol=protocol,
        operation=operation,
        addresses=((cluster.http_address if protocol == "http" else cluster.native_address)(0),),
        connections=connections,
        outstanding=outstanding,
        value_bytes=value_bytes,
        random_values=True,
        requests=min(requests or keys, keys),
        keys=keys,
    )
    seconds = cluster.servers[0].cpu_seconds if operation == "put" else partial(_cpu_seconds, cluster)
    before = seconds()
    _send(load)
    if operation == "put":
        take_snapshot(cluster.http_address(0))
    return 1e6 * (seconds() - before) / load.requests


@contextmanager
def _clusters(nodes: int, engine: str = "") -> Iterator[tuple[Cluster, Cluster]]:
    """Run a cluster without encryption, and one with it."""
    with tempfile.TemporaryDirectory() as folder:
        plain, encrypted = (RaftKVCluster(Path(folder, name), nodes, engine=engine) for name in ("plain", "sealed"))
        keys = Path(folder, "keys")
        keys.write_text(key_line("k1", secrets.token_bytes(KEY_BYTES)))
        for path in Path(folder, "sealed").glob("*.yaml"):
            path.write_text(f"{path.read_text()}encryption.keyFile: {keys}\nencryption.readableKeyNames: true\n")
        with running(plain), running(encrypted):
            yield plain, encrypted


def _results(options: argparse.Namespace) -> Iterator[tuple[str, dict[str, float]]]:
    if options.engine:
        with _clusters(1, options.engine) as clusters:
            for case in ENGINE_CASES:
                run = partial(engine_microseconds, case=case, keys=options.keys, value_bytes=options.value_bytes)
                yield case, measure(clusters, run, options.rounds or (5 if case.startswith("put") else 25))
        return
    for case in CASES:
        with _clusters(3) as clusters:
            yield case, measure(clusters, partial(put_microseconds, case=case), options.rounds or 51)


def measure(clusters: tuple[Cluster, Cluster], run: Callable[[Cluster], float], rounds: int) -> dict[str, float]:
    """Return the microseconds of a request in both clusters, and the added percent."""
    pairs = [[run(cluster) for cluster in clusters] for _ in range(rounds + 1)][1:]
    return {
        "plain": round(median(pair[0] for pair in pairs), 1),
        "encrypted": round(median(pair[1] for pair in pairs), 1),
        "added_percent": round(median(100 * (pair[1] / pair[0] - 1) for pair in pairs), 1),
    }


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each case")
    parser.add_argument(
        "--rounds", type=int, choices=range(1, 100), metavar="N", help="(default: 51; fewer with --engine)"
    )
    parser.add_argument("--engine", choices=("rocksdb", "lmdb"), help="measure gets and puts with this engine")
    parser.add_argument("--keys", type=int, default=50_000, help="in the engine (default: 50000)")
    parser.add_argument("--value-bytes", type=int, default=256, help="of its values (default: 256)")
    options = parser.parse_args()
    if not options.json:
        print(f"{'µs per request':24}{'plain':>11}{'encrypted':>11}{'added %':>11}", flush=True)
    for case, found in _results(options):
        row = f"{case:24}" + "".join(f"{value:11.1f}" for value in found.values())
        print(json.dumps({"case": case, **found}) if options.json else row, flush=True)


if __name__ == "__main__":
    main()
