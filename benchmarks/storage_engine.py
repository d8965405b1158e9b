"""The costs of the engines ``rocksdb`` and ``lmdb``, beside a store in memory with a million keys.

Each runs in a process of its own, with the keys of :mod:`benchmarks.large_state`. A store with the default cache and
history applies entries of 256 puts, and commits as a node does.
"""

import argparse
import json
import random
import resource
import secrets
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final

from twisted.internet.defer import ensureDeferred
from twisted.internet.task import deferLater, react
from twisted.internet.threads import blockingCallFromThread
from twisted.python.failure import Failure

from benchmarks.large_state import copy_node, key_of, saved_states
from raftkv.config import NodeConfig
from raftkv.daemon.garbage_collector import GarbageCollector, freeze_long_lived
from raftkv.daemon.node_process import tune_interpreter
from raftkv.engine.commit_files import EngineCommit
from raftkv.engine.engine_directory import load_engine
from raftkv.kvstore import Store
from raftkv.kvstore.commands import compact, pack_batch, put
from raftkv.kvstore.commit_chunks import CommitView, overlay_of
from raftkv.persistence.data_directory import load_existing_meta
from raftkv.persistence.worker import BlockingCalls, ThreadWorker
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.snapshots.engine_jobs import EngineEnvironment, EngineJobs
from raftkv.server.snapshots.snapshotter import DISCARDED_AT_ONCE
from raftkv.snapshot.snapshot_format import SnapshotHead

ENGINES: Final = ("rocksdb", "lmdb", "memory")
MAX_KEYS: Final = 10_000_000
BATCH: Final = 256
CHANGES: Final = 200_000  # in a commit
HISTORY_REVISIONS: Final = 100_000
MIB: Final = 1024 * 1024
_MEMORY: Final = "peak memory, MiB"

_random = random.Random(1)


def memory_mib() -> float:
    """Return the memory of this process without mapped files, which the operating system can reclaim."""
    _, resident, mapped, *_ = map(int, Path("/proc/self/statm").read_text().split())
    return (resident - mapped) * resource.getpagesize() / MIB


class StoreRun:
    """Requests for a store.

    :ivar figures: the results, by name and unit.
    """

    def __init__(self, reactor: Any, keys: int) -> None:
        self.figures = {_MEMORY: 0.0}
        self._reactor = reactor
        self._keys = keys
        self._store = Store()

    async def run(self) -> None:
        """Write the keys, and measure."""
        await self._put(range(self._keys))
        await self._measure_requests()

    def _some(self, count: int = CHANGES) -> list[int]:
        return _random.sample(range(self._keys), min(count, self._keys))

    async def _put(self, numbers: Iterable[int], jobs: EngineJobs | None = None) -> float:
        """Write keys, an entry in each turn; return the CPU microseconds of a put in the median entry.

        :param jobs: may prefetch the old records in another thread, whose time does not count.
        """
        store, rest, times = self._store, iter(numbers), []
        while batch := [put(key_of(number), _random.randbytes(50) + bytes(50)) for number in islice(rest, BATCH)]:
            if store.history_revisions > 1.1 * HISTORY_REVISIONS:
                batch.append(compact(store.revision - HISTORY_REVISIONS))
            payload, began = pack_batch(1, 1, batch), time.thread_time()
            if jobs is not None:
                jobs.prefetch(overlay_of(store), payload)
                time.sleep(0.001)  # the replication
            store.apply(store.applied_index + 1, payload)
            times.append((time.thread_time() - began) / len(batch))
            self.figures[_MEMORY] = max(self.figures[_MEMORY], memory_mib())
            await deferLater(self._reactor, 0)
        return 1e6 * statistics.median(times)

    async def _measure_requests(self) -> None:
        store, figures = self._store, self.figures
        reads: dict[str, Any] = {
            "read": store.get,
            "range of 100": lambda key: store.page(key, b"", 100),
            "count": lambda key: store.count(key, None),
        }
        for name, read in reads.items():
            keys = list(map(key_of, self._some(50_000 if name == "read" else 500)))
            began = time.thread_time()
            for key in keys:
                read(key)
            figures[f"{name}, CPU µs"] = 1e6 * (time.thread_time() - began) / len(keys)
        numbers = self._some()
        figures["put, key not changed recently, CPU µs"] = await self._put(numbers)
        _random.shuffle(numbers)
        figures["put, recently changed key, CPU µs"] = await self._put(numbers)


