"""The longest pauses of the reactor while a million keys are written, snapshotted, restored and deleted.

``python -m benchmarks.reactor_pause [--keys N] [--rounds N] [--json]``. It runs a single node with a real disk, real
threads and the real reactor. Each round has the same phases, and the table shows medians over the rounds. The effect of
a snapshot is the difference to the same writes without one. The start on the resulting directory is measured in a
separate process. With ``--delete``, each round writes all keys and deletes them with one command instead.
"""

import gc
import json
import os
import random
import re
import resource
import secrets
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console
from rich.table import Table
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater, react

from benchmarks.pauses import Probe
from raftkv.config import Limits, NodeConfig
from raftkv.daemon.garbage_collector import GarbageCollector, freeze_long_lived
from raftkv.daemon.node_process import steady_seconds, tune_interpreter, use_monotonic_clock
from raftkv.kvstore.commands import Command, compact, delete_range, grant, put, revoke, transaction
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.segmented_log import LogSettings
from raftkv.persistence.worker import ThreadWorker
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.testing.no_peers import NoForwarder, NoTransport

MIB: Final = 1024 * 1024
PUTS_PER_SECOND: Final = 2000
COMMANDS_PER_ENTRY: Final = 4  # for a log with many entries, as after a long light load
PIECE_BYTES: Final = 256 * 1024
STATUS = Console(stderr=True)
LEGEND: Final = """\
adds: longest pause less that of the same writes without a snapshot
ours: the most that this process can have to do with one pause; the rest is the machine's
most CPU: of the reactor's thread between two turns"""


LIMITS: Final = Limits(max_batch_commands=COMMANDS_PER_ENTRY, request_timeout_seconds=60.0)


def build(reactor: Any, folder: Path, limits: Limits = LIMITS) -> tuple[Replica, LocalDisk]:
    """Create a node in a folder, as :mod:`raftkv.daemon.composition` does, and read its data."""
    config = NodeConfig(
        node_id="alone",
        data_dir=str(folder),
        snapshot_interval_seconds=86_400.0,  # this benchmark says when
        max_snapshots=2,
        limits=limits,
    )
    disk = LocalDisk(config.data_dir)
    disk.prepare()
    world = Environment(
        clock=reactor,
        random=random.Random(1),
        wall_seconds=time.time,
        steady_seconds=steady_seconds,
        disk=disk,
        log_worker=ThreadWorker(reactor, "raftkv-log"),
        log_reader=ThreadWorker(reactor, "raftkv-log-reader"),
        snapshot_worker=ThreadWorker(reactor, "raftkv-snapshot"),
        transport=lambda *_: NoTransport(),
        forwarder=lambda _: NoForwarder(reactor),
        make_id=lambda: secrets.token_hex(16),
        fatal=_fatal,
        progress=lambda _done, _all: None,
        log_settings=LogSettings(),
        unreadable=_fatal,
    )
    return assemble(config, world), disk


def _fatal(error: BaseException) -> None:
    STATUS.print(f"the node stopped: {error!r}")
    os._exit(1)


class Writer:
    """Writes at a fixed rate, or as fast as the node accepts.

    :param next_key: returns the next key to write.
    """

    def __init__(self, reactor: Any, replica: Replica, chance: random.Random) -> None:
        self._reactor = reactor
        self._replica = replica
        self._chance = chance
        self._timer: Any = None
        self.pending = 0

    def begin(self, next_key: Callable[[], bytes], puts_per_second: float) -> None:
        """Write until :meth:`end`."""
        last = self._reactor.seconds()
        owed = 0.0

        def turn() -> None:
            nonlocal last, owed
            now = self._reactor.seconds()
            owed = min(owed + puts_per_second * (now - last), 40.0)  # no burst after a pause
            last = now
            while owed >= 1 and self.pending < 4000:
                owed -= 1
                self.put(next_key())
            self._timer = self._reactor.callLater(0.001, turn)

        turn()

    def put(self, key: bytes) -> None:
        """Write one key."""
        self.pending += 1
        self._replica.write([put(key, self._chance.randbytes(50).hex().encode())], self._done)

    def _done(self, outcome: Any) -> None:
        self.pending -= 1
        if not isinstance(outcome, Sequence):
            _fatal(outcome)

    async def end(self) -> None:
        """Stop writing, and wait for all responses."""
        self._timer.cancel()
        while self.pending:
            await deferLater(self._reactor, 0.002)


