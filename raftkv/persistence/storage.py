"""The durable log and hard state of a node, as the driver uses them. Writes are reported when they are on disk.

A worker thread processes all requests that arrived during the previous sync together (group commit, thesis 10.2.1):

1. the newest hard state, if it changed, with its own sync;
2. the records of all writes, with one sync of the log;
3. the removal of compacted segments.

The hard state is first, so that the log never contains an entry of a later term than the hard state (B3). A term or
vote may thus be on disk before entries that were queued earlier. That is safe, because no message that depends on
either is sent before the write is reported. An ordinary append needs one sync.

After an error nothing more is written, and no sync is repeated (B43), because the content of the disk is then unknown.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults
from zope.interface import implementer

from raftkv.errors import CorruptData, DamagedLog, InvariantViolation
from raftkv.interfaces import IBatchWorker, IDisk, IStorage, Recovered
from raftkv.persistence.data_directory import Meta
from raftkv.persistence.hard_state import HARD_STATE_FILE, HardStateFile
from raftkv.persistence.log_index import LoadedLog, LogSizes
from raftkv.persistence.segmented_log import LOG_FOLDER, LogSettings, Progress, SegmentedLog, size_bound
from raftkv.raft.log import OnDisk
from raftkv.raft.messages import Entry, HardState, SnapshotMeta
from raftkv.raft.ready import Write

_WAITED_FOR_BYTES: Final = 256 * 1024  # a larger write would block the reactor for too long, even on a fast disk


@dataclass(frozen=True, slots=True)
class _Compact:
    """A request to remove the entries up to ``index``."""

    index: int
    done: Callable[[], None] | None


@dataclass(slots=True)
class _EndSegment:
    """A request to continue in a new segment; the worker sets ``last_index`` if it does."""

    done: Callable[[int | None], None]
    last_index: int | None = None


@dataclass(frozen=True, slots=True)
class _Close:
    """The last request."""


@dataclass(frozen=True, slots=True)
class _Read:
    """A request to read entries, and its result."""

    start: int
    stop: int
    max_bytes: int
    done: Callable[[Sequence[Entry]], None]
    found: list[Entry] = field(default_factory=list)


@implementer(IStorage)
class Storage:
    """The durable log and hard state of one node.

    :param disk: the data directory, which :func:`~raftkv.persistence.data_directory.open_directory` has created.
    :param worker: runs all blocking operations except :meth:`recover` and reads.
    :param reader: reads entries; a separate worker, so that reads do not delay writes.
    :param meta: identity of the directory.
    :param newest_snapshot: returns the metadata of the newest readable snapshot, or ``None``; blocks, called by
        :meth:`recover` only.
    :param settings: of the log.
    :param progress: called during recovery with bytes read and total bytes.
    :param release_reserve: see :class:`~raftkv.persistence.segmented_log.SegmentedLog`; likewise ``charge_reserve``.
    :param may_change_users: examines payloads during recovery, for ``Recovered.changes_users``.
    """

    def __init__(
        self,
        disk: IDisk,
        worker: IBatchWorker,
        reader: IBatchWorker,
        *,
        meta: Meta,
        newest_snapshot: Callable[[], SnapshotMeta | None],
        settings: LogSettings,
        progress: Progress,
        release_reserve: Callable[[int], bool],
        charge_reserve: Callable[[int], object],
        may_change_users: Callable[[bytes], bool],
    ) -> None:
        self._disk = disk
        self._release_reserve = release_reserve
        self._charge_reserve = charge_reserve
        self._queued_bytes = 0  # size of the entries that are queued or being written
        self._queued_sizes: deque[int] = deque()  # the same for each write, in order
        self._worker = worker
        self._reader = reader
        self._identity = meta.log_identity
        self._newest_snapshot = newest_snapshot
        self._settings = settings
        self._progress = progress
        self._may_change_users = may_change_users
        self._hard_state: HardStateFile | None = None
        self._log: SegmentedLog | None = None
        self._sizes = LogSizes(0)
        self._running = False
        self._durable: Callable[[int], None] = _not_started
        self._failed: Callable[[BaseException], None] = _not_started

    # -- recovery ----------------------------------------------------------------------------------------------------

    def recover(self) -> Recovered:
        """Read log and hard state.

        If a crash came after the installation of a snapshot and before the log was adapted to it, that is done here.
        """
        try:
            return self._recover()
        except BaseException:
            self._close_files(None)
            raise

    def _recover(self) -> Recovered:
        self._hard_state = HardStateFile(self._disk)
        self._log = log = SegmentedLog(
            self._disk,
            self._identity,
            self._settings,
            release_reserve=self._release_reserve,
            charge_reserve=self._charge_reserve,
        )
        loaded = log.recover(
            self._progress, durable_batch=self._hard_state.newest.log_batch, may_change_users=self._may_change_users
        )
        self._check_hard_state(self._hard_state, log)
        snapshot = self._newest_snapshot()
        if snapshot is None:
            if log.base_index > 0:
                raise DamagedLog(
                    f"{self._disk.root}/{LOG_FOLDER}",
                    0,
                    f"the log begins after entry {log.base_index}, and no snapshot of the earlier entries is readable",
                )
        else:
            self._reconcile(self._hard_state, log, loaded, snapshot)
        entries = loaded.entries
        self._sizes = loaded.sizes
        self._sizes.snapshot_index = 0 if snapshot is None else snapshot.index
        return Recovered(
            changes_users=loaded.changes_users,
            last_by_head=loaded.last_by_head,
            hard_state=self._hard_state.newest.hard_state,
            snapshot=snapshot,
            entries=entries,
            first_previous_term=(log.term_at(entries[0].index - 1) or 0) if entries else log.terms.last_term,
            on_disk=_on_disk(log, loaded, entries),
            lost_term=log.lost_term,
            is_new=self._hard_state.newest.hard_state == HardState() and snapshot is None and log.last_batch == 0,
        )

    def _check_hard_state(self, hard_state: HardStateFile, log: SegmentedLog) -> None:
        """Refuse a combination of hard state and log that a crash cannot cause (B3)."""
        newest = hard_state.newest
        last_term = log.term_at(log.last_index) or 0
        if last_term > newest.hard_state.term:
            raise CorruptData(
                f"{self._disk.root}/{HARD_STATE_FILE}",
                0,
                f"the hard state is of term {newest.hard_state.term}, but the log has an entry of term {last_term}",
            )
        if newest.log_batch > log.last_batch:
            raise DamagedLog(
                f"{self._disk.root}/{LOG_FOLDER}",
                0,
                f"the log ends with batch {log.last_batch}, but batch {newest.log_batch} had been written: "
                "its end is lost",
            )

    def _reconcile(
        self, hard_state: HardStateFile, log: SegmentedLog, loaded: LoadedLog, snapshot: SnapshotMeta
    ) -> None:
        """Adapt log and hard state to the snapshot (B45)."""
        if log.base_index > snapshot.index or (log.base_index == snapshot.index and log.base_term != snapshot.term):
            raise DamagedLog(
                f"{self._disk.root}/{LOG_FOLDER}",
                0,
                f"the log begins after entry {log.base_index} of term {log.base_term}, but the newest readable "
                f"snapshot ends at entry {snapshot.index} of term {snapshot.term}",
            )
        current = hard_state.newest.hard_state
        if snapshot.term > current.term:
            # The snapshot is of a later term than the hard state, so this node has not voted in that term.
            hard_state.store(HardState(term=snapshot.term), log_batch=log.last_batch)
        if log.term_at(snapshot.index) != snapshot.term:
            log.install_snapshot(snapshot.index, snapshot.term)
            log.commit()
            loaded.reset(snapshot.index)

    # -- called in the reactor thread -------------------------------------------------------------------------------

    def start(self, durable: Callable[[int], None], failed: Callable[[BaseException], None]) -> None:
        if self._log is None:
            raise InvariantViolation("storage was started before it was recovered")
        self._durable, self._failed = durable, failed
        self._running = True
        self._worker.start(self._process, self._processed)
        self._reader.start(self._read_back, self._read)

    def write(self, write: Write, *, may_wait: bool = False) -> None:
        if write.snapshot is not None:
            self._sizes.snapshot_index = write.snapshot.index
            if write.snapshot.index > self._sizes.last_index:
                self._sizes.reset(write.snapshot.index)
        size_bytes = self._sizes.append(write.entries) if write.entries else 0
        here = may_wait and write.only_appends and self._is_small(size_bytes)
        if size_bytes > self._settings.max_batch_bytes // 2:
            size_bytes += self._extra_segments_bytes(write.entries)
        self._queued_sizes.append(size_bytes)
        self._queued_bytes += size_bytes
        self._submit(write, here=here)

    def read(self, start: int, stop: int, max_bytes: int, done: Callable[[Sequence[Entry]], None]) -> None:
        if not self._running:
            raise InvariantViolation("storage got a read while it was not running")
        self._reader.submit(_Read(start, stop, max_bytes, done))

    def compact(self, index: int, done: Callable[[], None] | None = None) -> None:
        self._sizes.forget_through(index)
        self._submit(_Compact(index, done))

    def end_segment(self, done: Callable[[int | None], None]) -> None:
        self._submit(_EndSegment(done))

    def snapshot_taken(self, index: int) -> None:
        self._sizes.snapshot_index = max(index, self._sizes.snapshot_index)

    def log_bytes(self) -> int:
        return self._sizes.bytes_after_snapshot()

    def log_bytes_behind(self, index: int) -> int:
        return self._sizes.bytes_after(index)

    def room_bytes(self) -> int:
        # Read the queue first, because another thread calls this. A write that is reported in between is then
        # subtracted twice for a moment, and not counted as free space.
        log, queued_bytes = self._log, self._queued_bytes
        return 0 if log is None else log.room_bytes - queued_bytes

    def stop(self) -> Deferred[None]:
        if self._running:
            self._submit(_Close())
            self._running = False
        stopped = gatherResults([self._worker.stop(), self._reader.stop()])
        return stopped.addCallback(self._close_files)

    def _is_small(self, size_bytes: int) -> bool:
        """Return whether a write of this size is one short sync, without a new segment.

        The exact size of a record is known only when it is encoded; it is at most twice the payload.
        """
        most_bytes = min(_WAITED_FOR_BYTES, self._settings.max_batch_bytes // 2)
        return size_bytes <= most_bytes and 2 * size_bytes < self.room_bytes()

    def _extra_segments_bytes(self, entries: Sequence[Entry]) -> int:
        """Return the space of the extra segments that very large entries need."""
        large = sum(size_bound(len(entry.payload)) > self._settings.max_batch_bytes for entry in entries)
        return large * 2 * self._settings.segment_bytes

    def _submit(self, item: Any, *, here: bool = False) -> None:
        if not self._running:
            raise InvariantViolation("storage got a request while it was not running")
        self._worker.submit(item, here=here)

    def _processed(self, items: list[Any], error: BaseException | None) -> None:
        if error is not None:
            self._failed(error)
            return
        write_id = None
        for item in items:
            if type(item) is Write:
                write_id = item.write_id
                self._queued_bytes -= self._queued_sizes.popleft()
            elif type(item) is _Compact and item.done is not None:
                item.done()
            elif type(item) is _EndSegment:
                item.done(item.last_index)
        if write_id is not None:
            self._durable(write_id)

    def _read(self, items: list[_Read], error: BaseException | None) -> None:
        if error is not None:
            self._failed(error)
            return
        for item in items:
            item.done(item.found)

    def _close_files(self, _stopped: object) -> None:
        if self._log is not None:
            self._log.close()
        if self._hard_state is not None:
            self._hard_state.close()
        self._log = self._hard_state = None

    # -- called by the reader ----------------------------------------------------------------------------------------

    def _read_back(self, items: list[_Read]) -> None:
        log = self._log
        if log is None:
            raise InvariantViolation("storage is not open")
        for item in items:
            item.found.extend(log.reader.read(item.start, item.stop, item.max_bytes))

    # -- called by the worker ----------------------------------------------------------------------------------------

    def _process(self, items: list[Any]) -> None:
        hard_state, log = self._hard_state, self._log
        if hard_state is None or log is None:
            raise InvariantViolation("storage is not open")
        if len(items) == 1 and type(items[0]) is Write and items[0].only_appends:
            log.append(items[0].entries)  # the usual case
            log.commit()
            return
        writes = [item for item in items if isinstance(item, Write)]
        changed = [write.hard_state for write in writes if write.hard_state is not None]
        if changed and changed[-1] != hard_state.newest.hard_state:
            hard_state.store(changed[-1], log_batch=log.last_batch)
        for write in writes:
            if write.lost_term > log.lost_term:
                log.record_loss(write.lost_term)
            if write.snapshot is not None:
                log.install_snapshot(write.snapshot.index, write.snapshot.term)
            if write.entries:
                log.append(write.entries)
        log.commit()
        compacted = [item.index for item in items if isinstance(item, _Compact)]
        compacted += [write.snapshot.index for write in writes if write.snapshot is not None]
        for item in items:
            if isinstance(item, _EndSegment) and log.end_segment():
                item.last_index = log.last_index
        if compacted:
            log.compact(max(compacted))
        if any(isinstance(item, _Close) for item in items) and hard_state.newest.log_batch != log.last_batch:
            # Record the last batch, so that the next start notices if the end of the log is missing.
            hard_state.store(hard_state.newest.hard_state, log_batch=log.last_batch)


def _on_disk(log: SegmentedLog, loaded: LoadedLog, entries: Sequence[Entry]) -> OnDisk | None:
    """Return terms and configurations of the entries that were not loaded; ``None`` if all were loaded."""
    first_index = entries[0].index if entries else log.last_index + 1
    if first_index == log.base_index + 1:
        return None
    terms = log.terms.copy()
    if first_index <= log.last_index:
        terms.truncate_from(first_index)
    configurations = [entry for entry in loaded.configurations if entry.index < first_index]
    return OnDisk(terms=terms, configurations=configurations)


def _not_started(_value: Any) -> None:
    raise InvariantViolation("storage reported a result before it was started")
