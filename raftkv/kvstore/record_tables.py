"""The records by key: one dictionary for most stores, and many for a large one.

A dictionary grows by moving all its keys at once, which takes up to 40 ms at 175,000 keys. So a large store keeps the
keys that it has in its first dictionary, and spreads new ones over small ones. No key is ever moved between them.
"""

from collections.abc import Iterable, Iterator
from itertools import chain, cycle, repeat
from typing import Final

from raftkv.kvstore.digest import Record
from raftkv.kvstore.work_steps import shrink

FIRST_TABLE_KEYS: Final = 160_000  #: a dictionary grows at 87,382 keys, and again at 174,763
# A key's hash selects a slot. The small dictionaries have 8 to 15 slots each, so that they grow at different times.
_SLOT_COUNTS: Final = (*range(8, 16),) * 32
_SLOTS: Final = sum(_SLOT_COUNTS)


class RecordTable(dict[bytes, Record]):
    """A dictionary that the garbage collector can be made to ignore (``gc.freeze``).

    A full collection stops tracking a plain dictionary with such values, and the next write makes the collector track
    it again as a young object. Then each of the following collections would visit all records. A subclass of ``dict``
    is always tracked, so it stays frozen.
    """

    __slots__ = ()


class ShardedRecordTable:
    """Continues a :class:`RecordTable`, with the methods of ``dict`` that the records use.

    The order of its keys differs between processes.
    """

    __slots__ = ("_by_slot", "_first", "_tables", "_turns")

    def __init__(self, first: RecordTable) -> None:
        self._first = first
        self._tables = [first, *(RecordTable() for _ in _SLOT_COUNTS)]
        self._by_slot = [*chain.from_iterable(map(repeat, self._tables[1:], _SLOT_COUNTS))]
        self._turns = cycle(self._tables[1:])

    def __len__(self) -> int:
        return sum(map(len, self._tables))

    def __iter__(self) -> Iterator[bytes]:
        return chain.from_iterable(self._tables)

    def values(self) -> Iterator[Record]:
        """Yield all records."""
        return chain.from_iterable(map(RecordTable.values, self._tables))

    def get(self, key: bytes) -> Record | None:
        """Return the record of a key, or ``None``."""
        return self._by_slot[hash(key) % _SLOTS].get(key) or self._first.get(key)

    def __getitem__(self, key: bytes) -> Record:
        return self._by_slot[hash(key) % _SLOTS].get(key) or self._first[key]

    def __setitem__(self, key: bytes, record: Record) -> None:
        shard = self._by_slot[hash(key) % _SLOTS]
        (shard if key in shard or key not in self._first else self._first)[key] = record

    def __delitem__(self, key: bytes) -> None:
        if self._by_slot[hash(key) % _SLOTS].pop(key, None) is None:
            del self._first[key]

    def pop(self, key: bytes, default: None) -> Record | None:
        """Remove a key, and return its record."""
        return self._by_slot[hash(key) % _SLOTS].pop(key, None) or self._first.pop(key, default)

    def update(self, items: Iterable[tuple[bytes, Record]]) -> None:
        """Add keys, which must be absent; this is not checked."""
        by_slot = self._by_slot
        for key, record in items:
            by_slot[hash(key) % _SLOTS][key] = record

    def shrink_one(self) -> None:
        """Free the space of removed keys in the next one of the small dictionaries."""
        shrink(next(self._turns))

    def popitem(self) -> tuple[bytes, Record]:
        """Remove any key, to free the table in steps. It must not be written afterwards."""
        while not self._tables[-1]:
            self._tables.pop()
        return self._tables[-1].popitem()
