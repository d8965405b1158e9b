"""Where a node saves its state: the interface, and the store of a node without an engine, which writes snapshot files.

A store knows nothing of Raft's log. :mod:`raftkv.server.snapshots.snapshotter` decides when a state is saved, and how
many are kept.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from raftkv.errors import CorruptData, InvariantViolation
from raftkv.kvstore import Restorer, Store
from raftkv.kvstore.snapshot_chunks import SnapshotView
from raftkv.kvstore.store_restorer import StartRestorer
from raftkv.persistence.worker import BlockingCalls
from raftkv.raft.messages import SnapshotMeta
from raftkv.server.background_work import ProgressLog
from raftkv.snapshot.snapshot_directory import SnapshotDirectory
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_restorer import SnapshotRestorer
from raftkv.snapshot.snapshot_taker import ChunkSource, SliceSettings, SnapshotTaker

_QUICK_KEYS = 1_500_000  # more keys are rarely written during a stop; 200,000 take half a second
_QUICK_BYTES = 512 * 1024 * 1024  # likewise
_FIRST_SLICE_SECONDS = 0.02  # a starting node serves only health checks and Raft

Attempted = Callable[[Failure | None], None]  #: called with the lack of space that an attempt met, or with ``None``


class StateStore(Protocol):
    """The saved states of one node. For Raft and the log, each of them is a snapshot.

    Operations fail with :exc:`raftkv.errors.SnapshotFailed` if they lack space, with ``CancelledError`` after
    :meth:`cancel`, and with :exc:`raftkv.errors.StorageError` if the disk fails.

    :ivar noun: what a saved state is called in the node's log.
    :ivar states: the files of the saved states.
    :ivar max_kept: the number of them that is kept while there is space.
    """

    noun: str
    states: SnapshotDirectory
    max_kept: int

    def start(self) -> None:
        """Start the store's own workers."""

    async def stop(self) -> None:
        """Stop them."""

    def capture(self, store: Store) -> ChunkSource:
        """Return a view of the state as it is now, for :meth:`write`."""

    def write(self, view: Any, meta: SnapshotMeta, revision: int, share: Callable[[], float]) -> Deferred[SnapshotInfo]:
        """Save a captured state, and close the view; one at a time.

        :param share: returns the part of a busy reactor's time that this needs; 0 if it is not urgent.
        """

    def load(self, meta: SnapshotMeta, *, is_first: bool, attempted: Attempted) -> Deferred[Store]:
        """Read a saved state or a received snapshot into a new store; can be cancelled.

        :param is_first: whether the node has no state yet, and so serves no requests.
        :param attempted: called with ``None`` when the state is on disk, and with each failure to write it.
        """

    def export(
        self, index: int, *, saved: SnapshotInfo | None, before_writing: Callable[[], None]
    ) -> Deferred[SnapshotInfo | None]:
        """Provide a valid snapshot file that includes an entry; ``None`` if no saved state does. One at a time.

        :param saved: the result of a write that has just ended, which needs no verification.
        :param before_writing: called if the file has to be written first; its exception ends the export.
        """

    def keep_only(self, meta: SnapshotMeta) -> Deferred[None]:
        """Remove everything except this snapshot, which is loaded next."""

    def remove_unused(self, *, is_trusted: bool) -> None:
        """Remove the files that the remaining states do not need; called after states were pruned."""

    async def finish_rotation(self, *, is_trusted: bool) -> None:
        """Do the same while files have other encryption keys, and report the keys of the remaining files."""

    @property
    def has_other_key(self) -> bool:
        """Whether the state has to be saved again for the active encryption key, even after an :meth:`export`."""

    def hurry(self) -> None:
        """Write without pauses from now on, because the node serves no more requests."""

    def cancel(self) -> None:
        """Cancel a write or an export."""

    def give_up(self) -> None:
        """Like :meth:`cancel`, and start nothing more."""

    def is_quick(self, store: Store) -> bool:
        """Return whether a state can be saved within a few seconds."""

    def status(self, store: Store) -> dict[str, int]:
        """Return figures for the node's status."""

    @property
    def is_busy(self) -> bool:
        """Whether a state is being saved."""

    @property
    def is_writing(self) -> bool:
        """Whether any files are being written that compete with the log for space."""

    @property
    def is_replacing(self) -> bool:
        """Whether the saved states are being replaced, which may take minutes."""

    @property
    def is_damaged(self) -> bool:
        """Whether the node's state is lost until it is replaced."""

    @property
    def size_bytes(self) -> int | None:
        """What the next write may need for the newest saved state's data; ``None`` if unknown."""

    @property
    def fallback_index(self) -> int | None:
        """The index of the snapshot that repairs the saved states; ``None`` if these do not share their data."""


