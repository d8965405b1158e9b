"""The log on disk: a sequence of segment files in the folder ``log``.

Entries are appended in batches with one sync each. Old entries are removed by deleting whole segments. Records are
never overwritten: an entry that replaces others (section 5.3) follows a ``TRUNCATE`` record, so a crash leaves the old
entries or the new ones. The formats are in :mod:`~raftkv.persistence.log_segment` and
:mod:`~raftkv.persistence.log_record`. Everything here blocks.
"""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import lru_cache, partial

from raftkv.config.node_config import DEFAULT_LOG_CACHE_BYTES, DEFAULT_SEGMENT_BYTES, MIB
from raftkv.errors import DamagedLog, InvariantViolation, NoRoom, StorageError
from raftkv.interfaces import IDisk, IFile
from raftkv.persistence.file_access import (
    TEMPORARY_SUFFIX,
    NoRoomForFile,
    remove_temporary_files,
    storage_error,
    storage_errors,
)
from raftkv.persistence.file_cipher import NO_KEYS, PLAIN, FileCipher, Keyring
from raftkv.persistence.log_index import EXTENT_BYTES, EntryMap, EntryReader, LoadedLog
from raftkv.persistence.log_record import HEADER_BYTES as RECORD_HEADER_BYTES
from raftkv.persistence.log_record import LogRecord, RecordType, aligned, encode_record, map_bytes, unsealed
from raftkv.persistence.log_segment import (
    HEADER_BYTES,
    SegmentEnd,
    SegmentHeader,
    begins_log,
    decode_segment_header,
    encode_segment_header,
    key_salt,
    log_salt,
    read_segment,
    segment_name,
    without_last_zeros,
)
from raftkv.persistence.own_files import SEGMENTS, TEMPORARY_SEGMENTS, own_names
from raftkv.raft.log import TermRuns
from raftkv.raft.messages import Entry, EntryKind

LOG_FOLDER = "log"
_PIECE_BYTES = MIB // 4
_UNCACHED_BATCH_BYTES = MIB // 8
_CACHE_UNIT_BYTES = 2 * MIB  # the largest unit of Linux's page cache

