"""The records in a table of an engine, as the base of an overlay."""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections.abc import Callable, Iterable
from itertools import accumulate, islice
from typing import Final

from msgpack import Packer, unpackb

from raftkv.engine.engine_interface import EngineTable
from raftkv.errors import StorageError
from raftkv.kvstore.digest import Record

BLOCK_KEYS: Final = 128  #: keys in a new block; it is split at twice this size
_RUN_BYTES: Final = 256 * 1024
_MAX_PREFETCHED_KEYS: Final = 16384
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


class TableBase:
    """A :class:`~raftkv.kvstore.overlay.RecordBase`.

    Engines count keys only by reading them. So the keys are divided into blocks of known sizes, and a count reads at
    most two blocks.

    :param blocks: chunks with the first key and the size of each block. The first one begins at ``b""``.
    :ivar failed: called with each error of the table; returns the error to raise.
    """

    def __init__(self, table: EngineTable, blocks: Iterable[bytes]) -> None:
        self.failed: Callable[[StorageError], Exception] = lambda error: error
        self.can_prefetch = table.reads_in_parallel
        self._table = table
        self._firsts: list[bytes] = []
        self._ranks = [0]  # number of keys before each block, and of all keys
        for chunk in blocks:
            _, firsts, sizes = unpackb(chunk)
            self._firsts += firsts
            self._ranks += accumulate(sizes, initial=self._ranks.pop())
        self._prefetched: dict[bytes, _Prefetch] = {}
        self._last_run: dict[bytes, bytes] = {}  # a range asks for the record of each key that it gets

    def __len__(self) -> int:
        return self._ranks[-1]

    def prefetch(self, keys: list[bytes]) -> Callable[[], object]:
        """Expect reads of some keys; return a function with which another thread may read them in advance."""
        if len(self._prefetched) >= _MAX_PREFETCHED_KEYS:
            self._prefetched.clear()  # their entries were replaced, or are applied much later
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
        return None if packed is None else unpackb(packed, use_list=False)

    def run(self, start: bytes, end: bytes | None, limit: int, *, reverse: bool) -> tuple[list[bytes], bool]:
        found = self._last_run = {}
        size_bytes = 0
        try:
            for key, packed in islice(self._table.items(start, end, reverse=reverse), limit):
                found[key] = packed
                size_bytes += len(packed)
                if size_bytes >= _RUN_BYTES:
                    return list(found), True
        except StorageError as error:
            raise self.failed(error) from None
        return list(found), len(found) == limit

    def count(self, start: bytes, end: bytes | None) -> int:
        if end is None:
            return len(self) - self._rank(start)
        if bisect_right(self._firsts, end) <= bisect_right(self._firsts, start):
            return self._read_count(start, end)
        return self._rank(end) - self._rank(start)

    def _rank(self, key: bytes) -> int:
        block = bisect_right(self._firsts, key) - 1
        return self._ranks[block] + self._read_count(self._firsts[block], key)

    def _read_count(self, start: bytes, end: bytes) -> int:
        try:
            return sum(1 for _ in self._table.items(start, end))
        except StorageError as error:
            raise self.failed(error) from None


def changed_blocks(blocks: dict[bytes, int], signs: dict[bytes, int], table: EngineTable) -> dict[bytes, int]:
    """Return the size of each block by its first key, after changes. Large blocks are split, and small ones joined.

    :param signs: 1 for each created key, and -1 for each deleted one.
    :param table: has these changes.
    """
    firsts, sizes = list(blocks), list(blocks.values())
    for key in sorted(signs):
        sizes[bisect_right(firsts, key) - 1] += signs[key]
    changed: dict[bytes, int] = {}
    last = b""
    for first, size in zip(firsts, sizes, strict=True):
        if changed and changed[last] + size <= BLOCK_KEYS:
            changed[last] += size
            continue
        last, left = first, size
        if size >= 2 * BLOCK_KEYS:
            for key, _ in islice(table.items(first, None), BLOCK_KEYS, size, BLOCK_KEYS):
                changed[last] = BLOCK_KEYS
                last, left = key, left - BLOCK_KEYS
        changed[last] = left
    return changed