class Rounds:
    """The phases of the benchmark on a running node."""

    def __init__(self, reactor: Any, replica: Replica, folder: Path, keys: int, seconds: float) -> None:
        self._reactor = reactor
        self._replica = replica
        self._snapshotter = replica.snapshotter
        self._folder = folder
        self._keys = keys
        self._seconds = seconds
        self._chance = random.Random(2)
        self._new = 0
        self.writer = Writer(reactor, replica, self._chance)
        self.probe = Probe(reactor)
        self.figures: dict[str, list[float]] = {}

    async def fill(self) -> None:
        """Write all keys."""
        self.probe.enter("growing")
        began = time.monotonic()
        while self._new < self._keys:
            for _ in range(100):
                self.writer.put(key_of(self._new))
                self._new += 1
            await deferLater(self._reactor, 0.001)
            while self.writer.pending > 2000:
                await deferLater(self._reactor, 0.001)
        while self.writer.pending:
            await deferLater(self._reactor, 0.002)
        self._note("fill_seconds", time.monotonic() - began)

    async def idle(self, name: str = "idle") -> None:
        """Do nothing."""
        self.probe.enter(name)
        await deferLater(self._reactor, self._seconds)

    async def round(self) -> None:
        """Run the phases once."""
        await self.idle()
        self.probe.enter("writes")
        self._overwrite()
        await deferLater(self._reactor, self._seconds)
        self.probe.enter("writes, snapshot taken")
        info = await self._take("take_seconds")
        self.probe.enter("writes, log compacted")
        await deferLater(self._reactor, 1.0)
        self.probe.enter("writes, snapshot received")
        await self._receive(info)
        await self.writer.end()
        self.probe.enter("no writes, snapshot taken")
        info = await self._take("take_without_writes_seconds")
        self.probe.enter("writes, snapshot restored")
        began = time.monotonic()
        self._replica.state_machine.restore(info.meta)
        self._overwrite()
        await self._until(lambda: not self._replica.state_machine.is_restoring)
        self._note("restore_seconds", time.monotonic() - began)
        self.probe.enter("writes, old store freed")
        began = time.monotonic()
        await self._until(lambda: self._snapshotter._background_work.is_idle)
        self._note("free_seconds", time.monotonic() - began)
        await deferLater(self._reactor, 1.0)
        await self.writer.end()
        self.probe.enter("full collection")
        await deferLater(self._reactor, 0.1)
        gc.collect()
        await deferLater(self._reactor, 0.1)

    async def deleting_round(self, how: str) -> None:
        """Write all keys, delete them as a ``range`` or with their ``lease``, and free that revision."""
        self.probe.enter("growing")
        lease = (await self._write(grant(3_600_000)))[1] if how == "lease" else 0
        for first in range(0, self._keys, 500):
            numbers = range(first, min(first + 500, self._keys))
            await self._write(transaction([], [put(key_of(number), bytes(100), lease=lease) for number in numbers]))
        await self._free_history()
        self.probe.enter(f"{how} deleted")
        began = time.monotonic()
        _, _, deleted = await self._write(revoke(lease) if lease else delete_range(b"/", b"0"))
        self._note("delete_seconds", time.monotonic() - began)
        self._note("deleted_keys", deleted)
        self.probe.enter("its revision in a snapshot")
        info = await self._take("take_seconds")
        self.probe.enter("its revision restored")
        self._snapshotter.discard(await self._snapshotter.load(info.meta))
        await self._until(lambda: self._snapshotter._background_work.is_idle)
        self.probe.enter("its revision freed")
        await self._free_history()

    async def _free_history(self) -> None:
        _, revision = await self._write(put(b"other", b""))
        await self._write(compact(revision))
        await self._until(lambda: not self._replica.state_machine.store.tidy(2000))  # as ticks do, but more often

    async def _write(self, command: Command) -> Any:
        done: Deferred[Any] = Deferred()
        self._replica.write([command], lambda outcome: self._reactor.callLater(0, done.callback, outcome))
        outcome = await done
        if isinstance(outcome, Exception):
            raise outcome
        return outcome[0]

    def _overwrite(self) -> None:
        self.writer.begin(lambda: key_of(self._chance.randrange(self._keys)), PUTS_PER_SECOND)

    async def _take(self, figure: str) -> SnapshotInfo:
        began = time.monotonic()
        info = await self._snapshotter.take()
        self._note(figure, time.monotonic() - began)
        self.figures["snapshot_bytes"] = [info.size_bytes]
        return info

    async def _receive(self, info: SnapshotInfo) -> None:
        """Write the snapshot to a new file in pieces and verify it, as a follower does."""
        calls = self._snapshotter._calls
        directory: SnapshotDirectory = self._snapshotter._directory
        reader = await calls.run(partial(directory.open, info))
        receiver = await calls.run(
            partial(
                directory.receive,
                index=info.meta.index,
                term=info.meta.term,
                size_bytes=info.size_bytes,
                digest=info.digest,
            )
        )
        for offset in range(0, info.size_bytes, PIECE_BYTES):
            piece = await calls.run(partial(reader.read_raw, offset, min(PIECE_BYTES, info.size_bytes - offset)))
            await calls.run(partial(receiver.write, offset, piece))
        await calls.run(receiver.install)
        reader.close()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await deferLater(self._reactor, 0.001)

    def _note(self, name: str, value: float) -> None:
        self.figures.setdefault(name, []).append(value)


