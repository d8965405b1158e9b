"""A worker of ``client.share`` with asyncio and an idle function, for :mod:`benchmarks.partitions`.

Each line of its input is a request as a JSON list, and gets one line of output. Times are those of ``time.monotonic``,
which all processes of a machine share.
"""

import asyncio
import json
import os
import sys
import time
from pathlib import Path

import raftkv
from raftkv.client.aio import Candidate, KVClient, Leadership
from raftkv.client.recipes import assignment


class Worker:
    """Its public methods are the requests."""

    def __init__(self, client: KVClient) -> None:
        self._client = client
        self._candidate: Candidate
        self._stopping: asyncio.Future[None] | None = None
        self._began: list[tuple[int, float]] = []
        self._ended: list[tuple[int, float]] = []
        self._running = 0

    async def _work(self, partition: int, leadership: Leadership) -> None:
        self._running += 1
        self._began.append((partition, time.monotonic()))
        try:
            await asyncio.Event().wait()
        finally:
            self._running -= 1
            self._ended.append((partition, time.monotonic()))

    async def start(self, partitions: int) -> None:
        """Join, also with more partitions than ``share`` accepts."""
        if self._stopping:
            await self._stopping
        assignment.MAX_PARTITIONS = partitions  # type: ignore[misc]  # to measure where that limit should be
        self._candidate = await self._client.share("shared/", partitions, self._work).start()

    async def stop(self) -> None:
        """Begin a clean stop."""
        self._stopping = asyncio.ensure_future(self._candidate.stop())

    async def counts(self) -> dict[str, float]:
        """Return its running functions, and its CPU time so far."""
        return {"running": self._running, "cpu": time.process_time()}

    async def events(self) -> dict[str, list[tuple[int, float]]]:
        """Return when functions have begun and ended since the last such request."""
        events = {"began": self._began, "ended": self._ended}
        self._began, self._ended = [], []
        return events


async def _serve(addresses: str) -> None:
    worker = Worker(KVClient(addresses.split(",")))
    while line := await asyncio.to_thread(sys.stdin.readline):
        name, *arguments = json.loads(line)
        print(json.dumps([await getattr(worker, name)(*arguments), str(Path(raftkv.__file__).parent)]), flush=True)
    os._exit(0)  # a clean stop would move the partitions again


if __name__ == "__main__":
    asyncio.run(_serve(sys.argv[2]))
