"""A node that holds gigabytes, for :mod:`benchmarks.growth`: it writes and verifies values, and reports its use."""

import json
import os
import random
import shutil
import sys
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import closing, suppress
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.threads import deferToThread

from benchmarks.processes import Server, free_ports, http_get, wait_until
from raftkv.client import NativeClient

RAFTKV: Final = (sys.executable, "-m", "raftkv.cli")
PATIENCE_SECONDS: Final = 3600.0
_NOISE: Final = random.Random(1).randbytes(2**25 + 2**20)  # far more than any compression looks back
_CALLERS: Final = 4


def _item(number: int, value_bytes: int) -> tuple[bytes, bytes]:
    """Return a key and its value. Consecutive numbers are scattered over all keys, which is the hard case."""
    scattered = number * 0x9E3779B1 % 2**32
    start = scattered * 0x85EBCA6B % 2**32 >> 7
    return b"things/%08x" % scattered, _NOISE[start : start + value_bytes]


def _anonymous_bytes(pid: int | str) -> int:
    with suppress(OSError):  # the process has ended
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("RssAnon:"):
                return int(line.split()[1]) * 1024
    return 0


def _children(pid: int) -> Iterator[str]:
    """Yield the children that run their own program; before that, they share the memory of their parent."""
    with suppress(OSError):  # a process or thread has ended
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                if b"raftkv.engine" in Path(f"/proc/{child}/cmdline").read_bytes():
                    yield child


def memory_of(pid: int) -> tuple[int, int]:
    """Return the bytes of a process without the page cache: alone, and with the children of its engine."""
    own = _anonymous_bytes(pid)
    return own, own + sum(map(_anonymous_bytes, _children(pid)))


def take_snapshot(address: str) -> None:
    """Let the node at an HTTP address take a snapshot, and wait for it."""
    with closing(HTTPConnection(address, timeout=PATIENCE_SECONDS)) as connection:
        connection.request("POST", "/v1/snapshots")
        if (response := connection.getresponse()).status >= 300:
            raise RuntimeError(f"the snapshot has failed: {response.read().decode()}")


class SizedNode:
    """A node with the default settings, apart from those in ``raft``."""

    def __init__(self, folder: Path, name: str, **raft: object) -> None:
        self.http, self.rpc, bind = (f"127.0.0.1:{port}" for port in free_ports(3))
        self.data, self.config = folder / name, folder / f"{name}.yaml"
        raft |= {"nodeID": name, "bindAddr": bind, "dataDir": str(self.data)}
        self.config.write_text(json.dumps({"httpAddr": self.http, "rpcAddr": self.rpc, "raft": raft}))
        self.server = Server(name, [*RAFTKV, "run", str(self.config)], folder / f"{name}.log")

    def status(self) -> dict[str, Any]:
        """Return ``/v1/status``; empty if the node does not answer."""
        return dict(json.loads(http_get(f"http://{self.http}/v1/status", None, 30.0) or "{}"))

    async def start(self) -> None:
        """Start the node, and wait until it votes and answers a linearizable read."""
        url = f"http://{self.http}/v1/kv?limit=1&keys_only=true"
        self.server.start()
        await self.until(lambda: self.status().get("role") in ("leader", "follower") and bool(http_get(url)))

    async def until(self, holds: Callable[[], bool]) -> None:
        """Wait for a condition, which may block."""
        await deferToThread(wait_until, self.server.name, holds, [self.server], PATIENCE_SECONDS)

    def remove(self) -> None:
        """Kill the node, and free its disk space."""
        self.server.kill()
        shutil.rmtree(self.data, ignore_errors=True)  # a child of the engine may still be ending

    def disk_bytes(self, pattern: str = "*") -> int:
        """Return the space of its files, or of those that match. Commits share files by hard links."""
        blocks = {}
        for folder, _, names in os.walk(self.data):
            for path in (Path(folder, name) for name in names):
                with suppress(FileNotFoundError):  # the node has removed it meanwhile
                    if path.match(pattern):
                        found = path.stat()
                        blocks[found.st_ino] = found.st_blocks
        return 512 * sum(blocks.values())

    async def write(self, numbers: Iterable[int], value_bytes: int, batch: int = 100) -> None:
        """Write the keys with these numbers, so many in each call."""
        await self._in_batches(numbers, value_bytes, batch, NativeClient.put_many)

    async def verify(self, numbers: Iterable[int], value_bytes: int) -> None:
        """Read the keys with these numbers from this node, and compare their values."""

        async def read(client: NativeClient, items: dict[bytes, bytes]) -> None:
            if [record and record.value for record in await client.get_many(items)] != list(items.values()):
                raise RuntimeError(f"{self.server.name} has a wrong value among the keys {list(items)}")

        await self._in_batches(numbers, value_bytes, 50, read)

    async def _in_batches(
        self, numbers: Iterable[int], value_bytes: int, batch: int, call: Callable[[Any, Any], Awaitable[object]]
    ) -> None:
        client, rest = NativeClient(self.rpc, follow_leader=False, timeout=300.0, attempt_timeout=60.0), iter(numbers)

        async def work() -> None:
            while items := dict(_item(number, value_bytes) for number in islice(rest, batch)):
                await call(client, items)

        try:
            await gatherResults([Deferred.fromCoroutine(work()) for _ in range(_CALLERS)], consumeErrors=True)
        finally:
            await client.close()
