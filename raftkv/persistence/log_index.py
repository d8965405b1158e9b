"""Indexes of the log in memory: the positions of its entries, its size, and the entries that a start keeps.

* :class:`EntryMap` records where entries are stored, and :class:`EntryReader` reads them back.
* :class:`LogSizes` returns how many bytes of log follow an entry.
* :class:`LoadedLog` collects the last entries while the log is read at a start. Earlier entries stay on disk, because a
  log can be much larger than memory.

Two threads share an :class:`EntryMap`: the log's worker adds what it has written, and another thread reads entries, so
that a slow follower delays no sync. Written records are never overwritten, so an entry that was found under the lock
can be read without it. If its segment is removed in between, the read returns nothing.
"""

import threading
from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from raftkv.errors import DamagedLog, InvariantViolation
from raftkv.interfaces import IDisk
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import PLAIN, FileCipher
from raftkv.persistence.log_record import (
    ALIGNMENT,
    HEADER_BYTES,
    LogRecord,
    RecordType,
    decode_header,
    payload_checks_out,
    unsealed,
)
from raftkv.raft.log import ENTRY_OVERHEAD_BYTES, entry_size
from raftkv.raft.messages import Entry, EntryKind

EXTENT_BYTES: Final = 64 * 1024  #: resolution of the indexes: at most this much is read to find an entry
_KINDS: Final = {int(kind): kind for kind in EntryKind}