Progress = Callable[[int, int], None]  #: called with bytes read and total bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class LogSettings:
    """Sizes and keys of the log on disk.

    :ivar segment_bytes: size of a segment; one for a very large batch is larger.
    :ivar max_batch_bytes: maximum size of a batch, which one sync makes durable; a single larger record is a batch of
        its own.
    :ivar cache_bytes: how much of the log a start loads into memory.
    :ivar zero_ahead_bytes: how many zeros are written after a small batch, so that the next syncs need not mark an
        extent of the file as written; 0 for none.
    :ivar keyring: of the data directory.
    """

    segment_bytes: int = DEFAULT_SEGMENT_BYTES
    max_batch_bytes: int = 8 * MIB
    zero_ahead_bytes: int = MIB // 4
    cache_bytes: int = DEFAULT_LOG_CACHE_BYTES
    keyring: Keyring = NO_KEYS

    @classmethod
    def sized(cls, segment_bytes: int) -> LogSettings:
        """Return settings for a segment size; a batch is at most a quarter of it."""
        return cls(segment_bytes=segment_bytes, max_batch_bytes=min(8 * MIB, segment_bytes // 4))


@dataclass(slots=True, kw_only=True)
class _Segment:
    """A segment file.

    :ivar file: its name, with the folder.
    :ivar last_index: index of the last valid entry in it; 0 if there is none.
    """

    sequence: int
    file: str = ""
    last_index: int = 0
    cipher: FileCipher = PLAIN

    def __post_init__(self) -> None:
        self.file = f"{LOG_FOLDER}/{segment_name(self.sequence)}"


_Staged = tuple[RecordType, int, int, int, bytes]  # type, index, term, kind and payload of a record to write


def create_log(disk: IDisk, identity: bytes, settings: LogSettings) -> None:
    """Create the first segment of a new node's log; replace one that a crash left incomplete."""
    with storage_errors("create", f"{disk.root}/{LOG_FOLDER}"):
        disk.make_folder(LOG_FOLDER)
        disk.sync_folder("")
    header = SegmentHeader(
        sequence=1,
        capacity=settings.segment_bytes,
        first_index=1,
        previous_term=0,
        next_batch=1,
        previous=0,
        identity=identity,
        label=settings.keyring.new_cipher(salt=key_salt(identity, 1)).label,
    )
    _create_segment(disk, header).close()


class SegmentedLog:
    """The log of one node. :meth:`recover` has to be called first.

    :param disk: the data directory.
    :param identity: of the log; segments of another one are refused.
    :param release_reserve: called with the size of a new segment if the disk is full; releases reserved space, and
        returns whether there was any.
    :param charge_reserve: called with the size of each new segment, before it is created.
    :ivar terms: of the entries in the segments, including staged ones.
    :ivar reader: reads entries, in any thread.
    :ivar lost_term: see :class:`~raftkv.persistence.log_segment.SegmentHeader`.
    """

    def __init__(
        self,
        disk: IDisk,
        identity: bytes,
        settings: LogSettings,
        *,
        release_reserve: Callable[[int], bool],
        charge_reserve: Callable[[int], object],
    ) -> None:
        self._disk = disk
        self._release_reserve = release_reserve
        self._charge_reserve = charge_reserve
        self._identity = identity
        self._salt = log_salt(identity)
        self._settings = settings
        self._keyring = settings.keyring
        self._segments: list[_Segment] = []
        self._file: IFile | None = None
        self._path = ""
        self._capacity = 0
        self._zeroed = 0  # up to this offset the file was written, so a sync need not mark extents as written
        self._end = SegmentEnd(offset=HEADER_BYTES, batch_start=HEADER_BYTES, next_batch=1, previous=0, torn_bytes=0)
        self._staged: list[_Staged] = []
        self._compacted_index = 0
        self._written_index = 0  # the last written entry; staged ones follow it
        self._written_term = 0
        self._map = EntryMap()
        self.reader = EntryReader(disk, self._map, salt=self._salt)
        self.terms = TermRuns()
        self.lost_term = 0

    @property
    def base_index(self) -> int:
        return self.terms.previous_index

    @property
    def base_term(self) -> int:
        return self.terms.previous_term

    @property
    def last_index(self) -> int:
        """Index of the last entry, including staged ones."""
        return self.terms.last_index

    @property
    def last_batch(self) -> int:
        """Number of the last batch on disk."""
        return self._end.next_batch - 1

    @property
    def room_bytes(self) -> int:
        """Free space in the newest segment. Thread-safe."""
        # Read the end first: a new segment sets its capacity before its end. The other order could combine the new end
        # with the old, larger capacity.
        end = self._end
        return max(0, self._capacity - end.offset)

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the one before the first; ``None`` if it is not in the log."""
        return self.terms.term_at(index)

    # -- recovery ----------------------------------------------------------------------------------------------------

    def recover(
        self, progress: Progress, *, durable_batch: int = 0, may_change_users: Callable[[bytes], bool] = bool
    ) -> LoadedLog:
        """Read the segments, and open the newest one for appending.

        An interrupted batch at the end is removed. All returned entries are on disk.

        :param durable_batch: number of a batch that is known to be on disk, with all earlier ones.
        :raises raftkv.errors.DamagedLog: the log needs a repair.
        :raises raftkv.errors.KeyUnavailable: the key of a segment is missing or wrong.
        """
        folder = f"{self._disk.root}/{LOG_FOLDER}"
        remove_temporary_files(self._disk, LOG_FOLDER, TEMPORARY_SEGMENTS)
        with storage_errors("read", folder):
            names = own_names(self._disk, LOG_FOLDER, SEGMENTS)
        if not names:
            raise DamagedLog(folder, 0, "the log is missing: its folder contains no segment")
        names = names[self._void_segments(names) :]
        loaded = LoadedLog(
            self._settings.cache_bytes,
            extent_bytes=min(EXTENT_BYTES, self._settings.segment_bytes // 64),
            may_change_users=may_change_users,
        )
        sizes = [self._size_of(name) for name in names]
        end: SegmentEnd | None = None
        header: SegmentHeader | None = None
        data = b""
        for number, name in enumerate(names):
            path = f"{folder}/{name}"
            data = b""  # free the previous segment before reading the next one
            data = self._read_segment(name, sizes[number])
            header = decode_segment_header(data, path)
            self._check_follows(header, end, name, path)
            self.lost_term = header.lost_term
            if end is None:
                self._reset(header.first_index - 1, header.previous_term)
                loaded.reset(header.first_index - 1)
                self._written_index, self._written_term = self.base_index, self.base_term
            elif (header.first_index, header.previous_term) != (self.last_index + 1, self.term_at(self.last_index)):
                raise DamagedLog(path, 0, "the segment does not continue where the previous one ends")
            self._segments.append(
                _Segment(sequence=header.sequence, cipher=self._keyring.cipher_of(header.label, path))
            )
            visit, is_newest = self._replay_into(loaded, path), number == len(names) - 1
            end = read_segment(
                data, size_bytes=sizes[number], path=path, header=header, is_newest=is_newest, visit=visit
            )
            progress(sum(sizes[: number + 1]), sum(sizes))
        if header is not None and end is not None:
            start = end.offset if end.next_batch - 1 <= durable_batch else end.batch_start
            self._open_newest(header, end, data[start : end.offset].ljust(end.offset - start, b"\0"))
        self._report_keys()
        return loaded

    def _report_keys(self) -> None:
        self._keyring.report(LOG_FOLDER, (segment.cipher.key_id for segment in self._segments))

    def _read_segment(self, name: str, size_bytes: int) -> bytes:
        file = f"{LOG_FOLDER}/{name}"
        try:
            with storage_errors("read", f"{self._disk.root}/{file}"), closing(self._disk.open(file)) as opened:
                return without_last_zeros(opened.read_at, size_bytes)
        except StorageError as error:
            # A read error of the disk is damage, like wrong data.
            raise DamagedLog(error.path, 0, f"the disk cannot read all of it: {error.reason}") from error

    def _void_segments(self, names: list[str]) -> int:
        """Remove the segments before the newest one that begins the log; return their number.

        The oldest is removed first. After a crash, the next start removes the rest.
        """
        for number in range(len(names) - 1, 0, -1):
            name = f"{LOG_FOLDER}/{names[number]}"
            with storage_errors("read", f"{self._disk.root}/{name}"):
                file = self._disk.open(name)
                sector = file.read_at(0, HEADER_BYTES)
                file.close()
            if begins_log(sector, names[number], self._identity):
                self._remove(names[:number])
                return number
        return 0

    def _remove(self, names: list[str]) -> None:
        for name in names:
            with storage_errors("remove", f"{self._disk.root}/{LOG_FOLDER}/{name}"):
                self._disk.remove(f"{LOG_FOLDER}/{name}")
                self._disk.sync_folder(LOG_FOLDER)

    def _size_of(self, name: str) -> int:
        with storage_errors("read", f"{self._disk.root}/{LOG_FOLDER}/{name}"):
            file = self._disk.open(f"{LOG_FOLDER}/{name}")
            size: int = file.size()
            file.close()
        return size

    def _check_follows(self, header: SegmentHeader, end: SegmentEnd | None, name: str, path: str) -> None:
        if header.identity != self._identity:
            raise DamagedLog(path, 0, "the segment belongs to another data directory")
        if segment_name(header.sequence) != name:
            raise DamagedLog(path, 0, f"the file contains segment {header.sequence}, which does not match its name")
        if end is not None and (
            header.sequence != self._segments[-1].sequence + 1
            or header.next_batch != end.next_batch
            or header.previous != end.previous
        ):
            before = f"{self._disk.root}/{LOG_FOLDER}/{segment_name(self._segments[-1].sequence)}"
            raise DamagedLog(before, end.offset, f"records are missing between here and the start of {name}")

    def _replay_into(self, loaded: LoadedLog, path: str) -> Callable[[LogRecord, bytes], None]:
        kinds = {int(kind): kind for kind in EntryKind}
        terms, newest, entry_type = self.terms, self._segments[-1], int(RecordType.ENTRY)

        def visit(record: LogRecord, payload: bytes) -> None:
            if record.type == entry_type and record.kind in kinds:
                index, term = record.index, record.term
                if index != terms.last_index + 1:
                    raise DamagedLog(path, record.start, f"entry {index} comes after entry {self.last_index}")
                if (plain := unsealed(record, payload, newest.cipher)) is None:
                    raise DamagedLog(path, record.start, f"entry {index} was changed after its encryption")
                loaded.append(index, term, kinds[record.kind], plain)
                terms.append(term)
                # Inlined _note_written, because a start does this for each entry.
                self._written_index, self._written_term = index, term
                newest.last_index = index
                self._map.note(index, newest.file, record.start, record.end, newest.cipher)
                return
            if record.type == RecordType.TRUNCATE and self.term_at(record.index) in (record.term, None):
                self._truncate_after(record.index, record.term)
                loaded.truncate_after(record.index)
            elif record.type == RecordType.RESET:
                self._reset(record.index, record.term)
                loaded.reset(record.index)
            else:
                raise DamagedLog(path, record.start, f"unexpected record of type {record.type}")
            self._note_written(record.type, record.index, record.term, record.start, record.end)

        return visit

    def _open_newest(self, header: SegmentHeader, end: SegmentEnd, last_batch: bytes) -> None:
        """Open the newest segment, and write and sync its last batch again before it is used.

        If an earlier process was killed or its sync failed, the batch may be in the page cache only. The kernel can
        mark pages as clean after a failed sync, so a second sync alone does not help. Earlier batches are on disk,
        because their syncs have returned. The zeros after the last batch are written, too: an earlier start may have
        failed to remove an interrupted batch.
        """
        name = segment_name(header.sequence)
        self._path = f"{self._disk.root}/{LOG_FOLDER}/{name}"
        # A very large batch has its own, larger segment: see _write_batch.
        is_usual = header.capacity <= self._settings.segment_bytes
        torn_at_most = max(self._settings.max_batch_bytes, end.torn_bytes) if is_usual else header.capacity
        stop = min(header.capacity, end.offset + torn_at_most)
        with storage_errors("open", self._path):
            self._file = self._disk.open(f"{LOG_FOLDER}/{name}")
            self._file.allocate(header.capacity)  # has no effect unless the file was shortened
            _write_in_pieces(self._file, end.offset - len(last_batch), last_batch + bytes(stop - end.offset))
            self._file.sync()
        self._capacity = header.capacity
        self._zeroed = stop
        self._end = end

    # -- appending ---------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> None:
        """Stage entries. Existing entries from ``entries[0].index`` on are removed first.

        :raises raftkv.errors.InvariantViolation: they would leave a gap, or replace compacted entries.
        """
        first = entries[0].index
        if first <= self.terms.last_index:
            kept_term = self.term_at(first - 1)
            if kept_term is None:
                raise InvariantViolation(f"entry {first} would replace one at or before {self.base_index}")
            self._staged.append((RecordType.TRUNCATE, first - 1, kept_term, 0, b""))
            self._truncate_after(first - 1, kept_term)
        for entry in entries:
            if entry.index != self.terms.last_index + 1:
                raise InvariantViolation(f"entry {entry.index} would come after entry {self.last_index}")
            self._staged.append((RecordType.ENTRY, entry.index, entry.term, entry.kind, entry.payload))
            self.terms.append(entry.term)

    def install_snapshot(self, index: int, term: int) -> None:
        """Stage the effect of a snapshot from another member (B46).

        If the log contains the last entry of the snapshot, it is kept, because later entries may match. Otherwise it is
        emptied, and continues after the snapshot.
        """
        if self.term_at(index) == term or index <= self.base_index:
            return
        self._staged.append((RecordType.RESET, index, term, 0, b""))
        self._reset(index, term)

    def commit(self) -> None:
        """Write and sync the staged records, usually in one batch.

        :raises raftkv.errors.StorageError: it is unknown how much was written; the node has to stop (B43).
        """
        if self._segments[-1].cipher.key_id != self._keyring.keys.active:
            self._change_key()
        added_bytes = self._segments[-1].cipher.added_bytes
        staged, self._staged = self._staged, []
        batch: list[_Staged] = []
        size = 0
        for record in staged:
            bound = size_bound(len(record[-1]) + added_bytes)
            if batch and size + bound > self._settings.max_batch_bytes:
                self._write_batch(batch, size)
                batch, size = [], 0
            batch.append(record)
            size += bound
        if batch:
            self._write_batch(batch, size)

    def _change_key(self) -> None:
        """Continue in a new segment with the active key; on a full disk, the next commit tries again."""
        self._keyring.postponed_key = "" if self._rotate_early() else self._keyring.keys.active

    def end_segment(self) -> bool:
        """Continue in a new segment, unless this one is empty; return whether the disk had the space."""
        return self._end.offset == HEADER_BYTES or self._rotate_early()

    def record_loss(self, lost_term: int) -> None:
        """Continue in a new segment whose header has ``lost_term``, if necessary with reserved space."""
        self.lost_term = lost_term
        self._rotate(0, self._segments[-1].cipher.key_id, self._create)

    def _rotate_early(self) -> bool:
        # On a full disk, the reserve and the rest of this segment are needed for the writes that free space.
        with storage_errors("statvfs", self._disk.root):
            if self._disk.free_bytes() < 2 * self._settings.segment_bytes:
                return False
        try:
            self._rotate(0, self._keyring.hold(LOG_FOLDER), partial(_create_segment, self._disk))
        except NoRoomForFile:
            self._report_keys()
            return False
        return True

    def _write_batch(self, batch: list[_Staged], size_bound: int) -> None:
        is_large = size_bound > self._settings.max_batch_bytes
        if self._end.offset + size_bound > self._capacity or (is_large and self._end.offset > HEADER_BYTES):
            self._rotate(size_bound, self._segments[-1].cipher.key_id, self._create)
        file, cipher = self._opened(), self._segments[-1].cipher
        start = self._end.offset
        position, previous, number = start, self._end.previous, self._end.next_batch
        pieces: list[bytes] = []
        written: list[tuple[int, int, int, int, int]] = []
        for place, (record_type, index, term, kind, payload) in enumerate(batch, 1):
            parts, size, previous = encode_record(
                position=position,
                salt=self._salt,
                previous=previous,
                batch=number,
                record_type=record_type,
                index=index,
                term=term,
                kind=kind,
                payload=payload,
                last=place == len(batch),
                cipher=cipher,
            )
            pieces += parts
            written.append((record_type, index, term, position, position + size))
            position += size
        step = "write"
        try:
            file.write_at(start, b"".join(pieces))
            if position > self._zeroed:
                self._zero_ahead(file, start, position)
            step = "fdatasync"
            file.sync()
            if position - start >= _UNCACHED_BATCH_BYTES:
                step = "fadvise"
                _forget_completed(file, start, position)
        except OSError as error:
            raise storage_error(step, self._path, error) from error
        self._end = SegmentEnd(position, start, number + 1, previous, 0)
        for each in written:
            self._note_written(*each)

    def _zero_ahead(self, file: IFile, start: int, end: int) -> None:
        ahead = self._settings.zero_ahead_bytes
        self._zeroed = end
        if end - start <= ahead // 4:  # for a large batch, the zeros cost more than they save
            stop = min(self._capacity, end + ahead)
            file.write_at(end, bytes(stop - end))
            self._zeroed = stop

    def _note_written(self, record_type: int, index: int, term: int, start: int, end: int) -> None:
        """Update the end of the written log, and the positions of its entries."""
        self._written_index, self._written_term = index, term
        newest = self._segments[-1]
        if record_type == RecordType.ENTRY:
            newest.last_index = index
            self._map.note(index, newest.file, start, end, newest.cipher)
            return
        kept = index if record_type == RecordType.TRUNCATE else 0
        self._map.truncate_after(kept)
        for segment in self._segments:
            segment.last_index = min(segment.last_index, kept)

    def _rotate(self, batch_bytes: int, key_id: str, create: Callable[[SegmentHeader], IFile]) -> None:
        """Continue in a new segment, which is synced first."""
        usual = self._settings.segment_bytes
        needed = HEADER_BYTES + aligned(batch_bytes)
        sequence = self._segments[-1].sequence + 1
        cipher = self._keyring.new_cipher(key_id, key_salt(self._identity, sequence))
        header = SegmentHeader(
            sequence=sequence,
            label=cipher.label,
            capacity=usual if needed <= usual and batch_bytes <= self._settings.max_batch_bytes else usual + needed,
            first_index=self._written_index + 1,
            previous_term=self._written_term,
            next_batch=self._end.next_batch,
            previous=self._end.previous,
            identity=self._identity,
            lost_term=self.lost_term if self._written_term <= self.lost_term else 0,
        )
        file = create(header)
        self.close()
        self._file = file
        self._path = f"{self._disk.root}/{LOG_FOLDER}/{segment_name(header.sequence)}"
        self._capacity = header.capacity
        self._zeroed = HEADER_BYTES
        self._end = SegmentEnd(
            offset=HEADER_BYTES,
            batch_start=HEADER_BYTES,
            next_batch=header.next_batch,
            previous=header.previous,
            torn_bytes=0,
        )
        self._segments.append(_Segment(sequence=sequence, cipher=cipher))

    def _create(self, header: SegmentHeader) -> IFile:
        """Create a segment, if necessary with reserved space.

        After a failed attempt nothing of the file is left, so repeating it is safe. Another program may take the
        released space first, so this is a loop.
        """
        self._charge_reserve(header.capacity)
        while True:
            try:
                return _create_segment(self._disk, header)
            except NoRoomForFile:
                if not self._release_reserve(header.capacity):
                    raise

    # -- compaction --------------------------------------------------------------------------------------------------

    def compact(self, index: int) -> None:
        """Remove the segments whose valid entries are all at or before ``index``, except the newest segment.

        The oldest is removed first, and the folder synced before the next, so that a crash leaves no gap.
        """
        self._compacted_index = max(self._compacted_index, index)
        while len(self._segments) > 1 and self._segments[0].last_index <= self._compacted_index:
            file = self._segments[0].file
            # Before the file is deleted: a reader that does not find the file checks the map again.
            self._map.forget_through(self._segments[0].last_index)
            with storage_errors("remove", f"{self._disk.root}/{file}"):
                self._disk.remove(file)
                self._disk.sync_folder(LOG_FOLDER)
            self._forget_through(self._segments.pop(0).last_index)
        self._report_keys()

    def _truncate_after(self, index: int, term: int) -> None:
        if index < self.base_index:
            self._reset(index, term)
        elif index < self.last_index:
            self.terms.truncate_from(index + 1)

    def _reset(self, index: int, term: int) -> None:
        self.terms.reset(index, term)

    def _forget_through(self, index: int) -> None:
        if self.base_index < index <= self.last_index:
            self.terms.forget_through(index)

    def close(self) -> None:
        """Close the file; closing twice is allowed."""
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _opened(self) -> IFile:
        if self._file is None:
            raise InvariantViolation("the log is not open")
        return self._file


def _write_in_pieces(file: IFile, offset: int, data: bytes) -> None:
    """Write data that small batches will overwrite.

    Linux caches a large write in large units, and each later write and sync visits all blocks of its unit.
    """
    for start in range(0, len(data), _PIECE_BYTES):
        file.write_at(offset + start, data[start : start + _PIECE_BYTES])


def _forget_completed(file: IFile, start: int, end: int) -> None:
    """Drop the units that a synced batch has completed from the page cache, so that later batches reuse the memory."""
    start, end = start - start % _CACHE_UNIT_BYTES, end - end % _CACHE_UNIT_BYTES
    if start < end:
        file.forget_cached(start, end - start)


@lru_cache(maxsize=1024)
def size_bound(payload_bytes: int) -> int:
    """Return the maximum size of a record with such a payload."""
    return aligned(RECORD_HEADER_BYTES + map_bytes(payload_bytes) + payload_bytes)


def _create_segment(disk: IDisk, header: SegmentHeader) -> IFile:
    """Create an empty segment, and sync it and its folder; return the open file."""
    name = f"{LOG_FOLDER}/{segment_name(header.sequence)}"
    file = _allocated(disk, name + TEMPORARY_SUFFIX, header.capacity)
    with storage_errors("create", f"{disk.root}/{name}"):
        file.write_at(0, encode_segment_header(header))
        file.sync()
        disk.rename(name + TEMPORARY_SUFFIX, name)
        disk.sync_folder(LOG_FOLDER)
    return file


def _allocated(disk: IDisk, name: str, size_bytes: int) -> IFile:
    """Return a new file with allocated space.

    :raises NoRoomForFile: the disk is full; nothing of the file is left.
    """
    path = f"{disk.root}/{name}"
    with storage_errors("create", path):
        file: IFile = disk.open(name, create=True)
        file.truncate(0)
    try:
        with storage_errors("allocate", path):
            file.allocate(size_bytes)
    except NoRoom as error:
        file.close()
        with storage_errors("remove", path):
            disk.remove(name)
        raise NoRoomForFile(error.operation, error.path, error.reason) from error
    return file