class EngineRun(StoreRun):
    """Requests and commits for the store in a data directory."""

    def __init__(self, reactor: Any, keys: int, name: str, folder: str, *, with_snapshots: bool) -> None:
        super().__init__(reactor, keys)
        cache_bytes = NodeConfig(node_id="node1", data_dir=folder).engine_cache_bytes
        self._with_snapshots = with_snapshots
        self._engine = engine = load_engine(name, folder, cache_bytes=cache_bytes)
        self._saved = saved_states(Path(folder))
        self._calls = BlockingCalls(ThreadWorker(reactor, "snapshots"))
        self._jobs = EngineJobs(
            EngineEnvironment(
                engine=engine,
                commit_worker=ThreadWorker(reactor, "commit"),
                export_worker=ThreadWorker(reactor, "export"),
                in_reactor=partial(blockingCallFromThread, reactor),
            ),
            saved=self._saved,
            calls=self._calls,
            clock=reactor,
            make_id=secrets.token_hex,
            disk_failed=Failure.printTraceback,
        )

    async def run(self) -> None:
        """Open the store, and measure."""
        self._calls.start()
        self._jobs.start()
        try:
            self._jobs.current, self._store = await self._open()
            await self._measure()
        finally:
            await self._jobs.stop()
            await self._calls.stop()

    async def _open(self) -> tuple[EngineCommit, Store]:
        newest = self._saved.newest()
        assert newest is not None
        return (await self._jobs.open(newest))[:2]

    async def _measure(self) -> None:
        for _ in range(2):  # random changes give the database its usual levels or free pages
            await self._put(self._some())
            with self._timed(f"commit of {CHANGES:,} keys"):
                await self._commit()
        await self._measure_requests()
        with self._timed("commit, each changed twice"):  # their records are scattered in memory
            await self._commit()
        self.figures["put with prefetch, CPU µs of the reactor"] = await self._put(self._some(), self._jobs)
        await self._measure_pauses()
        self.figures["mapped pages read from the disk"] = resource.getrusage(resource.RUSAGE_SELF).ru_majflt
        self.figures["disk, MiB"] = self._engine.size_bytes() / MIB
        with self._timed("start"):
            commit, _ = await self._open()
        if self._with_snapshots:
            with self._timed("write a snapshot"):
                snapshot = await self._jobs.export(commit)
            with self._timed("load a snapshot"):
                await self._jobs.ingest(snapshot)
            self.figures["snapshot, MiB"] = snapshot.size_bytes / MIB

    async def _measure_pauses(self) -> None:
        """Apply an entry in each turn during a commit, until the next one would be due. CPU time is of all threads."""
        committing, turns = ensureDeferred(self._commit()), list[tuple[float, float]]()
        while not committing.called:
            began, cpu_began = time.monotonic(), time.process_time()
            if len(turns) < CHANGES // BATCH:
                await self._put(self._some(BATCH))
            else:
                await deferLater(self._reactor, 0.001)
            turns.append((time.monotonic() - began, time.process_time() - cpu_began))
        await committing
        self.figures["longest turn during a commit, ms"] = 1000 * max(seconds for seconds, _ in turns)
        self.figures["longest turn during a commit, CPU ms"] = 1000 * max(seconds for _, seconds in turns)

    async def _commit(self) -> None:
        store = self._store
        meta = SnapshotMeta(index=store.applied_index, term=1, configuration=Configuration(), configuration_index=0)
        cluster_id = load_existing_meta(self._engine.disk).cluster_id
        view, head = CommitView(store), SnapshotHead(cluster_id=cluster_id, meta=meta, revision=store.revision)
        self._jobs.current, base = await self._jobs.commit(view, head)
        for free in view.renew(base):
            while free(DISCARDED_AT_ONCE):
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


async def _measure(reactor: Any, options: argparse.Namespace) -> None:
    name, folder = options.child
    tune_interpreter()
    freeze_long_lived()
    GarbageCollector(reactor).startService()
    if name == "memory":
        run = StoreRun(reactor, min(options.keys, 1_000_000))
    else:
        run = EngineRun(reactor, options.keys, name, folder, with_snapshots=options.snapshots)
    await run.run()
    print(json.dumps(run.figures))


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--keys", type=int, default=MAX_KEYS, help="keys in the engine (at most and by default 10000000)"
    )
    parser.add_argument("--engine", action="append", choices=ENGINES, help="only this one; can be repeated")
    parser.add_argument("--data", default=".", help="folder on the disk to measure")
    parser.add_argument("--states", help="folder that keeps the initial databases for reuse")
    parser.add_argument("--snapshots", action="store_true", help="also write and load a snapshot, which takes minutes")
    parser.add_argument("--json", action="store_true", help="print JSON")
    parser.add_argument("--child", nargs=2, help=argparse.SUPPRESS)
    options, results = parser.parse_args(), {}
    if not 0 < options.keys <= MAX_KEYS:
        parser.error(f"--keys: expected 1 to {MAX_KEYS}")
    if options.child:
        react(_measure, [options])
    with tempfile.TemporaryDirectory(prefix="raftkv-bench-", dir=options.data) as temporary:
        for name in options.engine or ENGINES:
            with tempfile.TemporaryDirectory(dir=temporary) as folder:
                if name != "memory":
                    copy_node(Path(options.states or temporary), name, options.keys, Path(folder))
                print(f"measuring {name}", file=sys.stderr)
                command = [sys.executable, "-m", "benchmarks.storage_engine", *sys.argv[1:], "--child", name, folder]
                results[name] = json.loads(subprocess.check_output(command))
    if options.json:
        print(json.dumps(results))
        return
    print(f"{'':48}", *(f"{name:>9}" for name in results))
    for what in max(results.values(), key=len):
        print(f"{what:48}", *(f"{each[what]:9.2f}" if what in each else " " * 9 for each in results.values()))


if __name__ == "__main__":
    main()
