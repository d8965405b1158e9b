"""The records in a table of an engine, as the base of an overlay."""

import threading
from bisect import bisect_right
from collections.abc import Callable, Sequence
from itertools import accumulate, islice
from typing import Final, NamedTuple

from msgpack import Packer, unpackb

from raftkv.engine.engine_interface import EngineTable
from raftkv.engine.past_values import PAST_CHUNK_BYTES, PastValues
from raftkv.engine.sealed_engine import SealedTable
from raftkv.errors import CorruptData, StorageError
from raftkv.kvstore.digest import Record

BLOCK_KEYS: Final = 128  #: keys in a new block; it is split at twice this size
BLOCK_BYTES: Final = 256 * 1024  #: likewise for the number of its keys times the size of its largest record
UNMEASURED: Final = 2**31  #: only for old data: the largest record of a block in a commit of 0.1.0
_MEASURED_BYTES: Final = 256 * 1024 * 1024  # of such blocks in each commit
_KEY_BYTES: Final = 256  # reading a key takes as long as reading so many bytes
_RUN_BYTES: Final = 256 * 1024
_MAX_PREFETCHED_KEYS: Final = 16384
_MAX_PREFETCHED_RECORD_BYTES: Final = 4096
_PACKED_NONE: Final = b"\xc0"


class _Prefetch:
    """Records that are read together, by the first thread that calls :meth:`read`; a second one waits for it."""

    def __init__(self, table: EngineTable, keys: list[bytes]) -> None:
        self.records: dict[bytes, Record | None] = {}
        self._table = table
        self._keys = keys
        self._lock = threading.Lock()

    def read(self) -> dict[bytes, Record | None]:
        with self._lock:
            if not self.records:
                packed = [value or _PACKED_NONE for value in self._table.get_many(self._keys)]
                records = unpackb(b"".join([Packer().pack_array_header(len(packed)), *packed]), use_list=False)
                self.records = dict(zip(self._keys, records, strict=True))
        return self.records


class Blocks(NamedTuple):
    """The division of a table's keys into blocks. The first one begins at ``b""``.

    :ivar sizes: the number of keys in each block, by its first key and in that order.
    :ivar largest: an upper bound for the size of a record, for the blocks that may exceed ``BLOCK_BYTES``.
    """

    sizes: dict[bytes, int]
    largest: dict[bytes, int]


class TableBase:
    """A :class:`~raftkv.kvstore.overlay.RecordBase`.

    Engines count keys only by reading their records. So the keys are divided into small blocks of known sizes, and a
    count reads at most two blocks.

    :param past: the history of the same state.
    :ivar failed: called with each error of the table; returns the error to raise.
    """

    def __init__(self, table: EngineTable, blocks: Blocks, past: PastValues) -> None:
        self.failed: Callable[[StorageError], Exception] = lambda error: error
        self.can_prefetch = table.reads_in_parallel
        self.has_large_values = bool(blocks.largest or past.index)
        self.revision = past.revision
        self.large_bytes = past.index.large_bytes
        self.read_bytes = 0
        self._table = table
        self._counted = table.stored if isinstance(table, SealedTable) else table  # a count need not decrypt
        self._past = past
        self.edges: Sequence[bytes] = list(blocks.sizes)
        self._ranks = list(accumulate(blocks.sizes.values(), initial=0))  # keys before each block, and all keys
        largest = blocks.largest.items()
        self._not_prefetched = {first for first, size in largest if size > _MAX_PREFETCHED_RECORD_BYTES}
        self._prefetched: dict[bytes, _Prefetch] = {}
        self._last_run: dict[bytes, bytes] = {}  # a range asks for the record of each key that it gets

    def __len__(self) -> int:
        return self._ranks[-1]

    def prefetch(self, keys: list[bytes]) -> Callable[[], object]:
        """Expect reads of some keys; return a function with which another thread may read them in advance."""
        if len(self._prefetched) >= _MAX_PREFETCHED_KEYS:
            self._prefetched.clear()  # their entries were replaced, or are applied much later
        keys, firsts = keys[:_MAX_PREFETCHED_KEYS], self.edges
        if self._not_prefetched:
            keys = [key for key in keys if firsts[bisect_right(firsts, key) - 1] not in self._not_prefetched]
        prefetch = _Prefetch(self._table, keys)
        self._prefetched.update(dict.fromkeys(keys, prefetch))
        return prefetch.read

    def get(self, key: bytes) -> Record | None:
        try:
            if prefetch := self._prefetched.pop(key, None):
                return (prefetch.records or prefetch.read())[key]
            packed = self._last_run.get(key) or self._table.get(key)
        except StorageError as error:
            raise self.failed(error) from None
        if packed is None:
            return None
        self.read_bytes += len(packed)
        record: Record = unpackb(packed, use_list=False)
        return record

    def value(self, key: bytes, mod_revision: int) -> bytes:
        try:
            value = self._past.get(key, mod_revision)
        except StorageError as error:
            raise self.failed(error) from None
        if value is not None:
            self.read_bytes += max(len(value), PAST_CHUNK_BYTES)
            return value
        record = self.get(key)
        if record is None or record[2] != mod_revision:
            raise self.failed(CorruptData(self._past.path, 0, f"a value of revision {mod_revision} is missing"))
        return record[0]

    def run(self, start: bytes, end: bytes | None, limit: int, *, reverse: bool) -> tuple[list[bytes], bool]:
        found = self._last_run = {}
        size_bytes = 0
        try:
            for key, packed in islice(self._table.items(start, end, reverse=reverse), limit):
                found[key] = packed
                size_bytes += len(packed)
                if size_bytes >= _RUN_BYTES:
                    break
        except StorageError as error:
            raise self.failed(error) from None
        self.read_bytes += size_bytes
        return list(found), len(found) == limit or size_bytes >= _RUN_BYTES

    def count(self, start: bytes, end: bytes | None) -> int:
        if end is None:
            return len(self) - self._rank(start)
        if bisect_right(self.edges, end) <= bisect_right(self.edges, start):
            return self._read_count(start, end)
        return self._rank(end) - self._rank(start)

    def _rank(self, key: bytes) -> int:
        block = bisect_right(self.edges, key) - 1
        return self._ranks[block] + self._read_count(self.edges[block], key)

    def _read_count(self, start: bytes, end: bytes) -> int:
        if start == end:
            return 0
        try:
            sizes = [len(packed) for _, packed in self._counted.items(start, end)]
        except StorageError as error:
            raise self.failed(error) from None
        # An engine also reads the record after the range, which is about as large as the others in its block.
        self.read_bytes += sum(sizes) + max(sizes, default=0)
        return len(sizes)


