"""The costs of the engine ``rocksdb``, beside a store in memory with a million keys.

``python -m benchmarks.storage_engine [--keys N] [--data FOLDER] [--json]``. Keys have 31 bytes, and values 100, half of
them random. A store with the default cache and history applies entries of 256 puts, and commits as a node does.
"""

from __future__ import annotations

import argparse
import gc
import json
import random
import resource
import secrets
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater, react
from twisted.python.failure import Failure

from raftkv.daemon.garbage_collector import GarbageCollector, tune_collector
from raftkv.engine.engine_directory import SavedStates, load_engine
from raftkv.kvstore import Store
from raftkv.kvstore.commands import compact, pack_batch, put
from raftkv.kvstore.commit_chunks import CommitView, OverlayRecords, overlay_of
from raftkv.persistence.data_directory import Meta, make_snapshot_folder
from raftkv.persistence.worker import BlockingCalls, ThreadWorker
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.snapshots.engine_jobs import EngineEnvironment, EngineJobs
from raftkv.server.snapshots.snapshotter import DISCARDED_AT_ONCE
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_format import SnapshotHead

BATCH: Final = 256
CHANGES: Final = 200_000  # in a commit
HISTORY_REVISIONS: Final = 100_000
MIB: Final = 1024 * 1024

_random = random.Random(1)


def key_of(number: int) -> bytes:
    """Return a key of 31 bytes."""
    return b"/registry/things/name-%09d" % number


def put_microseconds(store: Store, numbers: Iterable[int], jobs: EngineJobs | None = None) -> float:
    """Write keys; return the CPU time of a put in the median entry.

    :param jobs: prefetches the old records in another thread, whose time does not count.
    """
    rest, times = iter(numbers), []
    while batch := [put(key_of(number), _random.randbytes(50) + bytes(50)) for number in islice(rest, BATCH)]:
        if store.history_revisions > 1.1 * HISTORY_REVISIONS:
            batch.append(compact(store.revision - HISTORY_REVISIONS))
        payload, began = pack_batch(1, 1, batch), time.thread_time()
        if jobs is not None:
            jobs.prefetch(overlay_of(store), payload)
            time.sleep(0.001)  # the replication
        store.apply(store.applied_index + 1, payload)
        times.append((time.thread_time() - began) / len(batch))
    return 1e6 * statistics.median(times)


def request_figures(store: Store) -> dict[str, float]:
    """Measure reads and puts of random keys."""
    figures = {}
    reads: dict[str, Any] = {
        "read": store.get,
        "range of 100": lambda key: store.page(key, b"", 100),
        "count": lambda key: store.count(key, None),
    }
    for name, read in reads.items():
        keys = [key_of(_random.randrange(len(store))) for _ in range(50_000 if name == "read" else 500)]
        began = time.thread_time()
        for key in keys:
            read(key)
        figures[f"{name}, CPU µs"] = 1e6 * (time.thread_time() - began) / len(keys)
    numbers = _random.sample(range(len(store)), min(CHANGES, len(store)))
    figures["put, key not changed recently, CPU µs"] = put_microseconds(store, numbers)
    _random.shuffle(numbers)
    figures["put, recently changed key, CPU µs"] = put_microseconds(store, numbers)
    return figures


def memory_figures(keys: int) -> dict[str, float]:
    """Measure a store in memory."""
    store = Store()
    put_microseconds(store, range(keys))
    return {**request_figures(store), "peak memory, MiB": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024}


