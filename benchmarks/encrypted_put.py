"""The processor time of a put on three nodes, without and with encryption at rest.

``python -m benchmarks.encrypted_put [--json]``. Two clusters take turns under the load of ``raftkv bench``. Times are
the CPU time of all three nodes per put, as the median of many short rounds.
"""

from __future__ import annotations

import argparse
import json
import secrets
import tempfile
import time
from pathlib import Path
from statistics import median

from benchmarks.peers.cluster import Cluster, running
from benchmarks.peers.raftkv import RaftKVCluster
from raftkv.bench.generator_process import LocalMonitor
from raftkv.bench.load import Load
from raftkv.bench.socket_load import run_closed_loop
from raftkv.persistence.key_file import KEY_BYTES, key_line

#: Protocol, connections, outstanding requests, bytes of a value, and requests in a round.
CASES = {
    "HTTP, 1 client": ("http", 1, 1, 256, 100),
    "HTTP, 64 clients": ("http", 64, 64, 256, 1000),
    "RPC, 256 outstanding": ("rpc", 1, 256, 256, 5000),
    "RPC, values of 16 KiB": ("rpc", 1, 16, 16_384, 200),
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
    if errors := run_closed_loop(load, LocalMonitor(lambda: None)).errors:
        raise RuntimeError(f"puts have failed: {dict(errors)}")
    return 1e6 * (_cpu_seconds(cluster) - before) / requests


def measure(folder: Path, case: str, rounds: int) -> dict[str, float]:
    """Return the microseconds of a put in both clusters, and the added percent."""
    plain, encrypted, keys = RaftKVCluster(folder / "plain", 3), RaftKVCluster(folder / "sealed", 3), folder / "keys"
    keys.write_text(key_line("k1", secrets.token_bytes(KEY_BYTES)))
    for path in (folder / "sealed").glob("*.yaml"):
        path.write_text(f"{path.read_text()}encryption.keyFile: {keys}\n")
    with running(plain), running(encrypted):
        pairs = [(put_microseconds(plain, case), put_microseconds(encrypted, case)) for _ in range(rounds + 1)][1:]
    return {
        "plain": round(median(pair[0] for pair in pairs), 1),
        "encrypted": round(median(pair[1] for pair in pairs), 1),
        "added_percent": round(median(100 * (pair[1] / pair[0] - 1) for pair in pairs), 1),
    }


def main() -> None:
    """Measure, and print a table or JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each case")
    parser.add_argument("--rounds", type=int, default=51, choices=range(1, 100), metavar="N", help="(default: 51)")
    options = parser.parse_args()
    if not options.json:
        print(f"{'µs per put':24}{'plain':>11}{'encrypted':>11}{'added %':>11}", flush=True)
    for case in CASES:
        with tempfile.TemporaryDirectory() as folder:
            found = measure(Path(folder), case, options.rounds)
        row = f"{case:24}" + "".join(f"{value:11.1f}" for value in found.values())
        print(json.dumps({"case": case, **found}) if options.json else row, flush=True)


if __name__ == "__main__":
    main()
