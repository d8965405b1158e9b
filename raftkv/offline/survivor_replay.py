"""Reads the log of a stopped node, and computes the state after its last entry, whether or not that was committed."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from raftkv.engine.commit_files import open_store, read_commit
from raftkv.engine.engine_directory import SavedStates
from raftkv.engine.engine_interface import StorageEngine
from raftkv.engine.sealed_engine import SealedEngine
from raftkv.errors import InvariantViolation
from raftkv.interfaces import IBatchWorker, IDisk, Recovered
from raftkv.kvstore import Store
from raftkv.offline.archive_replay import Progress, StoredFile, read_snapshot
from raftkv.persistence.data_directory import SNAPSHOT_FOLDER, Meta
from raftkv.persistence.segmented_log import LogSettings
from raftkv.persistence.storage import Storage
from raftkv.raft.messages import Entry, EntryKind
from raftkv.snapshot.snapshot_file import SnapshotInfo

_READ_BYTES: Final = 4 * 1024 * 1024


@contextmanager
def opened_log(
    disk: IDisk, meta: Meta, newest: SnapshotInfo | None, settings: LogSettings
) -> Iterator[tuple[Storage, Recovered]]:
    """Open the log as a start does. Reads and writes are complete when they return, and raise their errors.

    :param newest: the newest readable snapshot or commit.
    """

    def fail(error: BaseException) -> None:
        raise error

    storage = Storage(
        disk,
        _InlineWorker(),
        _InlineWorker(),
        meta=meta,
        newest_snapshot=lambda: None if newest is None else newest.meta,
        settings=settings,
        progress=lambda done, total: None,
        release_reserve=lambda log_bytes: False,
        charge_reserve=lambda size_bytes: None,
        may_change_users=lambda payload: True,
    )
    recovered = storage.recover()
    storage.start(lambda write_id: None, fail)
    try:
        yield storage, recovered
    finally:
        storage.stop()


def state_loaders(
    disk: IDisk, saved: SavedStates, recovered: Recovered, engine: StorageEngine | None, progress: Progress
) -> list[Callable[[], Store]]:
    """Return a function for each saved state that the log continues, the newest first."""

    def from_commit(info: SnapshotInfo, engine: StorageEngine) -> Store:
        return open_store(read_commit(disk, info, saved.keyring), SealedEngine(engine, saved.keyring))[0]

    def from_snapshot(info: SnapshotInfo) -> Store:
        if engine is not None:
            remove_unused_tables(saved, engine)  # an earlier attempt may have left the table that is written next
        place = StoredFile(disk=disk, file=f"{SNAPSHOT_FOLDER}/{info.name}", keyring=saved.keyring)
        return read_snapshot(place, progress, engine)[1]

    found: list[tuple[int, int, Callable[[], Store]]] = [(0, 0, Store)]
    if engine is not None and (commit := saved.commits.newest()) is not None:
        found.append((commit.meta.index, commit.meta.term, partial(from_commit, commit, engine)))
    found += [(info.meta.index, info.meta.term, partial(from_snapshot, info)) for info in saved.snapshots.list()]
    terms = recovered.terms
    return [load for index, term, load in sorted(found, key=lambda each: -each[0]) if terms.term_at(index) == term]


def remove_unused_tables(saved: SavedStates, engine: StorageEngine) -> None:
    """Remove the engine's tables that no commit names."""
    for name in saved.unused_tables():
        engine.remove(name)


def apply_log(store: Store, storage: Storage, last_index: int, progress: Progress) -> None:
    """Apply the entries that follow a state, up to an index."""
    first_index = store.applied_index
    while store.applied_index < last_index:
        entries: list[Entry] = []
        storage.read(store.applied_index + 1, last_index + 1, _READ_BYTES, entries.extend)
        if not entries:
            raise InvariantViolation(f"the log lacks entry {store.applied_index + 1}")
        for entry in entries:
            if entry.kind is EntryKind.COMMANDS:
                store.apply(entry.index, entry.payload, is_awaited=False)
            else:
                store.skip(entry.index)
        progress("applying the log", store.applied_index - first_index, last_index - first_index)


@implementer(IBatchWorker)
class _InlineWorker:
    """Processes each item at once, in the caller's thread."""

    def __init__(self) -> None:
        self._process: Callable[[list[Any]], None] | None = None
        self._done: Callable[[list[Any], BaseException | None], None] | None = None
        self._failed = False

    def start(
        self, process: Callable[[list[Any]], None], done: Callable[[list[Any], BaseException | None], None]
    ) -> None:
        self._process, self._done = process, done

    def submit(self, item: Any, *, here: bool = False) -> None:
        if self._process is None or self._done is None:
            raise InvariantViolation("the worker got an item before it was started")
        if self._failed:
            return
        error: Exception | None = None
        try:
            self._process([item])
        except Exception as raised:  # reported, as by a worker thread
            error = raised
            self._failed = True
        self._done([item], error)

    def stop(self) -> Deferred[None]:
        return succeed(None)
