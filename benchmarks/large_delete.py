"""Memory of a node with an engine while it deletes or overwrites large values, commits, and restarts.

    python -m benchmarks.large_delete --engine lmdb --by overwrites

The node is alone and has the default settings. Memory is the anonymous resident memory, so it leaves out the page
cache. The run fails unless a watch gets all events, and the old values can be read after each step.
"""

from __future__ import annotations

import argparse
import json
import random
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, Final

from benchmarks.load.sized_node import memory_of
from benchmarks.processes import Server, free_ports, http_get, wait_until

_MIB: Final = 1024 * 1024
_PATIENCE_SECONDS: Final = 1800.0


class Run:
    """One node, and the steps that are measured."""

    def __init__(self, folder: Path, engine: str, keys: int, value_bytes: int) -> None:
        self.keys = [f"big/{number:08d}" for number in range(keys)]
        self._noise = random.Random(1).randbytes(value_bytes).hex()[:value_bytes]
        self._port, rpc_port, raft_port = free_ports(3)
        self._url = f"http://127.0.0.1:{self._port}"
        raft = {"nodeID": "n1", "bindAddr": f"127.0.0.1:{raft_port}", "dataDir": str(folder / "data"), "engine": engine}
        settings = {"httpAddr": f"127.0.0.1:{self._port}", "rpcAddr": f"127.0.0.1:{rpc_port}", "raft": raft}
        (folder / "node.yml").write_text(json.dumps(settings))
        twistd = [sys.executable, "-c", "from twisted.scripts.twistd import run; run()", "--nodaemon", "--pidfile="]
        self.node = Server("the node", [*twistd, "raftkv", "--config", str(folder / "node.yml")], folder / "node.log")

    def value_of(self, key: str) -> str:
        """Return the first value of a key."""
        return key + self._noise[len(key) :]

    def call(self, method: str, path: str, body: str | None = None) -> Any:
        """Return the response to a request, which is repeated while the node asks for that."""
        while True:
            with closing(HTTPConnection("127.0.0.1", self._port, timeout=_PATIENCE_SECONDS)) as connection:
                connection.request(method, path, body, {"Content-Type": "application/octet-stream"})
                response = connection.getresponse()
                content = json.load(response)
            if response.status == 200:
                return content
            if response.status not in (409, 429, 503, 504):
                raise RuntimeError(f"{method} {path}: {content}")
            time.sleep(0.2)

    def start(self) -> None:
        """Start the node, and wait until it has applied its log."""
        self.node.start()
        wait_until("ready", lambda: bool(http_get(f"{self._url}/health/ready")), [self.node], _PATIENCE_SECONDS)
        self.call("GET", "/v1/kv?prefix=big/&count_only=true")

    def check(self, revision: int) -> None:
        """Read some of the first values."""
        for key in self.keys[:: len(self.keys) // 50 + 1]:
            if self.call("GET", f"/v1/kv/{key}?revision={revision}")["value"] != self.value_of(key):
                raise RuntimeError(f"{key} has another value at revision {revision}")

    def hold(self, revision: int) -> None:
        """Keep a revision from being compacted on a slow machine, as a client does that reads it page by page."""

        def read() -> None:
            while True:
                http_get(f"{self._url}/v1/kv?prefix=big/&revision={revision}&limit=1&keys_only=true", None, 10)
                time.sleep(10)

        threading.Thread(target=read, daemon=True).start()

    def watch(self, revision: int) -> None:
        """Read the changes after a revision, with their previous values."""
        url = f"{self._url}/v1/watch?prefix=big/&from_revision={revision + 1}"
        with urllib.request.urlopen(url, timeout=_PATIENCE_SECONDS) as stream:
            events = (json.loads(line[6:]) for line in stream if line.startswith(b'data: {"type"'))
            for key in self.keys:
                if next(events)["prev_kv"]["value"] != self.value_of(key):
                    raise RuntimeError(f"the event of {key} has another previous value")

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Print the peak memory and the duration of a step."""
        peaks, done, began = [0, 0], threading.Event(), time.monotonic()

        def sample() -> None:
            while not done.wait(0.02):
                if self.node.is_running:
                    own, both = memory_of(self.node.pid)
                    peaks[:] = max(peaks[0], own), max(peaks[1], both)

        sampler = threading.Thread(target=sample)
        sampler.start()
        try:
            yield
        finally:
            done.set()
            sampler.join()
        seconds = time.monotonic() - began
        print(f"{name:<32}{peaks[0] // _MIB:>6} MiB{peaks[1] // _MIB:>11} MiB{seconds:>7.0f} s", flush=True)


def measure(run: Run, by: str) -> None:
    """Print a line for each step."""
    print(f"{'peak memory':<32}{'node':>10}{'with children':>15}{'time':>9}")
    run.start()
    with run.step("load"):
        for key in run.keys:
            revision = run.call("PUT", f"/v1/kv/{key}", run.value_of(key))["revision"]
    with run.step(by):
        if by == "prefix":
            run.call("DELETE", "/v1/kv?prefix=big/")
        for key in run.keys if by != "prefix" else ():
            run.call(*(("DELETE", f"/v1/kv/{key}") if by == "deletes" else ("PUT", f"/v1/kv/{key}", "small")))
        run.check(revision)
    run.hold(revision)
    for name in ("kill -9, start from the log", "commit and snapshot", "kill -9, start from the commit"):
        with run.step(name):
            if name.startswith("kill"):
                run.node.kill()
                run.start()
            else:
                run.call("POST", "/v1/snapshots")
            run.check(revision)
    with run.step("watch with previous values"):
        run.watch(revision)


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--engine", choices=("rocksdb", "lmdb"), default="rocksdb")
    parser.add_argument("--by", choices=("prefix", "deletes", "overwrites"), default="prefix")
    parser.add_argument("--keys", type=int, default=4000)
    parser.add_argument("--value-bytes", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="raftkv-large-delete-") as folder:
        run = Run(Path(folder), options.engine, options.keys, options.value_bytes)
        try:
            measure(run, options.by)
        finally:
            run.node.kill()


if __name__ == "__main__":
    main()
