"""Entries, logs and data directories for tests, with small segments."""

from collections.abc import Callable, Sequence
from typing import Any

from raftkv.interfaces import IBatchWorker, IDisk
from raftkv.persistence.data_directory import Meta, open_directory
from raftkv.persistence.log_segment import log_identity
from raftkv.persistence.segmented_log import LogSettings, SegmentedLog
from raftkv.persistence.storage import Storage
from raftkv.raft.configuration import Configuration
from raftkv.raft.messages import Entry, EntryKind, SnapshotMeta
from raftkv.testing.disk import MemoryDisk

SETTINGS = LogSettings(segment_bytes=8192, max_batch_bytes=8192, zero_ahead_bytes=0)
DIRECTORY_SETTINGS = LogSettings(segment_bytes=2048)
STORAGE_SETTINGS = LogSettings(segment_bytes=2048, zero_ahead_bytes=256)
REPAIR_SETTINGS = LogSettings(segment_bytes=2048, max_batch_bytes=1024, zero_ahead_bytes=0)
IDENTITY = log_identity("cluster", "incarnation")


def entries(first: int, payloads: Sequence[bytes], term: int = 1) -> tuple[Entry, ...]:
    """Make entries of these payloads."""
    return tuple(
        Entry(index=index, term=term, kind=EntryKind.COMMANDS, payload=payload)
        for index, payload in enumerate(payloads, first)
    )


def make_log(
    disk: IDisk,
    identity: bytes,
    settings: LogSettings,
    *,
    release_reserve: Callable[[int], bool] = lambda log_bytes: False,
    charge_reserve: Callable[[int], object] = lambda size_bytes: None,
) -> SegmentedLog:
    """Make a log that is not recovered yet; by default, its disk has no reserve."""
    return SegmentedLog(disk, identity, settings, release_reserve=release_reserve, charge_reserve=charge_reserve)


def make_storage(disk: IDisk, worker: IBatchWorker, reader: IBatchWorker, **arguments: Any) -> Storage:
    """Make a storage that is not recovered yet, on a disk without a reserve."""
    return Storage(
        disk,
        worker,
        reader,
        progress=lambda _done, _all: None,
        release_reserve=lambda log_bytes: False,
        charge_reserve=lambda size_bytes: None,
        may_change_users=lambda payload: True,
        **arguments,
    )


def open_log(disk: MemoryDisk, settings: LogSettings = SETTINGS) -> tuple[SegmentedLog, list[Entry]]:
    """Recover the log on a disk."""
    log = make_log(disk, IDENTITY, settings)
    return log, list(log.recover(lambda _done, _all: None).entries)


def prepare(disk: MemoryDisk, node_id: str = "a", cluster_id: str | None = None, incarnation: str = "f00") -> Meta:
    """Open the directory on a disk."""
    return open_directory(
        disk,
        node_id=node_id,
        cluster_id=cluster_id,
        make_identity=lambda: (cluster_id or "c1", incarnation),
        settings=DIRECTORY_SETTINGS,
    )


def snapshot(index: int, term: int) -> SnapshotMeta:
    """Return the meta of a snapshot."""
    return SnapshotMeta(index=index, term=term, configuration=Configuration(), configuration_index=0)