class EngineRun:
    """A store with the engine in an empty folder."""

    def __init__(self, reactor: Any, folder: str) -> None:
        self.figures: dict[str, float] = {}
        self._reactor = reactor
        self._store = Store(OverlayRecords)
        self._engine = engine = load_engine("rocksdb", folder, cache_bytes=256 * MIB)
        make_snapshot_folder(engine.disk)
        self._saved = SavedStates(engine.disk, SnapshotDirectory(engine.disk, cluster_id="c1", unreadable=print))
        self._saved.begin_engine(Meta(cluster_id="c1", node_id="n1", incarnation="1"), "rocksdb")
        self._calls = BlockingCalls(ThreadWorker(reactor, "snapshots"))
        self._jobs = EngineJobs(
            EngineEnvironment(
                engine=engine,
                commit_worker=ThreadWorker(reactor, "commit"),
                export_worker=ThreadWorker(reactor, "export"),
            ),
            saved=self._saved,
            calls=self._calls,
            clock=reactor,
            make_id=secrets.token_hex,
            disk_failed=Failure.printTraceback,
        )

    async def run(self, keys: int) -> None:
        """Write the keys, and measure."""
        self._calls.start()
        self._jobs.start()
        try:
            for first in range(0, keys, CHANGES):
                print(f"\r{first:,} of {keys:,} keys", end="", file=sys.stderr)
                put_microseconds(self._store, range(first, min(first + CHANGES, keys)))
                await self._commit()
            print(f"\r{keys:,} keys are written; measuring", file=sys.stderr)
            await self._measure(keys)
        finally:
            await self._jobs.stop()
            await self._calls.stop()

    async def _measure(self, keys: int) -> None:
        for _ in range(3):  # random changes give the database its usual levels
            put_microseconds(self._store, _random.choices(range(keys), k=min(CHANGES, keys)))
            await self._commit()
        self.figures |= request_figures(self._store)
        gc.collect()  # a node has done this between the entries
        gc.freeze()
        with self._timed(f"commit of {CHANGES:,} keys"):
            await self._commit()
        await self._measure_pauses(keys)
        self.figures["peak memory, MiB"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        self.figures["disk, MiB"] = self._engine.size_bytes() / MIB
        with self._timed("start"):
            newest = self._saved.newest()
            assert newest is not None
            commit, _, _ = await self._jobs.open(newest)
        with self._timed("write a snapshot"):
            snapshot = await self._jobs.export(commit)
        with self._timed("load a snapshot"):
            await self._jobs.ingest(snapshot)
        self.figures["snapshot, MiB"] = snapshot.size_bytes / MIB

    async def _measure_pauses(self, keys: int) -> None:
        """Apply an entry in each turn of the reactor during a commit. CPU time is that of all threads."""
        times = []
        for _ in range(min(CHANGES, keys) // BATCH):
            times.append(put_microseconds(self._store, _random.choices(range(keys), k=BATCH), self._jobs))
            await deferLater(self._reactor, 0)
        self.figures["put, key prefetched, CPU µs of the reactor"] = statistics.median(times)
        committing, turns = ensureDeferred(self._commit()), []
        while not committing.called:
            began, cpu_began = time.monotonic(), time.process_time()
            put_microseconds(self._store, _random.choices(range(keys), k=BATCH))
            await deferLater(self._reactor, 0)
            turns.append((time.monotonic() - began, time.process_time() - cpu_began))
        await committing
        self.figures["longest turn during a commit, ms"] = 1000 * max(seconds for seconds, _ in turns)
        self.figures["longest turn during a commit, CPU ms"] = 1000 * max(seconds for _, seconds in turns)

    async def _commit(self) -> None:
        store = self._store
        meta = SnapshotMeta(index=store.applied_index, term=1, configuration=Configuration(), configuration_index=0)
        view, head = CommitView(store), SnapshotHead(cluster_id="c1", meta=meta, revision=store.revision)
        self._jobs.current, base = await self._jobs.commit(view, head)
        frozen = view.overlay.renew(base)
        while frozen.discard(DISCARDED_AT_ONCE):
            await deferLater(self._reactor, 0)
        await self._calls.run(lambda: self._saved.commits.prune(2))
        self._jobs.remove_unused()

    @contextmanager
    def _timed(self, what: str) -> Iterator[None]:
        def times() -> dict[str, float]:
            children = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
            return {"s": time.monotonic(), "CPU s of the node": time.process_time(), "CPU s of the child": children}

        before = times()
        yield
        self.figures |= {f"{what}, {unit}": seconds - before[unit] for unit, seconds in times().items()}


async def main(reactor: Any) -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=10_000_000, help="keys in the engine (10000000)")
    parser.add_argument("--data", default=".", help="folder on the disk to measure")
    parser.add_argument("--json", action="store_true", help="print JSON")
    options = parser.parse_args()
    tune_collector()
    with ProcessPoolExecutor(1) as pool:
        memory = pool.submit(memory_figures, min(options.keys, 1_000_000)).result()
    GarbageCollector(reactor).startService()
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=options.data) as folder:
        run = EngineRun(reactor, folder)
        await run.run(options.keys)
    if options.json:
        print(json.dumps({"memory": memory, "rocksdb": run.figures}))
        return
    print(f"{'':48} {'rocksdb':>9} {'memory':>9}")
    for name, figure in run.figures.items():
        print(f"{name:48} {figure:9.2f}" + (f" {memory[name]:9.2f}" if name in memory else ""))


if __name__ == "__main__":
    react(main)
