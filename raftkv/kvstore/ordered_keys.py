"""The keys of the store in order, for ranges and snapshots.

Keys are stored in blocks: sorted lists of some hundred keys each. A write does not change a block; it adds the key to a
list of changes beside it. When this list is long, or when the block is read, the changes are merged into the block by
sorting it, which is fast for sorted parts. So many writes share the cost of changing a block, and no step is longer
than one block. ``docs/decisions/key-value-model.md`` has the alternatives.

A snapshot reads the blocks themselves, and gets a copy of one only before that changes. The copy is a tuple, which the
garbage collector visits once; with a new list for each block, one collection would visit all keys.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from itertools import islice, pairwise, starmap
from operator import ge
from typing import Final

BLOCK_KEYS: Final = 512  #: average keys in a new block; it is split at twice this size
CHANGES_LIMIT: Final = 128  #: changes beside a block before they are merged
_SIZE_STRIDE: Final = 197  # any odd number visits all sizes
_FEW: Final = 16  # up to so many changes are inserted one by one, which is faster than sorting the block


def prefix_end(prefix: bytes) -> bytes | None:
    """Return the smallest key after all keys with this prefix, or ``None`` if there is no such key.

    So the range ``[prefix, prefix_end(prefix))`` contains exactly the keys with the prefix; ``None`` means no upper
    end.
    """
    stripped = prefix.rstrip(b"\xff")
    if not stripped:
        return None
    return stripped[:-1] + bytes((stripped[-1] + 1,))


class OrderedKeys:
    """A sorted set of keys with fast changes and without long pauses.

    All blocks have keys, except the only block of an empty set. Each ``key`` of block ``i`` and of its changes has
    ``separators[i] <= key < separators[i + 1]``; the first separator is ``b""``. A separator need not be in its block.
    """

    __slots__ = ("_blocks", "_changes", "_removals", "_separators", "_shared", "block_keys")

    def __init__(self) -> None:
        self.block_keys = BLOCK_KEYS  # at least 4; it may change at any time
        self._blocks: list[list[bytes]] = [[]]
        self._separators: list[bytes] = [b""]
        self._changes: list[list[bytes]] = [[]]  # for each block: the keys that were added or removed
        self._removals: set[bytes] = set()  # the removed keys in the changes of all blocks
        # By the id of each block that a snapshot has yet to read: it, its changes, and how many of these there were.
        self._shared: dict[int, tuple[Sequence[bytes], Sequence[bytes], int]] = {}

    @property
    def is_empty(self) -> bool:
        """Whether there are no keys."""
        # A first block with more keys than changes still has one.
        return len(self._blocks[0]) <= len(self._changes[0]) and not any(self.runs(b"", None))

    def add(self, key: bytes) -> None:
        """Add a key, which must be absent; this is not checked."""
        i = bisect_right(self._separators, key) - 1
        changes = self._changes[i]
        if self._removals and key in self._removals:
            self._own(i)
            self._removals.remove(key)
            changes.remove(key)
            return
        changes.append(key)
        if len(changes) >= CHANGES_LIMIT:
            self._merge(i)

    def remove(self, key: bytes) -> None:
        """Remove a key, which must be present; this is not checked."""
        i = bisect_right(self._separators, key) - 1
        changes = self._changes[i]
        if key in changes:
            self._own(i)
            changes.remove(key)
            return
        changes.append(key)
        self._removals.add(key)
        if len(changes) >= CHANGES_LIMIT:
            self._merge(i)

    def add_sorted(self, keys: list[bytes]) -> None:
        """Add absent keys, which are in order. Neighbours take a fraction of the time of :meth:`add`."""
        for i, part in self._by_block(keys, self.add):
            self._changes[i] = part
            self._merge(i)

    def remove_sorted(self, keys: list[bytes]) -> None:
        """Remove present keys, which are in order."""
        for i, part in self._by_block(keys, self.remove):
            block = self._own(i)
            start, stop = bisect_left(block, part[0]), bisect_right(block, part[-1])
            block[start:stop] = () if stop - start == len(part) else sorted({*block[start:stop]}.difference(part))
            self._merge(i)

    def _by_block(self, keys: list[bytes], single: Callable[[bytes], None]) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the index of each merged block with its part of sorted keys; pass small parts to ``single``."""
        start, separators = 0, self._separators
        while start < len(keys):
            i = bisect_right(separators, keys[start]) - 1
            stop = bisect_left(keys, separators[i + 1], start) if i + 1 < len(separators) else len(keys)
            if stop - start <= _FEW:
                for key in keys[start:stop]:
                    single(key)
            elif self._changes[i]:
                self._merge(i)  # may split or join the block
                continue
            else:
                yield i, keys[start:stop]
            start = stop

    def extend(self, keys: Sequence[bytes]) -> None:
        """Append sorted keys that are greater than all existing ones, to restore a snapshot.

        :raises ValueError: they are not in order.
        """
        i = self._last_merged_block(None)
        last = self._blocks[i]
        joined = [*last[-1:], *keys]
        if any(map(ge, joined, joined[1:])):
            before, key = next(pair for pair in pairwise(joined) if ge(*pair))
            raise ValueError(f"key {key!r} does not follow {before!r}")
        last = self._own(i)
        position = 0
        while position < len(keys):
            if len(last) >= self._new_block_keys():
                last = []
                self._insert_behind(len(self._blocks) - 1, last, keys[position])
            taken = keys[position : position + self._new_block_keys() - len(last)]
            last.extend(taken)
            position += len(taken)

    def runs(self, start: bytes, end: bytes | None) -> Iterator[list[bytes]]:
        """Yield the keys with ``start <= key``, and ``key < end`` unless it is ``None``, in order, as lists.

        The keys may change between two lists.
        """
        while True:
            i = self._merged_block_at(start)
            block = self._blocks[i]
            above = self._separators[i + 1] if i + 1 < len(self._separators) else None
            ends_here = above is None or (end is not None and end <= above)
            run = block[bisect_left(block, start) : bisect_left(block, end) if ends_here and end is not None else None]
            if run:
                yield run
            if ends_here or above is None:
                return
            start = above

    def runs_back(self, start: bytes, end: bytes | None) -> Iterator[list[bytes]]:
        """Yield the same keys from the last one to the first."""
        while True:
            i = self._last_merged_block(end)
            if i < 0:
                return
            block, floor = self._blocks[i], self._separators[i]
            run = block[bisect_left(block, start) : None if end is None else bisect_left(block, end)]
            if run:
                run.reverse()
                yield run
            if floor <= start:
                return
            end = floor

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in a range, as for :meth:`runs`."""
        if end is not None and end <= start:
            return 0
        if end is not None:
            self._merged_block_at(end)  # may split or join blocks, as the next line may; neither adds changes
        first = self._merged_block_at(start)
        offset = bisect_left(self._blocks[first], start)
        last = len(self._blocks) if end is None else bisect_right(self._separators, end) - 1
        whole = sum(map(len, islice(self._blocks, first, last)))
        for changes in islice(self._changes, first, last):
            whole += len(changes) - (2 * len(self._removals.intersection(changes)) if self._removals else 0)
        return whole - offset + (0 if end is None else bisect_left(self._blocks[last], end))

    def share(self) -> Iterator[list[bytes]]:
        """Return the current keys in order, as lists that are created when they are read.

        Later changes do not affect them until :meth:`unshare`.
        """
        pairs = zip(self._blocks, self._changes, strict=True)
        shared = self._shared = {id(block): (block, changes, len(changes)) for block, changes in pairs}
        return starmap(_changed, map(shared.pop, list(shared)))

    def unshare(self) -> None:
        """End the use of the lists from :meth:`share`."""
        self._shared = {}

    def drain(self) -> Iterator[list[bytes]]:
        """Yield all keys in order, as lists, and free them meanwhile. The set must not be used afterwards."""
        while self._blocks:
            self._merged_block_at(b"")
            del self._changes[0], self._separators[1:2]
            yield self._blocks.pop(0)

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` keys of a set that is no longer used; return whether more are left."""
        self._removals.clear()
        while self._blocks and limit > 0:
            limit -= len(self._blocks.pop()) + len(self._changes.pop()) or 1
        return bool(self._blocks)

    def _merged_block_at(self, key: bytes) -> int:
        """Return the index of the block for ``key``, after merging its changes."""
        while self._changes[i := bisect_right(self._separators, key) - 1]:
            self._merge(i)
        return i

    def _last_merged_block(self, end: bytes | None) -> int:
        """Return the index of the last block with keys before ``end`` (``None``: of all), after merging its changes; -1
        for none.
        """
        while (i := (len(self._blocks) if end is None else bisect_left(self._separators, end)) - 1) >= 0:
            if not self._changes[i]:
                break
            self._merge(i)
        return i

    def _own(self, i: int) -> list[bytes]:
        """Return block ``i``. This must precede each change of it, and of its changes except for appending."""
        block = self._blocks[i]
        if self._shared and (shared := self._shared.get(id(block))) and shared[0] is block:
            _, changes, count = shared
            self._shared[id(block)] = (tuple(block), tuple(changes), count)
        return block

    def _merge(self, i: int) -> None:
        """Merge the changes of a block into it. Split a large block, and join a small one with its neighbour."""
        changes, self._changes[i] = self._changes[i], []
        block = self._own(i)
        gone = self._removals.intersection(changes) if self._removals else ()
        if gone:
            self._removals -= gone
            block[:] = [key for key in block if key not in gone]
            changes = [key for key in changes if key not in gone]
        if len(changes) <= _FEW:
            for key in changes:
                insort(block, key)
        else:
            changes.sort()
            block += changes
            block.sort()
        if len(block) >= 2 * self.block_keys:
            self._split(i, block)
        elif len(block) < self.block_keys // 4 and len(self._blocks) > 1:
            self._join(i, block)

    def _split(self, i: int, block: list[bytes]) -> None:
        while len(block) >= 2 * self.block_keys:
            at = len(block) - self._new_block_keys()
            self._insert_behind(i, block[at:], block[at])
            del block[at:]

    def _new_block_keys(self) -> int:
        """Return a varying size. With evenly spread keys, equal blocks would all merge and split at the same time."""
        return self.block_keys // 2 + len(self._blocks) * _SIZE_STRIDE % self.block_keys

    def _insert_behind(self, i: int, block: list[bytes], separator: bytes) -> None:
        self._blocks.insert(i + 1, block)
        self._separators.insert(i + 1, separator)
        self._changes.insert(i + 1, [])

    def _join(self, i: int, block: list[bytes]) -> None:
        left = i - 1 if i > 0 else 0
        if block and len(self._blocks[left]) + len(self._blocks[left + 1]) > self.block_keys:
            return
        self._own(left).extend(self._blocks[left + 1])
        self._changes[left] += self._changes[left + 1]
        del self._blocks[left + 1], self._separators[left + 1], self._changes[left + 1]


def _changed(block: Sequence[bytes], changes: Sequence[bytes], count: int) -> list[bytes]:
    """Return the keys of a block with its first changes."""
    keys = [*block, *changes[:count]]
    if count:
        if removed := set(changes[:count]).intersection(block):
            keys = [key for key in keys if key not in removed]
        keys.sort()
    return keys
