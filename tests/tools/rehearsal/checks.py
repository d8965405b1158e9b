"""Checks that the operator makes between and within actions: of the data, of backups, and of memory and disks."""

import shutil
from collections.abc import Callable, Iterator
from typing import Any

from raftkv.client.sync import KVClient
from tests.functional.canaries import secrets_in_file
from tests.functional.processes import Node
from tests.tools.rehearsal.clients import PREFIX
from tests.tools.rehearsal.cluster import kill, used_disk, used_memory
from tests.tools.rehearsal.cluster_setup import ENGINES, MIB
from tests.tools.rehearsal.journal import Fault, counted
from tests.tools.rehearsal.ledger import Batch, Stored
from tests.tools.rehearsal.scenario import Rehearsal

BULK_PREFIX = "bulk/"
#: Above the level: the log of two snapshots and the entries before them, and the history in both snapshots.
_MORE_DISK_BYTES = 24 * MIB
#: Above the level: caches, modules that are loaded later, and what the allocator keeps.
_MORE_MEMORY_BYTES = 96 * MIB

_RESTORED = counted("check: a backup restores")
_LEVEL_REACHED = counted("check: memory and disk return")


def records(client: KVClient, prefix: str, **options: Any) -> Iterator[Stored]:
    """Yield the records of a prefix."""
    return (Stored(each.key, each.value, each.mod_revision) for each in client.range(prefix=prefix, **options))


def _problems(run: Rehearsal, client: KVClient, revision: int, bulk: Batch | None) -> list[str]:
    """Return what is wrong with a state that should have the writes up to a revision."""
    bulk = bulk or Batch(prefix=BULK_PREFIX, count=0, value_bytes=0, seed=0)
    return [
        *run.ledger.problems(records(client, PREFIX), revision),
        *(problem for batch in (run.base, bulk) for problem in batch.problems(records(client, batch.prefix))),
    ]


def check_data(run: Rehearsal, *nodes: Node) -> None:
    """Each of these nodes has all acknowledged writes."""
    for node in nodes:
        with run.cluster.client(node, follow_leader=False) as client:
            for problem in _problems(run, client, run.ledger.revision, run.bulk):
                run.journal.fault("an acknowledged write is lost", f"{node.name}: {problem}")


def check_watches(run: Rehearsal) -> None:
    """The watches reach the last write, and have also skipped none that was acknowledged after the next event."""
    last = run.ledger.revision
    for name, watches in run.watched.items():
        run.journal.wait_until(
            lambda watches=watches: any(len(each) > 1 and each[-1] >= last for each in watches),
            f"the {name} watch to reach revision {last}",
        )
        for revisions in watches:
            if missed := run.ledger.revisions(revisions[0], revisions[-1]) - {*revisions}:
                run.journal.fault("a watch is wrong", f"{name}: no events for the revisions {sorted(missed)}")


def check_restore(run: Rehearsal, *arguments: object, revision: int, bulk: Batch | None) -> None:
    """A new cluster of one, from ``raftkv snapshot restore`` with these arguments, has the writes up to a revision."""
    cluster = run.cluster
    settings = {"encryption.keyFile": "raftkv.keys"}
    if not cluster.setup.encryption:
        settings = {"raft.engine": run.random.choice(ENGINES)}
    node = cluster.make_node("restored", settings)
    try:
        restored = cluster.ask("snapshot", "restore", *arguments, "--config", node.path.name)["restored_revision"]
        if restored < revision:
            raise Fault(f"the restored state has revision {restored}, expected at least {revision}")
        node.start()
        cluster.wait_ready(node)
        with cluster.client(node) as client:
            for problem in _problems(run, client, restored, bulk):
                run.journal.fault("a restored cluster is wrong", problem)
        run.journal.count(_RESTORED)
    finally:
        kill(node)
        shutil.rmtree(node.data_dir, ignore_errors=True)


def note_levels(run: Rehearsal) -> None:
    """Note what the nodes use before the operator begins."""
    run.levels = {node.name: (used_memory(node), used_disk(node)) for node in run.cluster.nodes}


def write_until(run: Rehearsal, condition: Callable[[], object], what: Callable[[], str]) -> None:
    """Wait for a result of snapshots and log compaction, and hasten them with more writes than the clients make."""

    def holds() -> object:
        run.client.set("filler", b"x" * 50_000)  # large in the log, small in a snapshot
        return condition()

    run.journal.wait_until(holds, what)


def check_levels(run: Rehearsal) -> None:
    """Without bulk data and its history, memory and disks return to their level."""

    def excess() -> str:
        found = []
        for node in run.cluster.nodes:
            memory, disk = run.levels[node.name]
            name = f"{node.name} ({node.settings['raft.engine']})"
            if (used := used_memory(node)) > memory + _MORE_MEMORY_BYTES:
                found.append(f"{name} uses {used // MIB} MiB of memory, at first {memory // MIB}")
            if (used := used_disk(node)) > disk + _MORE_DISK_BYTES:
                found.append(
                    f"{name} uses {used // MIB} MiB of its disk, at first {disk // MIB}: {disk_contents(node)}"
                )
        return "; ".join(found)

    write_until(run, lambda: not excess(), lambda: f"memory and disks to return to their level: {excess()}")
    run.journal.count(_LEVEL_REACHED)


def disk_contents(node: Node) -> str:
    """Return the size of each folder in a data directory."""
    sizes: dict[str, int] = {}
    for path in node.data_dir.glob("*/**/*"):
        folder = path.relative_to(node.data_dir).parts[0]
        try:
            status = path.stat()
        except FileNotFoundError:  # the node has just removed it
            continue
        sizes[folder] = sizes.get(folder, 0) + status.st_blocks * 512 // max(1, status.st_nlink)
    return ", ".join(f"{folder} {size // MIB} MiB" for folder, size in sorted(sizes.items()))


def check_logs(run: Rehearsal) -> None:
    """No log has a traceback or a secret."""
    for path in run.cluster.folder.glob("*.out"):
        _, found, rest = path.read_text(errors="replace").partition("Traceback (most recent call last)")
        if found:
            run.journal.fault("a log has a traceback", f"{path.name}: {rest[:2000]}")
        for secret in secrets_in_file(path):
            run.journal.fault("a log has a secret", secret)