def checked(store: Store, meta: SnapshotMeta) -> Store:
    """Return a loaded store.

    :raises InvariantViolation: it has the state of another entry.
    """
    if store.applied_index != meta.index:
        raise InvariantViolation(f"the snapshot at index {meta.index} holds the state of {store.applied_index}")
    return store


class FileStateStore:
    """A :class:`StateStore` that writes the whole state to a snapshot file, in slices of the reactor's time.

    :param calls: runs blocking functions on the snapshot folder.
    """

    noun = "snapshot"
    is_replacing = False
    is_damaged = False
    has_other_key = False
    fallback_index = None

    def __init__(
        self,
        directory: SnapshotDirectory,
        *,
        calls: BlockingCalls,
        clock: IReactorTime,
        max_kept: int,
        lacks_memory: Callable[[], bool],
    ) -> None:
        self.states = directory
        self.max_kept = max_kept
        self._calls = calls
        self._clock = clock
        self._taker = SnapshotTaker(clock, calls, directory, SliceSettings(lacks_memory=lacks_memory))
        self._newest: SnapshotInfo | None = None

    def start(self) -> None:
        """Nothing to do: it uses the worker of the snapshots."""

    async def stop(self) -> None:
        """Nothing to do."""

    def capture(self, store: Store) -> SnapshotView:
        return store.capture()

    def write(
        self, view: SnapshotView, meta: SnapshotMeta, revision: int, share: Callable[[], float]
    ) -> Deferred[SnapshotInfo]:
        taking = self._taker.take(view, meta, revision, share, is_without_users=view.is_without_users)
        return taking.addCallback(self._note_newest)

    def _note_newest(self, info: SnapshotInfo) -> SnapshotInfo:
        self._newest = info
        return info

    def load(self, meta: SnapshotMeta, *, is_first: bool, attempted: Attempted) -> Deferred[Store]:
        def restore(info: SnapshotInfo) -> Deferred[Store]:
            attempted(None)
            slices = SliceSettings(slice_seconds=_FIRST_SLICE_SECONDS).without_pauses() if is_first else SliceSettings()
            what = f"restored {{percent}} % of the snapshot at index {meta.index}"
            restorer = SnapshotRestorer(self._clock, self._calls, self.states, slices)
            sink = StartRestorer() if is_first else Restorer()
            return restorer.restore(info, sink, ProgressLog(what, seconds=self._clock.seconds))

        if not meta.index:  # the state is rebuilt from the whole log
            self._newest = None
            return succeed(Store())
        finding: Deferred[SnapshotInfo] = self._calls.run(partial(self._find, meta))
        return finding.addCallback(self._note_newest).addCallback(restore).addCallback(checked, meta)

    def _find(self, meta: SnapshotMeta) -> SnapshotInfo:
        for info in self.states.list():
            if (info.meta.index, info.meta.term) == (meta.index, meta.term):
                return info
        raise CorruptData(f"snapshots at index {meta.index}", 0, "the snapshot that was installed is gone")

    def export(
        self, index: int, *, saved: SnapshotInfo | None, before_writing: Callable[[], None]
    ) -> Deferred[SnapshotInfo | None]:
        def if_usable(info: SnapshotInfo | None) -> SnapshotInfo | None:
            is_usable = info and info.meta.index >= index and info.key_id == self.states.keyring.keys.active
            return info if is_usable else None

        if self._newest is None or self._newest.meta.index < index:
            return succeed(None)
        return (succeed(saved) if saved else self._calls.run(self.states.newest)).addCallback(if_usable)

    def keep_only(self, meta: SnapshotMeta) -> Deferred[None]:
        return self._calls.run(partial(self.states.keep_only, meta))

    def remove_unused(self, *, is_trusted: bool) -> None:
        """Nothing to do: a snapshot is one file."""

    async def finish_rotation(self, *, is_trusted: bool) -> None:
        await self._calls.run(self.states.finish_rotation)

    def hurry(self) -> None:
        self._taker.hurry()

    def cancel(self) -> None:
        self._taker.cancel()

    def give_up(self) -> None:
        self.cancel()

    def is_quick(self, store: Store) -> bool:
        return store.key_count <= _QUICK_KEYS and (self._newest is None or self._newest.raw_bytes <= _QUICK_BYTES)

    def status(self, store: Store) -> dict[str, int]:
        return {}

    @property
    def is_busy(self) -> bool:
        return self._taker.is_busy

    @property
    def is_writing(self) -> bool:
        return self.is_busy

    @property
    def size_bytes(self) -> int | None:
        return None if self._newest is None else self._newest.size_bytes