def key_of(number: int) -> bytes:
    """Return a key whose position in the order does not depend on its number."""
    return b"/registry/pods/%016x" % (number * 0x9E3779B97F4A7C15 % 2**64)


def resident_bytes() -> int:
    """Return the current memory of the process."""
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def peak_resident_bytes() -> int:
    """Return the peak memory of the process; getrusage would include the parent's."""
    status = Path("/proc/self/status").read_text()
    return int(re.search(r"VmHWM:\s+(\d+)", status)[1]) * 1024  # type: ignore[index]


async def settle(reactor: Any, replica: Replica) -> None:
    """Wait until the node answers."""
    while not replica.is_ready()[0]:
        await deferLater(reactor, 0.001)


async def main_process(
    reactor: Any, folder: Path, keys: int, rounds: int, seconds: float, delete: str | None
) -> dict[str, Any]:
    """Run the rounds on a node; return the figures."""
    replica, disk = build(reactor, folder)
    freeze_long_lived()
    collector = GarbageCollector(reactor)
    collector.is_urgent = lambda: replica.state().is_applying
    collector.startService()
    replica.startService()
    await settle(reactor, replica)
    empty_bytes = resident_bytes()
    run = Rounds(reactor, replica, folder, keys, seconds)
    run.probe.enter("idle, empty")
    run.probe.start()
    await deferLater(reactor, 1.0)
    STATUS.print(f"filling in {keys:,} keys …")
    if not delete:
        await run.fill()
    full_bytes = resident_bytes()
    for number in range(rounds):
        STATUS.print(f"round {number + 1} of {rounds}, load average {os.getloadavg()[0]:.1f} …")
        await (run.deleting_round(delete) if delete else run.round())
    run.probe.stop()
    await replica.stopService()
    collector.stopService()
    disk.release()
    figures = {name: statistics.median(values) for name, values in run.figures.items()}
    figures["empty_rss_bytes"] = empty_bytes
    figures["full_rss_bytes"] = full_bytes
    figures["peak_rss_bytes"] = peak_resident_bytes()
    return {"phases": [phase.figures() for phase in run.probe.phases], "figures": figures}


async def start_process(reactor: Any, folder: Path, began: float) -> dict[str, Any]:
    """Start a node on a directory with data; return the figures."""
    empty_bytes = resident_bytes()
    replica, disk = build(reactor, folder)
    assembled = time.monotonic()
    freeze_long_lived()
    probe = Probe(reactor)
    probe.enter("start: snapshot restored, log applied")
    probe.start()
    collector = GarbageCollector(reactor)
    collector.is_urgent = lambda: replica.state().is_applying
    collector.startService()
    replica.startService()
    await settle(reactor, replica)
    ready = time.monotonic()
    probe.enter("start: after it")
    await deferLater(reactor, 2.0)
    probe.enter("start: full collection")
    await deferLater(reactor, 0.1)
    gc.collect()
    await deferLater(reactor, 0.1)
    probe.stop()
    figures = {
        "start_reading_seconds": assembled - began,
        "start_restoring_seconds": ready - assembled,
        "start_rss_bytes": resident_bytes() - empty_bytes,
        "start_peak_rss_bytes": peak_resident_bytes(),
        "start_keys": replica.status()["keys"],
    }
    await replica.stopService()
    collector.stopService()
    disk.release()
    return {"phases": [phase.figures() for phase in probe.phases], "figures": figures}


