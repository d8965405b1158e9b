"""Measures the CPU time of a restore to a point in time, with an older archive and with an older backup.

The archives are generated: each of three nodes has a file with one entry for each minute.
"""

import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import click

from raftkv.kvstore import Store
from raftkv.kvstore.commands import pack_batch, put
from raftkv.persistence.disk import LocalDisk
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.snapshot.log_archive import ArchiveFolder
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.testing.disk import MemoryDisk

_CLUSTER_ID: Final = "ab" * 16
_NODES: Final = ("node1", "node2", "node3")


def generate(folder: Path, *, minutes: int, replayed: int) -> None:
    """Write an archive of some minutes, and a backup that lacks the last ``replayed`` entries."""
    homes = [folder / "archive" / _CLUSTER_ID / node for node in _NODES]
    for home in homes:
        home.mkdir(parents=True)
    store = Store()
    for index in range(1, minutes + 1):
        payload = pack_batch(index * 60_000, index * 60_000, [put(b"key", b"%d" % index)])
        memory = MemoryDisk()  # saves the syncs
        archive = ArchiveFolder(memory, cluster_id=_CLUSTER_ID, node_id=_NODES[0])
        writer = archive.begin(first_index=index, previous_term=min(1, index - 1))
        writer.write([Entry(index=index, term=1, kind=EntryKind.COMMANDS, payload=payload)])
        name = writer.commit().name
        (homes[0] / name).write_bytes(memory.read(f"{archive.path}/{name}"))
        for home in homes[1:]:
            os.link(homes[0] / name, home / name)
        if index == minutes - replayed:
            store.apply(index, payload)
            _save(store, folder)
        elif index < minutes - replayed:
            store.skip(index)  # all backups have the same size


def _save(store: Store, folder: Path) -> None:
    (folder / "snapshots").mkdir()
    directory = SnapshotDirectory(LocalDisk(folder), cluster_id=_CLUSTER_ID, unreadable=click.echo)
    meta = SnapshotMeta(index=store.applied_index, term=1, configuration=Configuration(), configuration_index=0)
    writer = directory.create(meta, store.revision)
    for chunk in store.capture():
        writer.write(chunk)
    (folder / "snapshots" / writer.commit().name).rename(folder / "backup.snapshot")


def cpu_seconds(python: str, folder: Path, replayed: int) -> float:
    """Return the CPU time of the whole command.

    :raises RuntimeError: it has replayed another number of entries.
    """
    last_index = int(max(os.listdir(folder / "archive" / _CLUSTER_ID / _NODES[0]))[:20])
    last_time = datetime.fromtimestamp(last_index * 60, UTC)
    with tempfile.TemporaryDirectory(dir=folder) as data:
        (folder / "new.yaml").write_text(json.dumps({"raft": {"nodeID": "new", "dataDir": data}}))
        command = [python, "-m", "raftkv.cli", "snapshot", "restore", "backup.snapshot", "--config", "new.yaml"]
        command += ["--archive", "archive", "--to-time", last_time.isoformat(), "--json"]
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        facts = json.loads(subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
    if facts["replayed_entries"] != replayed:
        raise RuntimeError(f"expected {replayed} replayed entries, got {facts['replayed_entries']}")
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


@click.command(help=__doc__)
@click.option("--minutes", default=360, type=click.IntRange(1), show_default=True, help="Age of the youngest backup.")
@click.option("--rounds", default=3, type=click.IntRange(1), show_default=True)
@click.option("--baseline", metavar="PYTHON", help="Also measure the raftkv of another installation.")
def main(minutes: int, rounds: int, baseline: str | None) -> None:
    # The minutes in the archive and since the backup, and the row to compare with.
    rows = [(minutes + 1, minutes, 0), (120 * minutes, minutes, 0)]
    rows += [(10 * minutes + 1, 10 * minutes, 0), (100 * minutes + 1, 100 * minutes, 2)][: 1 if baseline else 2]
    with tempfile.TemporaryDirectory() as root:
        for number, (age, replayed, _) in enumerate(rows):
            generate(Path(root, str(number)), minutes=age, replayed=replayed)
        for python in (sys.executable, *([os.path.abspath(baseline)] if baseline else [])):
            times = [
                [cpu_seconds(python, Path(root, str(number)), replayed) for number, (_, replayed, _) in enumerate(rows)]
                for _ in range(rounds)
            ]
            medians = [statistics.median(each) for each in zip(*times, strict=True)]
            click.echo(python)
            for (age, replayed, other), seconds in zip(rows, medians, strict=True):
                click.echo(
                    f"{age * len(_NODES):9,} files, {replayed * len(_NODES):7,} since the backup: {seconds:6.2f} s, "
                    f"{seconds / medians[other]:4.1f} times row {other + 1}"
                )


if __name__ == "__main__":
    main()
