"""Whether snapshots keep pace with a full write load, and what that costs.

``python -m benchmarks.keeping_pace [--engine NAME] [--keys N] [--seconds N] [--baseline OTHER/bin/python] [--json]``.
One node with the default settings gets a million keys. Then ``raftkv bench`` overwrites them as fast as it can, first
alone, and then while a backup is saved. At last the node is killed when a start has much to replay.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click
from rich.console import Console
from rich.table import Table

from benchmarks.peers.raftkv import Baseline, RaftKV, RaftKVCluster
from benchmarks.processes import wait_until
from raftkv.snapshot.snapshot_policy import SnapshotRule

MIB: Final = 1024 * 1024
_RAFTKV: Final = (sys.executable, "-m", "raftkv.cli")
_LIMIT_SECONDS: Final = 900.0
_ROWS: Final = (  # field, title, and the limit that it should stay within
    ("puts_per_second", "puts a second", ""),
    ("p99_ms", "p99 of a put, ms", ""),
    ("cpu_us_per_put", "CPU time of a put, µs", ""),
    ("idle_save_seconds", "snapshot save when idle, s", ""),
    ("busy_save_seconds", "snapshot save under load, s", ""),
    ("save_ratio", "  ratio", "5"),
    ("state_mib", "state, MiB", ""),
    ("log_mib", "largest log on disk, MiB", ""),
    ("log_ratio", "  ratio to threshold or state", "3"),
    ("clean_start_seconds", "start after a stop, s", ""),
    ("killed_start_seconds", "start after kill -9, s", ""),
    ("killed_start_cpu_seconds", "  CPU time of all its threads, s", ""),
    ("start_difference", "  difference", "10"),
)


class Run:
    """One node and its load."""

    def __init__(self, folder: Path, python: tuple[str, ...], *, engine: str, keys: int) -> None:
        self._cluster = RaftKVCluster(folder, 1, engine=engine, python=python)
        self._node = self._cluster.servers[0]
        self._address = ("-a", self._cluster.http_address(0))
        self._log_folder = folder / self._node.name / "log"
        self._backup = str(folder / "backup")
        self._keys = keys
        self._children: list[subprocess.Popen[bytes]] = []
        self._log_bytes = 0  # the largest size
        self._unsaved_entries = 0  # the largest number after a snapshot

    def measure(self, seconds: float, *, only_load: bool) -> dict[str, float | None]:
        """Return the figures; ``None`` for a backup that has failed."""
        try:
            return self._measure(seconds, only_load)
        finally:
            for child in self._children:
                child.kill()
                child.wait()
            self._node.kill()

    def _measure(self, seconds: float, only_load: bool) -> dict[str, float | None]:
        self._start()
        _note("writing the keys")
        self._result(self._load("--requests", self._keys))
        self._save()  # ends a running snapshot
        self._result(self._raftkv("set", "changed", "yes", *self._address))
        idle_seconds = self._save()
        state_bytes = self._result(self._raftkv("snapshot", "status", self._backup))["raw_bytes"]
        self._node.stop()
        clean_seconds = self._start()

        _note(f"{seconds:g} s of load")
        cpu_seconds = self._node.cpu_seconds()
        load = self._result(self._load("--seconds", seconds, "--warmup", 0))
        cpu_seconds = self._node.cpu_seconds() - cpu_seconds
        cost: dict[str, float | None] = {
            "puts_per_second": load["per_second"],
            "p99_ms": load["p99_ms"],
            "cpu_us_per_put": 1e6 * cpu_seconds / (load["per_second"] * seconds),
        }
        if only_load:
            return cost | {"log_mib": self._log_bytes / MIB}
        loading = self._load("--seconds", _LIMIT_SECONDS)
        loaded_index = self._status()["last_index"] + 100
        self._watch_until(lambda: self._status().get("last_index", 0) > loaded_index)
        busy_seconds = self._save()
        worst_entries = 0.9 * self._unsaved_entries
        self._watch_until(lambda: self._unsaved() >= worst_entries, limit_seconds=seconds)
        self._node.kill()
        loading.kill()
        killed_seconds = self._start()
        threshold_bytes = SnapshotRule(threshold_bytes=0, state_bytes=state_bytes).due_bytes
        return cost | {
            "idle_save_seconds": idle_seconds,
            "busy_save_seconds": busy_seconds,
            "save_ratio": busy_seconds and idle_seconds and busy_seconds / idle_seconds,
            "state_mib": state_bytes / MIB,
            "log_mib": self._log_bytes / MIB,
            "log_ratio": self._log_bytes / max(state_bytes, threshold_bytes),
            "clean_start_seconds": clean_seconds,
            "killed_start_seconds": killed_seconds,
            "killed_start_cpu_seconds": self._node.cpu_seconds(),
            "start_difference": killed_seconds - clean_seconds,
        }

    def _start(self) -> float:
        """Start the node; return the time until it has applied its log."""

        def has_replayed() -> bool:
            if not self._cluster.is_ready(0):
                time.sleep(0.1)
                return False
            status = self._status()
            return bool(status["applied_index"] == status["last_index"])

        _note("starting the node")
        began = time.monotonic()
        self._node.start()
        wait_until("the start", has_replayed, [self._node], _LIMIT_SECONDS)
        return time.monotonic() - began

    def _save(self) -> float | None:
        _note("saving a backup")
        began, saving = time.monotonic(), self._raftkv("snapshot", "save", self._backup, *self._address)
        self._watch_until(lambda: saving.poll() is not None)
        return None if saving.returncode else time.monotonic() - began

    def _load(self, *options: object) -> subprocess.Popen[bytes]:
        shape = ("--keys", self._keys, "--outstanding", 2000, "--value-bytes", 100, "--keep", "--overwrite")
        return self._raftkv("bench", *shape, *options, "--timeout", "60s", *self._address)

    def _raftkv(self, *arguments: object) -> subprocess.Popen[bytes]:
        child = subprocess.Popen(
            [*_RAFTKV, *map(str, arguments), "--json"], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
        self._children.append(child)
        return child

    def _result(self, child: subprocess.Popen[bytes]) -> Any:
        self._watch_until(lambda: child.poll() is not None)
        output = child.communicate()[0]
        if child.returncode:
            raise click.ClickException(f"{child.args!r} has failed: {output.decode()}")
        return json.loads(output)

    def _status(self) -> dict[str, Any]:
        return self._cluster.status(0)

    def _unsaved(self) -> int:
        status = self._status()
        return int(status["last_index"] - status["snapshot_index"]) if status else 0

    def _watch_until(self, holds: Callable[[], bool], limit_seconds: float = _LIMIT_SECONDS) -> None:
        """Wait for a condition, or until the time limit, and note the size of the log meanwhile."""
        end = time.monotonic() + limit_seconds
        while not holds() and time.monotonic() < end:
            with suppress(FileNotFoundError):  # a segment was removed meanwhile
                log_bytes = sum(path.stat().st_size for path in self._log_folder.iterdir())
                self._log_bytes = max(self._log_bytes, log_bytes)
            self._unsaved_entries = max(self._unsaved_entries, self._unsaved())
            time.sleep(0.1)


def _note(text: str) -> None:
    click.echo(f"{text} …", err=True)


@click.command(help=__doc__)
@click.option("--engine", type=click.Choice(["memory", "rocksdb", "lmdb"]), default="memory", show_default=True)
@click.option("--keys", type=click.IntRange(1, 1_000_000), default=1_000_000, show_default=True)
@click.option("--seconds", type=click.FloatRange(1), default=120.0, show_default=True, help="Duration of the load.")
@click.option("--baseline", metavar="PYTHON", help="Also measure the raftkv of this interpreter.")
@click.option("--only-load", is_flag=True, help="End after the load; an older program may need minutes for the rest.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def main(engine: str, keys: int, seconds: float, baseline: str | None, only_load: bool, as_json: bool) -> None:
    """Run the benchmark."""
    results = {}
    for contestant in (RaftKV(), *([Baseline(baseline)] if baseline else [])):
        with tempfile.TemporaryDirectory(prefix="raftkv-pace-") as folder:
            run = Run(Path(folder), contestant.python, engine=engine, keys=keys)
            results[contestant.name] = run.measure(seconds, only_load=only_load)
    if as_json:
        click.echo(json.dumps(results, indent=2))
        return
    table = Table(f"{engine}, {keys:,} keys", *results, "limit")
    for field, title, limit in _ROWS:
        if values := [figures[field] for figures in results.values() if field in figures]:
            table.add_row(title, *("failed" if value is None else f"{value:,.1f}" for value in values), limit)
    Console().print(table)


if __name__ == "__main__":
    main()