def run(work: Callable[[Any], Any]) -> dict[str, Any]:
    """Run a coroutine in the real reactor; return its result."""
    from twisted.internet import reactor

    use_monotonic_clock(reactor)
    tune_interpreter()
    results: list[dict[str, Any]] = []

    async def keep() -> None:
        results.append(await work(reactor))

    try:
        react(lambda _: ensureDeferred(keep()))
    except SystemExit as end:
        if end.code:
            raise
    return results[0]


def medians(phases: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return one line for each phase: the median of its rounds, and the cause of the longest pause."""
    lines = []
    for name in dict.fromkeys(phase["phase"] for phase in phases):
        same = [phase for phase in phases if phase["phase"] == name]
        line: dict[str, Any] = {"phase": name, "rounds": len(same)}
        for figure in same[0]:
            if figure not in ("phase", "cause"):
                line[figure] = round(statistics.median(phase[figure] for phase in same), 2)
        worst = max(same, key=lambda phase: float(phase["longest_ms"]))
        line.update(worst_ms=worst["longest_ms"], cause=worst["cause"], over_50_ms=sum(p["over_50_ms"] for p in same))
        lines.append(line)
    baseline = {line["phase"]: line for line in lines}.get("writes")
    for line in lines:
        with_writes = baseline is not None and line["phase"].startswith("writes,")
        line["adds_ms"] = round(line["longest_ms"] - baseline["longest_ms"], 1) if baseline and with_writes else ""
    return lines


def show(result: dict[str, Any]) -> None:
    """Print the tables."""
    table = Table(title=f"lateness of a 1 ms timer, ms; {result['keys']:,} keys; median of rounds")
    columns = {
        "seconds": "seconds",
        "p50_ms": "p50",
        "p99_ms": "p99",
        "p999_ms": "p99.9",
        "longest_ms": "longest",
        "adds_ms": "adds",
        "worst_ms": "worst round",
        "over_50_ms": "over 50",
        "ours_ms": "ours",
        "busiest_ms": "most CPU",
        "collector_ms": "collector",
    }
    table.add_column("phase")
    for title in columns.values():
        table.add_column(title, justify="right")
    table.add_column("cause of the worst")
    for line in result["phases"]:
        table.add_row(line["phase"], *(str(line[name]) for name in columns), line["cause"])
    console = Console(width=180 if not sys.stdout.isatty() else None)
    console.print(table)
    figures = result["figures"]
    for name, value in figures.items():
        console.print(f"{name:32}{value / MIB:12,.1f} MiB" if name.endswith("_bytes") else f"{name:32}{value:12,.2f}")
    console.print(LEGEND)
    console.print(f"load average {', '.join(f'{load:.1f}' for load in result['load_average'])}; {result['python']}")


@click.command()
@click.option("--keys", default=1_000_000, show_default=True, help="Keys that the node holds.")
@click.option("--rounds", default=3, show_default=True, help="Number of rounds.")
@click.option("--seconds", default=5.0, show_default=True, help="Duration of each phase that does not end by itself.")
@click.option("--delete", type=click.Choice(["range", "lease"]), help="Measure the deletion of all keys at once.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON in place of the tables.")
@click.option("--start", type=click.Path(), default=None, hidden=True)
def main(keys: int, rounds: int, seconds: float, delete: str | None, as_json: bool, start: str | None) -> None:
    """Measure the longest pause of the reactor in each phase."""
    if start is not None:
        began = time.monotonic()
        print(json.dumps(run(lambda reactor: start_process(reactor, Path(start), began))))
        return
    folder = Path(tempfile.mkdtemp(prefix="raftkv-pause-", dir="."))
    try:
        result = run(lambda reactor: main_process(reactor, folder, keys, rounds, seconds, delete))
        for number in range(0 if delete else rounds):
            STATUS.print(f"start {number + 1} of {rounds} …")
            command = [sys.executable, "-m", "benchmarks.reactor_pause", "--start", str(folder)]
            started = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=300).stdout)
            result["phases"] += started["phases"]
            result["figures"] |= started["figures"]
        result["figures"]["disk_bytes"] = sum(file.stat().st_blocks * 512 for file in folder.rglob("*"))
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    result["keys"] = keys
    result["phases"] = medians(result["phases"])
    result["load_average"] = os.getloadavg()
    result["python"] = f"Python {sys.version.split()[0]}, {os.cpu_count()} processors"
    if as_json:
        print(json.dumps(result, indent=2))
    else:
        show(result)


if __name__ == "__main__":
    main()
