"""Recovers a copy of a simulated node's disk while the power fails, and checks the state of the new cluster."""

import random
from collections.abc import Callable
from contextlib import suppress

from raftkv.errors import CorruptData
from raftkv.kvstore import Store
from raftkv.kvstore.commands import OK, keepalive, pack_batch
from raftkv.kvstore.origin import REVISION_MARGIN
from raftkv.offline.archive_replay import StoredFile, read_snapshot
from raftkv.offline.cluster_recovery import create_cluster_of_one, read_survivor
from raftkv.persistence.data_directory import REMOVED_FILE, SNAPSHOT_FOLDER, load_meta
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.segmented_log import LogSettings
from raftkv.testing.disk import MemoryDisk, PowerLoss
from tests.simulator.checkers import Violation
from tests.simulator.cluster.simulated_engine import SimulatedEngine

_ALL = 1 << 30


def check_recovery(
    disk: MemoryDisk, keyring: Keyring, state_at: Callable[[int, int], Store | None], rng: random.Random
) -> str:
    """Make a cluster of one from a disk, and return the name under which the outcome is counted.

    :param state_at: returns the state after the entry with an index and a term; ``None`` if it was never committed.
    :raises Violation: the new state is wrong.
    """
    old = load_meta(disk)
    if old is None or disk.exists(REMOVED_FILE):
        return "survivors without data"
    engine = None if old.engine == "memory" else SimulatedEngine(disk)
    settings = LogSettings(segment_bytes=8192, keyring=Keyring(keyring.keys, rng.randbytes))
    try:
        survivor = first = read_survivor(disk, node_id=old.node_id, settings=settings)
        disk.lose_power_after(rng.randrange(40))
        while survivor.meta.cluster_id == old.cluster_id:
            with suppress(PowerLoss):
                create_cluster_of_one(
                    disk,
                    survivor,
                    raft_addr="survivor:1",
                    make_id=lambda: rng.randbytes(16).hex(),
                    settings=settings,
                    engine=engine,
                )
            disk.crash(rng)
            try:
                survivor = read_survivor(disk, node_id=old.node_id, settings=settings)
            except CorruptData as error:
                raise Violation("recovery", f"it has damaged the directory: {error}") from error
    except CorruptData:  # by the faults of the run
        return "survivors with damage"
    (name,) = disk.names(SNAPSHOT_FOLDER)
    place = StoredFile(disk=disk, file=f"{SNAPSHOT_FOLDER}/{name}", keyring=keyring)
    _, found = read_snapshot(place, lambda stage, done, total: None)
    if (expected := state_at(first.last_index, first.last_term)) is None:
        return "survivors with uncommitted entries"
    _compare(found, expected)
    return "survivors recovered"


def _compare(found: Store, expected: Store) -> None:
    records, wanted = ({key: record[:4] for key, record in each.scan(b"", None, _ALL)} for each in (found, expected))
    if records != wanted:
        raise Violation("recovery", f"the new cluster has {records}, but the survivor had {wanted}")
    if min(found.compact_revision - expected.revision, found.last_number - expected.last_number) < REVISION_MARGIN:
        raise Violation("recovery", f"it continues at revision {found.compact_revision}, lease {found.last_number}")
    for held in expected.locks(limit=_ALL):
        blocked = found.lock(held.name)
        if blocked is None or blocked.token <= held.token or found.lease(held.lease) is not None:
            raise Violation("recovery", f"{held} has become {blocked}, with the old lease {found.lease(held.lease)}")
    renewals = pack_batch(0, 0, [keepalive(lease.lease) for lease in expected.leases(limit=_ALL)])
    if any(status == OK for status, _ in found.apply(found.applied_index + 1, renewals)):
        raise Violation("recovery", "a lease of the old cluster can be renewed")
