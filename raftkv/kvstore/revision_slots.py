"""How the changes of one revision are kept in memory, from none to millions.

Several changes form a block: a flat tuple with three elements for each one. The garbage collector stops tracking such
tuples. A large revision has many blocks, so that it is searched, shared with a snapshot and freed without a pause.

With a storage engine, a record in a slot may have the length of a large value in place of the value, see
``docs/decisions/engine-commits.md``.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from itertools import chain, compress, count, islice, pairwise
from operator import ge, itemgetter, not_
from typing import Any, Final

from raftkv.kvstore.digest import Record
from raftkv.kvstore.work_steps import PORTION_KEYS

#: The previous state of a key: a record, the revision that deleted it, or ``None`` if it is unknown.
Previous = Record | int | None

#: A change of one key: the key, its new record (``None`` if it was deleted), and its previous state.
Slot = tuple[bytes, Record | None, Previous]

Block = tuple[Any, ...]

RECORD_BYTES: Final = 250  #: memory of the objects of a past record, without the bytes of its key and value
LARGE_VALUE_BYTES: Final = 1024  #: from this length on, an engine leaves a value of the history on disk
_TOMBSTONE_BYTES: Final = 100


def value_bytes(record: tuple[Any, ...]) -> int:
    """Return the length of a record's value, also if that is on disk."""
    value: bytes | int = record[0]
    return value if isinstance(value, int) else len(value)


def is_on_disk(state: Previous) -> bool:
    """Return whether a part of a slot is a record without its value."""
    return type(state) is tuple and type(state[0]) is not bytes


def without_value(state: Any, large_bytes: int) -> Any:
    """Return a part of a slot; if it is a record with a large value, with the length in place of the value."""
    if type(state) is tuple and type(value := state[0]) is bytes and len(value) >= large_bytes:
        return (len(value), *state[1:])
    return state


def without_previous(block: Block) -> Block:
    """Return a block whose previous records are blank: they have no value, and the mod revision 0.

    They keep the fields that readers of a snapshot compare with the new record.
    """
    parts = list(block)
    parts[2::3] = [(b"", old[1], 0, old[3], 0) if type(old) is tuple else old for old in block[2::3]]
    return tuple(parts)


def replaced_bytes(parts: Sequence[Any]) -> int:
    """Return the size of the previous values in a block, or in a segment of the history."""
    try:
        size_bytes = sum(map(len, map(itemgetter(0), filter(None, parts[2::3]))))
    except TypeError:  # a value is on disk, or a key was deleted before; this is three times slower
        size_bytes = sum([value_bytes(old) for old in parts[2::3] if type(old) is tuple])
    if not all(parts[1::3]):
        for stored in _nested(parts):
            size_bytes += stored.replaced_bytes if type(stored) is LargeRevision else replaced_bytes(stored)
    return size_bytes


def put_count(parts: Sequence[Any]) -> int:
    """Return the number of new records in a block, or in a segment of the history."""
    records = parts[1::3]
    if all(records):
        return len(records)
    nested = [each.put_count if type(each) is LargeRevision else put_count(each) for each in _nested(parts)]
    return len(records) - records.count(None) + sum(nested)


def object_bytes(parts: Sequence[Any]) -> int:
    """Return the memory of their previous records and tombstones, without :func:`replaced_bytes`."""
    size_bytes = RECORD_BYTES * [*map(type, parts[2::3])].count(tuple)
    for stored in () if all(parts[1::3]) else compress(parts[::3], map(not_, parts[1::3])):
        if type(stored) is bytes:
            size_bytes += _TOMBSTONE_BYTES + len(stored)
        else:
            size_bytes += stored.object_bytes if type(stored) is LargeRevision else object_bytes(stored)
    return size_bytes


def retained_bytes(parts: Sequence[Any]) -> int:
    """Return the memory that compacting them frees; values on disk count, too."""
    return replaced_bytes(parts) + object_bytes(parts)


def deleted_bytes(parts: Sequence[Any]) -> int:
    """Return the memory of the records that they have deleted, on a node with an engine."""
    size_bytes = 0
    for stored, record, old in () if all(parts[1::3]) else zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        if type(stored) is not bytes:
            size_bytes += stored.deleted_bytes if type(stored) is LargeRevision else deleted_bytes(stored)
        elif record is None:
            is_small = type(old) is tuple and type(old[0]) is bytes and len(old[0]) < LARGE_VALUE_BYTES
            size_bytes += RECORD_BYTES + _TOMBSTONE_BYTES + len(stored) + (len(old[0]) if is_small else 0)
    return size_bytes


def _nested(parts: Sequence[Any]) -> list[Any]:
    """Return the blocks and large revisions that stand in place of keys."""
    return [stored for stored in parts[::3] if type(stored) is not bytes]