class BlockMaker:
    """Divides records, which are added in order, into blocks.

    :ivar blocks: the result so far.
    """

    def __init__(self) -> None:
        self._sizes, self._largest = {b"": 0}, dict[bytes, int]()
        self._first = b""  # of the last block
        self.blocks = Blocks(self._sizes, self._largest)

    def add(self, first: bytes, keys: int, largest: int) -> None:
        """Add so many keys from ``first`` on, to the last block if it has room.

        :param largest: at least the size of their largest record, unless that is small.
        """
        if not keys:
            return
        size, both = self._sizes[self._first], max(largest, self._largest.get(self._first, 0))
        if size and (size + keys > BLOCK_KEYS or (size + keys) * both > BLOCK_BYTES):
            self._first, size = first, 0
        else:
            largest = both
        self._sizes[self._first] = size + keys
        if largest * BLOCK_KEYS > BLOCK_BYTES:
            self._largest[self._first] = largest


def large_records(changes: dict[bytes, bytes | None]) -> dict[bytes, int]:
    """Return the sizes of the packed records that may make a block exceed ``BLOCK_BYTES``."""
    small_bytes = BLOCK_BYTES // BLOCK_KEYS
    return {key: len(packed) for key, packed in changes.items() if packed and len(packed) > small_bytes}


def changed_blocks(blocks: Blocks, signs: dict[bytes, int], large: dict[bytes, int], table: EngineTable) -> Blocks:
    """Return the blocks after changes. Large blocks are split, and small ones joined.

    :param signs: 1 for each created key, and -1 for each deleted one.
    :param large: :func:`large_records` of the changes.
    :param table: has these changes.
    """
    firsts, sizes, largest = list(blocks.sizes), list(blocks.sizes.values()), dict(blocks.largest)
    for key in sorted(signs):
        sizes[bisect_right(firsts, key) - 1] += signs[key]
    for key, size_bytes in large.items():
        first = firsts[bisect_right(firsts, key) - 1]
        largest[first] = max(largest.get(first, 0), size_bytes)
    maker, bytes_left = BlockMaker(), _MEASURED_BYTES
    for first, size in zip(firsts, sizes, strict=True):
        bound = largest.get(first, 0)
        is_large = bytes_left > 0 if bound == UNMEASURED else size > 1 and size * bound >= 2 * BLOCK_BYTES
        if size >= 2 * BLOCK_KEYS or is_large:
            for key, packed in islice(table.items(first, None), size):
                maker.add(key, 1, len(packed))
                bytes_left -= len(packed) + _KEY_BYTES
        else:
            maker.add(first, size, bound)
    return maker.blocks