class LogSizes:
    """Calculates how many bytes of log follow an index, including queued entries; for the reactor thread.

    It stores 16 bytes per extent, so a result can be too large by less than one extent.

    :param extent_bytes: minimum length of an extent.
    :ivar snapshot_index: where :meth:`bytes_after_snapshot` begins.
    :ivar last_index: index of the last entry.
    """

    def __init__(self, base_index: int, *, extent_bytes: int = EXTENT_BYTES) -> None:
        self._extent_bytes = extent_bytes
        self.snapshot_index = base_index
        self.last_index = base_index
        self._total = 0
        self._indexes = array("Q", [base_index])  # the last index of each extent
        self._totals = array("Q", [0])  # bytes up to each of them

    def append(self, entries: Sequence[Entry]) -> int:
        """Add entries; they replace earlier ones from the first index on.

        :return: their size in bytes.
        """
        first = entries[0].index
        if not self._indexes[0] < first <= self.last_index + 1:
            raise InvariantViolation(f"entry {first} does not follow entry {self.last_index}")
        if first <= self.last_index:
            self.truncate_after(first - 1)
        size = bytes_of(entries)
        if self._total + size - self._totals[-1] < self._extent_bytes:
            self._total += size
        else:
            self._mark(entries)
        self.last_index = entries[-1].index
        return size

    def _mark(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.follow(entry.index, len(entry.payload))

    def follow(self, index: int, payload_bytes: int) -> None:
        """Add one entry after the last one."""
        self.last_index = index
        self._total = total = self._total + HEADER_BYTES + payload_bytes + -payload_bytes % ALIGNMENT
        if total - self._totals[-1] >= self._extent_bytes:
            self._indexes.append(index)
            self._totals.append(total)

    def reset(self, index: int) -> None:
        """Empty the log; the next entry is ``index + 1``."""
        self.last_index = index
        self._total = 0
        self._indexes, self._totals = array("Q", [index]), array("Q", [0])

    def truncate_after(self, index: int) -> None:
        """Remove the entries after an index."""
        if index < self._indexes[0]:
            self.reset(index)
        elif index < self.last_index:
            # The size of the rest of the extent is unknown; count the whole extent.
            place = bisect_left(self._indexes, index)
            self._total = self._totals[place] if place < len(self._totals) else self._total
            while self._indexes[-1] > index:
                self._indexes.pop()
                self._totals.pop()
            self.last_index = index

    def forget_through(self, index: int) -> None:
        """Discard the entries up to an index, which are no longer asked for."""
        dropped = bisect_right(self._indexes, index) - 1
        if dropped > 0:
            del self._indexes[:dropped], self._totals[:dropped]

    def bytes_after_snapshot(self) -> int:
        """Return the size of the entries after ``snapshot_index``."""
        return self.bytes_after(self.snapshot_index)

    def bytes_after(self, index: int) -> int:
        """Return the size of the entries after an index."""
        if index >= self.last_index:
            return 0
        place = max(bisect_right(self._indexes, index) - 1, 0)
        return self._total - self._totals[place]


def bytes_of(entries: Sequence[Entry]) -> int:
    """Return the approximate size of entries in the log."""
    size = 0
    for entry in entries:
        length = len(entry.payload)
        size += HEADER_BYTES + length + -length % ALIGNMENT
    return size


class LoadedLog:
    """The part of the log that is loaded at a start.

    :param cache_bytes: maximum size of the loaded entries.
    :param extent_bytes: see :class:`LogSizes`.
    :ivar configurations: all configuration entries of the log.
    :ivar sizes: of all entries.
    """

    def __init__(
        self, cache_bytes: int, *, extent_bytes: int = EXTENT_BYTES, may_change_users: Callable[[bytes], bool]
    ) -> None:
        # Tuples, because most entries of a long log are discarded again.
        self._loaded: deque[tuple[int, int, EntryKind, bytes]] = deque()
        self.configurations: list[Entry] = []
        self.sizes = LogSizes(0, extent_bytes=extent_bytes)
        self._cache_bytes = cache_bytes
        self._bytes = 0
        self._may_change_users = may_change_users
        self.changes_users = False
        self.last_by_head: dict[bytes, int] = {}

    @property
    def entries(self) -> list[Entry]:
        """The last entries, contiguous; after a truncation there may be few or none."""
        return [
            Entry(index=index, term=term, kind=kind, payload=payload) for index, term, kind, payload in self._loaded
        ]

    def append(self, index: int, term: int, kind: EntryKind, payload: bytes) -> None:
        """Add an entry after the last one."""
        self.sizes.follow(index, len(payload))
        if kind is EntryKind.CONFIGURATION:
            self.configurations.append(Entry(index=index, term=term, kind=kind, payload=payload))
        self.changes_users = self.changes_users or self._may_change_users(payload)
        self.last_by_head[payload[:2]] = index
        self._loaded.append((index, term, kind, payload))
        self._bytes += len(payload) + ENTRY_OVERHEAD_BYTES
        while self._bytes > self._cache_bytes and len(self._loaded) > 1:
            self._bytes -= len(self._loaded.popleft()[3]) + ENTRY_OVERHEAD_BYTES

    def truncate_after(self, index: int) -> None:
        """Remove the entries after an index."""
        self.sizes.truncate_after(index)
        while self._loaded and self._loaded[-1][0] > index:
            self._bytes -= len(self._loaded.pop()[3]) + ENTRY_OVERHEAD_BYTES
        while self.configurations and self.configurations[-1].index > index:
            self.configurations.pop()

    def reset(self, index: int) -> None:
        """Empty the log; the next entry is ``index + 1``."""
        self.sizes.reset(index)
        self._loaded.clear()
        self.configurations.clear()
        self._bytes = 0


@dataclass(slots=True, kw_only=True)
class Extent:
    """Consecutive valid entries in one segment.

    :ivar segment: name of the file, with its folder.
    :ivar start: offset of the first record.
    :ivar end: offset after the last record.
    :ivar first_index: of the entry at ``start``.
    :ivar cipher: of the segment.
    """

    segment: str
    start: int
    end: int
    first_index: int
    cipher: FileCipher = PLAIN


class EntryMap:
    """The positions of the entries on disk. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._extents: list[Extent] = []
        self._firsts: list[int] = []  # the first index of each extent
        self._last_index = 0

    def note(self, index: int, segment: str, start: int, end: int, cipher: FileCipher = PLAIN) -> None:
        """Add an entry that was written after all others."""
        with self._lock:
            newest = self._extents[-1] if self._extents else None
            if (
                newest is not None
                and (newest.segment, newest.end, self._last_index) == (segment, start, index - 1)
                and end - newest.start <= EXTENT_BYTES
            ):
                newest.end = end
            else:
                self._extents.append(Extent(segment=segment, start=start, end=end, first_index=index, cipher=cipher))
                self._firsts.append(index)
            self._last_index = index

    def truncate_after(self, index: int) -> None:
        """Remove the entries after an index."""
        with self._lock:
            while self._firsts and self._firsts[-1] > index:
                self._firsts.pop()
                self._extents.pop()
            self._last_index = index

    def forget_through(self, index: int) -> None:
        """Remove the entries up to an index, which ends a segment, before the segment is deleted."""
        with self._lock:
            count = bisect_right(self._firsts, index)
            del self._firsts[:count], self._extents[:count]

    def find(self, index: int) -> tuple[Extent, int] | None:
        """Return the extent of an entry, and the index after the extent's last entry; ``None`` if there is none."""
        with self._lock:
            place = bisect_right(self._firsts, index)
            if place == 0 or index > self._last_index:
                return None
            found = self._extents[place - 1]
            stop = self._firsts[place] if place < len(self._firsts) else self._last_index + 1
            return replace(found), stop


class EntryReader:
    """Reads entries from disk. Every method blocks.

    :param disk: the data directory.
    :param entries: their positions.
    :param salt: of the log's checksums.
    """

    def __init__(self, disk: IDisk, entries: EntryMap, *, salt: int) -> None:
        self._disk = disk
        self._map = entries
        self._salt = salt

    def read(self, start: int, stop: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return entries with ``start <= index < stop``: at least one, and further ones up to ``max_bytes``.

        :return: nothing if the first entry is not in the log.
        :raises raftkv.errors.StorageError: the disk fails.
        :raises raftkv.errors.DamagedLog: a record is damaged. The next start finds the same damage and repairs it.
        """
        found: list[Entry] = []
        remaining_bytes = max_bytes
        for entry in self._entries_from(start, stop):
            remaining_bytes -= entry_size(entry)
            if found and remaining_bytes < 0:
                break
            found.append(entry)
        return tuple(found)

    def _entries_from(self, start: int, stop: int) -> Iterator[Entry]:
        index = start
        while index < stop and (place := self._map.find(index)) is not None:
            extent, end_index = place
            data = self._bytes(extent)
            if data is None:
                return
            yield from self._decode(data, extent, index, min(end_index, stop))
            index = end_index

    def _bytes(self, extent: Extent) -> bytes | None:
        path = f"{self._disk.root}/{extent.segment}"
        with storage_errors("read", path):
            try:
                file = self._disk.open(extent.segment)
            except FileNotFoundError:
                if self._map.find(extent.first_index) is None:
                    return None  # removed in the meantime
                raise
            try:
                data: bytes = file.read_at(extent.start, extent.end - extent.start)
            finally:
                file.close()
        return data

    def _decode(self, data: bytes, extent: Extent, start: int, stop: int) -> Iterator[Entry]:
        """Yield entries of an extent; the payloads of earlier ones are skipped."""
        offset = 0
        for index in range(extent.first_index, stop):
            record = decode_header(data, offset, self._salt)
            if record is None or record.type != RecordType.ENTRY or record.index != index or record.kind not in _KINDS:
                raise self._damage(extent, offset)
            if index >= start:
                yield self._entry(data, record, extent)
            offset = record.end

    def _entry(self, data: bytes, record: LogRecord, extent: Extent) -> Entry:
        payload = data[record.payload_start : record.payload_end]
        if not payload_checks_out(data, record, payload):
            raise self._damage(extent, record.start)
        if (plain := unsealed(record, payload, extent.cipher)) is None:
            raise self._damage(extent, record.start)
        return Entry(index=record.index, term=record.term, kind=_KINDS[record.kind], payload=plain)

    def _damage(self, extent: Extent, offset: int) -> DamagedLog:
        path = f"{self._disk.root}/{extent.segment}"
        what = "a record is damaged; restart the node to fetch it from the other members"
        return DamagedLog(path, extent.start + offset, what)
