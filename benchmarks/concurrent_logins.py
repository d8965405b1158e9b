"""The latency of reads while 200 users log in at once (B80); the aim is at most twice the idle p99.

``python -m benchmarks.concurrent_logins``. One client reads a key of a closed single node every millisecond.
Another process sends the logins, and repeats those that are refused with 429.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from statistics import quantiles

import click

from benchmarks.processes import Server, free_ports
from raftkv.access.passwords import hash_password

PASSWORD = "only for this benchmark"


def log_in(port: int, user: str) -> str:
    """Return a token, as soon as the node runs and has room in its queue."""
    for _ in range(60):
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            try:
                connection.request("POST", "/v1/auth/login", json.dumps({"user": user, "password": PASSWORD}))
                document = json.load(connection.getresponse())
            except ConnectionRefusedError as error:
                document = {"error": error}
        if "token" in document:
            return str(document["token"])
        time.sleep(1)
    raise RuntimeError(f"{user} cannot log in: {document['error']}")


def log_in_all(port: int, users: list[str]) -> list[str]:
    """Return a token of each user."""
    with ThreadPoolExecutor(len(users)) as threads:
        return list(threads.map(partial(log_in, port), users))


def read_until(is_over: Callable[[], bool], port: int, token: str, title: str) -> float:
    """Print the latencies of reads, and return their p99."""
    took_ms, first = list[float](), time.perf_counter()
    with closing(HTTPConnection("127.0.0.1", port)) as connection:
        while len(took_ms) < 2 or not is_over():  # quantiles need two
            began = time.perf_counter()
            connection.request("GET", "/v1/kv/k", headers={"Authorization": f"Bearer {token}"})
            if b"key_not_found" not in (body := connection.getresponse().read()):
                raise RuntimeError(f"a read has failed: {body!r}")
            took_ms.append((time.perf_counter() - began) * 1000)
            time.sleep(0.001)
    cuts, seconds = quantiles(took_ms, n=100), time.perf_counter() - first
    print(f"{title:12}{seconds:8.1f}{len(took_ms):8}{cuts[49]:8.2f}{cuts[98]:8.2f}{max(took_ms):8.1f}", flush=True)
    return cuts[98]


@click.command()
@click.option("--users", "count", type=click.IntRange(1), default=200, show_default=True, help="Number of logins.")
@click.option("--seconds", default=5.0, show_default=True, help="Duration of the reads before the logins.")
def main(count: int, seconds: float) -> None:
    """Start a node, measure, and print a table."""
    users = [f"user{number}" for number in range(count)]
    with tempfile.TemporaryDirectory() as name, ProcessPoolExecutor(1) as other_process:
        accounts, config, ports = Path(name, "accounts.yaml"), Path(name, "node.yaml"), free_ports(3)
        user = {"roles": ["admin"], "password_hash": hash_password(PASSWORD)}
        accounts.write_text(json.dumps({"users": dict.fromkeys(["reader", *users], user)}))
        settings = {key: f"127.0.0.1:{ports[n]}" for n, key in enumerate(("httpAddr", "rpcAddr", "raft.bindAddr"))}
        settings |= {"raft.nodeID": "n1", "raft.dataDir": f"{name}/data", "auth.initial": str(accounts)}
        config.write_text(json.dumps(settings))
        node = Server("raftkv", [sys.executable, "-m", "raftkv.cli", "run", str(config)], Path(name, "log"))
        node.start()
        try:
            token, end = log_in(ports[0], "reader"), time.monotonic() + seconds
            print(f"{'':12}{'seconds':>8}{'reads':>8}{'p50 ms':>8}{'p99 ms':>8}{'max ms':>8}")
            idle_ms = read_until(lambda: time.monotonic() > end, ports[0], token, "idle")
            logins = other_process.submit(log_in_all, ports[0], users)
            busy_ms = read_until(logins.done, ports[0], token, "logins")
            print(f"p99 during {len(logins.result())} logins: {busy_ms / idle_ms:.2f} times the idle one")
        finally:
            node.stop()


if __name__ == "__main__":
    main()