def slots_in(parts: Iterable[Any]) -> Iterator[Slot]:
    """Yield the slots of a block, or of any other flat sequence."""
    each = iter(parts)
    return zip(each, each, each, strict=True)


def sorted_blocks(slots: Sequence[Slot]) -> list[Block]:
    """Return slots as blocks, in their order. A new block begins when a key is less than the previous one."""
    parts: Block = tuple(chain.from_iterable(slots))
    keys = parts[::3]
    edges = sorted({*range(0, len(keys), PORTION_KEYS), *compress(count(1), map(ge, keys, keys[1:])), len(keys)})
    return [parts[3 * start : 3 * stop] for start, stop in pairwise(edges)]


class LargeRevision:
    """The slots of a revision in sorted blocks. Its keys do not change after it was added to the history.

    Ranges and leases delete their keys in order, so the blocks form a few ascending runs, which are bisected.

    :ivar blocks: only for reading.
    :ivar replaced_bytes: the result of that function for all blocks; likewise ``object_bytes``, ``deleted_bytes`` and
        ``put_count``.
    """

    __slots__ = (
        *("_firsts", "_offsets", "_runs", "blocks"),
        *("deleted_bytes", "object_bytes", "put_count", "replaced_bytes"),
    )

    def __init__(self, blocks: Iterable[Block] = ()) -> None:
        self.blocks: list[Block] = []
        self.replaced_bytes = self.object_bytes = self.deleted_bytes = self.put_count = 0
        self._firsts: list[bytes] = []  # the first key of each block
        self._offsets = [0]  # number of slots before each block, and of all slots
        self._runs: list[range] = []  # of blocks, the longest first; empty until the next search
        self.extend(blocks)

    def __len__(self) -> int:
        return self._offsets[-1]

    def extend(self, blocks: Iterable[Block]) -> None:
        """Append blocks of :func:`sorted_blocks`."""
        for block in blocks:
            self.blocks.append(block)
            self._count(block, 1)
            self._firsts.append(block[0])
            self._offsets.append(self._offsets[-1] + len(block) // 3)
        self._runs = []

    def pop(self) -> Block:
        """Remove the last block, and return it."""
        del self._firsts[-1], self._offsets[-1]
        self._runs = []
        self._count(self.blocks[-1], -1)
        return self.blocks.pop()

    def _count(self, block: Block, sign: int) -> None:
        self.replaced_bytes += sign * replaced_bytes(block)
        self.object_bytes += sign * object_bytes(block)
        self.deleted_bytes += sign * deleted_bytes(block)
        self.put_count += sign * put_count(block)

    def copy(self) -> LargeRevision:
        """Return a revision whose blocks can be replaced without an effect on this one."""
        twin = copy(self)
        twin.blocks = self.blocks.copy()
        return twin

    def slots(self, start: int = 0) -> Iterator[Slot]:
        """Yield the slots in order, except the first ``start``."""
        first = bisect_right(self._offsets, start) - 1
        blocks = map(self.blocks.__getitem__, range(first, len(self.blocks)))
        return islice(slots_in(chain.from_iterable(blocks)), start - self._offsets[first], None)

    def find(self, key: bytes) -> Slot | None:
        """Return the slot of a key, or ``None``."""
        blocks, firsts = self.blocks, self._firsts
        if not self._runs:
            edges = [0, *[i for i in range(1, len(blocks)) if firsts[i] < blocks[i - 1][-3]], len(blocks)]
            self._runs = sorted([range(*pair) for pair in pairwise(edges)], key=len, reverse=True)
        for run in self._runs:
            i = bisect_right(firsts, key, run.start, run.stop) - 1
            if i >= run.start and key <= (block := blocks[i])[-3]:
                place = 3 * bisect_left(range(0, len(block), 3), key, key=block.__getitem__)
                if block[place] == key:
                    return block[place : place + 3]
        return None


def stored_revision(slots: Sequence[Slot]) -> Block:
    """Return the three elements of a revision in a segment of the history; for up to some thousand slots."""
    if len(slots) == 1:
        return slots[0]
    if len(slots) > PORTION_KEYS:
        return (LargeRevision(sorted_blocks(slots)), None, None)
    return (tuple(chain.from_iterable(slots)), None, None)


def blocks_of(stored: Sequence[Any]) -> Sequence[Sequence[Any]]:
    """Return the blocks of a revision, given its three elements in a segment."""
    first = stored[0]
    return first.blocks if type(first) is LargeRevision else (first if type(first) is tuple else stored,)


def growth_of(slots: Iterable[Slot]) -> tuple[int, int]:
    """Return how many keys some changes add, and how many bytes of keys and values; both may be negative."""
    keys = size_bytes = 0
    for key, new, old in slots:
        if new is not None:
            keys += 1
            size_bytes += len(key) + len(new[0])
        if type(old) is tuple:
            keys -= 1
            size_bytes -= len(key) + value_bytes(old)
    return keys, size_bytes
