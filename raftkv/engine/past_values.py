"""Reads the large values of the history from a commit or a snapshot, by key and mod revision.

The files have no index. It is built while one is written or read, and takes 8 bytes of memory for each value.
"""

import weakref
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, Final, cast

import msgpack
from crc32c import crc32c

from raftkv.kvstore.commit_chunks import PAST, chunk_kind
from raftkv.kvstore.revision_slots import is_on_disk, slots_in, value_bytes
from raftkv.kvstore.snapshot_chunks import CHUNK_BYTES, HISTORY
from raftkv.snapshot.snapshot_file import FramePlace, SnapshotReader, SnapshotWriter
from raftkv.snapshot.snapshot_format import DIGEST_BYTES

#: Kind of the chunks ``(PLACES, entries, offsets)``, in which a job returns the index. They are in no file.
#: For an encrypted file, the contexts of the frames follow.
PLACES: Final = 82
PAST_CHUNK_BYTES: Final = 16 * 1024  #: of a commit's chunks with large values, since reading one takes the whole chunk
_RECORD_BYTES: Final = 64  # unpacking a record takes as long as reading so many bytes
_NUMBER_BITS: Final = 32

_Values = dict[tuple[bytes, int], bytes]


class ValueIndex:
    """Finds the chunks that may have a value.

    :param large_bytes: shorter values are left out.
    """

    def __init__(self, large_bytes: int) -> None:
        self.large_bytes = large_bytes
        self._entries = array("Q")  # a checksum of key and revision, and the number of an offset
        self._offsets = array("Q")
        self._contexts = bytearray()  # one for each offset, or none
        self._is_sorted = True

    def __bool__(self) -> bool:
        return bool(self._entries)

    def add(self, place: FramePlace, records: Iterable[tuple[bytes, int]]) -> None:
        """Add the keys and mod revisions of a chunk."""
        if entries := [_first_entry(*each) + len(self._offsets) for each in records]:
            self._entries.extend(entries)
            self._offsets.append(place.offset)
            self._contexts += place.context
            self._is_sorted = False

    def places(self, key: bytes, revision: int) -> list[FramePlace]:
        """Return the places of all chunks with a value, and rarely of others."""
        entries, first = self.sort(), _first_entry(key, revision)
        found = entries[bisect_left(entries, first) : bisect_left(entries, first + 2**_NUMBER_BITS)]
        return [self._place(entry - first) for entry in found]

    def _place(self, number: int) -> FramePlace:
        start = number * DIGEST_BYTES
        return FramePlace(self._offsets[number], bytes(self._contexts[start : start + DIGEST_BYTES]))

    def sort(self) -> array[int]:
        """Prepare for searches."""
        if not self._is_sorted:
            self._entries, self._is_sorted = array("Q", sorted(self._entries)), True
        return self._entries

    def chunks(self) -> Iterator[bytes]:
        """Yield the index for :meth:`feed` in another process."""
        parts = [self.sort().tobytes(), self._offsets.tobytes(), *([bytes(self._contexts)] if self._contexts else ())]
        for at in range(0, max(map(len, parts)), CHUNK_BYTES):
            yield msgpack.packb((PLACES, *(part[at : at + CHUNK_BYTES] for part in parts)))

    def feed(self, chunk: bytes) -> None:
        """Add the next chunk of :meth:`chunks`."""
        _, entries, offsets, *contexts = msgpack.unpackb(chunk)
        self._entries.frombytes(entries)
        self._offsets.frombytes(offsets)
        self._contexts += b"".join(contexts)


def _first_entry(key: bytes, revision: int) -> int:
    checksum: int = crc32c(key + revision.to_bytes(8), 0)
    return checksum << _NUMBER_BITS


class PastValues:
    """The large values in the history of one file.

    :param reader: closed with the last reference to this object. The file may be renamed or removed meanwhile.
    :param index: empty unless it is known; then :meth:`scan` must come first.
    :ivar revision: of the state in the file.
    """

    def __init__(self, reader: SnapshotReader, index: ValueIndex) -> None:
        self.index = index
        self.path = reader.path
        self.revision = reader.info.revision
        self._reader = reader
        self._first_keys: dict[int, bytes] = {}  # only for old data, by offset: 0.1.0 may divide a change
        self._recent: _Values = {}  # of the last chunk, since most readers follow the order of the file
        weakref.finalize(self, reader.close)

    def scan(self) -> Iterator[bytes]:
        """Yield all chunks of the file, and build the index."""
        key = b""
        for place, chunk in self._reader.placed_chunks():
            yield chunk  # first, so that the caller reports a malformed one
            if parts := _parts(chunk):
                values, last_key = self._values(parts, key)
                self.index.add(place, values)
                if values and type(parts[0]) is not bytes:
                    self._first_keys[place.offset] = key
                key = last_key
        self.index.sort()

    def get(self, key: bytes, revision: int) -> bytes | None:
        """Return the value that a key got at a revision; ``None`` if the file lacks it.

        :raises raftkv.errors.StorageError: the file is damaged, or cannot be read.
        """
        wanted = (key, revision)
        if wanted not in self._recent:
            for place in self.index.places(key, revision):
                parts = _parts(self._reader.chunk_at(place))
                self._recent, _ = self._values(parts, self._first_keys.get(place.offset, b""))
                if wanted in self._recent:
                    break
        return self._recent.get(wanted)

    def _values(self, parts: tuple[Any, ...], key: bytes) -> tuple[_Values, bytes]:
        """Return the large values of a chunk, and its last key."""
        values, large_bytes = {}, self.index.large_bytes
        for part in parts:
            if type(part) is bytes:
                key = part
            elif type(part) is tuple and len(part[0]) >= large_bytes:
                values[key, part[2]] = part[0]
        return values, key


def _parts(chunk: bytes) -> tuple[Any, ...]:
    """Return the changes in a chunk as one sequence, in which each record follows its key."""
    kind = chunk_kind(chunk)
    if kind not in (PAST, HISTORY):
        return ()
    contents: tuple[Any, ...] = msgpack.unpackb(chunk, use_list=False)[-1]
    return contents if kind == PAST else tuple(chain.from_iterable(each[1:] for each in contents))


def write_past(
    writer: SnapshotWriter, chunk: bytes, value_of: Callable[[bytes, int], bytes], index: ValueIndex
) -> None:
    """Write a ``PAST`` chunk of a commit view with all its values, and add the large ones to an index.

    :param value_of: returns a value that the chunk lacks, by key and mod revision.
    """
    flat = _parts(chunk)
    if all(type(part[0]) is bytes and len(part[0]) < index.large_bytes for part in flat if type(part) is tuple):
        writer.write(chunk)
        return
    parts: list[Any] = []
    large: dict[tuple[bytes, int], None] = {}
    size_bytes = 0
    for number, (key, *states) in enumerate(slots_in(flat), 1):
        parts.append(key)
        for state in cast("list[Any]", states):
            parts.append((value_of(key, state[2]), *state[1:]) if is_on_disk(state) else state)
            if type(state) is tuple:
                size_bytes += len(key) + value_bytes(state) + _RECORD_BYTES
                if value_bytes(state) >= index.large_bytes:
                    large[key, state[2]] = None
        if (large and size_bytes >= PAST_CHUNK_BYTES) or 3 * number == len(flat):
            index.add(writer.next_place, large)
            writer.write(msgpack.packb((PAST, parts)))
            parts, large, size_bytes = [], {}, 0
