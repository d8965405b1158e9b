"""Finds the watches that a change concerns, without looking at the others.

Most watches are for one key or a prefix, and are found in dictionaries: one lookup for the key, and one for each length
of a prefix. Other ranges are in a :class:`RangeTable`. Watches of the same keys and kinds of changes form a group,
which is found, and moved to another index, as a whole.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate, chain, takewhile
from operator import itemgetter
from typing import Any, Final

from raftkv.kvstore.revision_slots import slots_in
from raftkv.server.watching.watch import DELETES, KEY, PREFIX, PUTS, ServerWatch, Span

Bounds = tuple[bytes, bytes]  #: start and end; an end of ``b""`` is none, as everywhere

_COST_RATIO: Final = 4  # of moving a watch to looking up a change, and of that to comparing a watch's range
_BLOCK_RANGES: Final = 64  # a block with twice as many is split


class RangeTable[Held]:
    """Values by range: a dictionary that also finds all ranges that contain a key.

    The ranges are sorted by start, in blocks that know the largest end in them. A search begins with the first block
    in which a range reaches beyond the key, and looks into all such blocks up to the key.
    """

    __slots__ = ("_blocks", "_by_bounds", "_ends", "_firsts", "_furthest", "_reaches")

    def __init__(self) -> None:
        self._by_bounds: dict[Bounds, Held] = {}
        self._blocks: list[list[Bounds]] = []  # sorted, none of them empty
        self._firsts: list[Bounds] = []  # of each block
        self._reaches: list[bytes] = []  # of each block: the largest end, b"" where one has none
        self._ends: list[list[bytes]] = []  # of each block: _running_maximum() of its ends
        self._furthest: list[bytes] | None = None  # the same of the reaches; None after a change

    def __len__(self) -> int:
        return len(self._by_bounds)

    def get(self, bounds: Bounds) -> Held | None:
        """Return the value of a range; ``None`` if there is none."""
        return self._by_bounds.get(bounds)

    def set(self, bounds: Bounds, held: Held) -> None:
        """Set the value of a range."""
        if bounds not in self._by_bounds:
            self._furthest = None
            self._insert(bounds)
        self._by_bounds[bounds] = held

    def pop(self, bounds: Bounds) -> None:
        """Forget a range that is here.

        :raises KeyError: it is not.
        """
        del self._by_bounds[bounds]
        self._furthest = None
        position = bisect_right(self._firsts, bounds) - 1
        block = self._blocks[position]
        del block[bisect_left(block, bounds)]
        if block:
            self._update_block(position)
        else:
            del self._blocks[position], self._firsts[position], self._reaches[position], self._ends[position]

    def values(self) -> Iterator[Held]:
        """Yield all values."""
        return iter(self._by_bounds.values())

    def holding(self, key: bytes) -> Iterator[Held]:
        """Yield the values of all ranges that contain a key, in the order of their starts."""
        by_bounds = self._by_bounds
        if self._furthest is None:
            self._furthest = _running_maximum(self._reaches)
        for position in range(bisect_right(self._furthest, key), bisect_left(self._firsts, (key + b"\0", b""))):
            if b"" < self._reaches[position] <= key:
                continue
            for bounds in self._blocks[position][bisect_right(self._ends[position], key) :]:
                start, end = bounds
                if start > key:
                    break
                if not end or key < end:
                    yield by_bounds[bounds]

    def _insert(self, bounds: Bounds) -> None:
        if not self._blocks:
            self._blocks.append([bounds])
            self._firsts.append(bounds)
            self._reaches.append(bounds[1])
            self._ends.append(_running_maximum(self._reaches))
            return
        position = max(0, bisect_right(self._firsts, bounds) - 1)
        block = self._blocks[position]
        block.insert(bisect_left(block, bounds), bounds)
        if len(block) >= 2 * _BLOCK_RANGES:
            self._blocks[position : position + 1] = [block[:_BLOCK_RANGES], block[_BLOCK_RANGES:]]
            self._firsts.insert(position, bounds)
            self._reaches.insert(position, b"")
            self._ends.insert(position, [])
            self._update_block(position + 1)
        self._update_block(position)

    def _update_block(self, position: int) -> None:
        block = self._blocks[position]
        self._firsts[position] = block[0]
        ends = self._ends[position] = _running_maximum(map(itemgetter(1), block))
        self._reaches[position] = ends[-1] if len(ends) == len(block) else b""


def _running_maximum(ends: Iterable[bytes]) -> list[bytes]:
    """Return the largest end up to each one, until the first range without an end."""
    return list(accumulate(takewhile(bool, ends), max))


class Group:
    """Watches for the same keys and kinds of changes.

    :ivar watches: in the order in which they were added, which is the order of delivery.
    """

    __slots__ = ("span", "watches")

    def __init__(self, span: Span) -> None:
        self.span = span
        self.watches: dict[ServerWatch, None] = {}


_Groups = dict[int, Group]  # by kinds of change


class WatchIndex:
    """A set of watches that finds those that a change concerns.

    :ivar count: number of watches.
    """

    __slots__ = ("_by_key", "_by_prefix", "_by_range", "_lengths", "count")

    def __init__(self) -> None:
        self.count = 0
        self._by_key: dict[bytes, _Groups] = {}
        self._by_prefix: dict[bytes, _Groups] = {}
        self._lengths: dict[int, int] = {}  # sorted lengths of the prefixes, and the number of prefixes with each
        self._by_range: RangeTable[_Groups] = RangeTable()

    def __iter__(self) -> Iterator[ServerWatch]:
        for group in self.groups():
            yield from group.watches

    def groups(self) -> Iterator[Group]:
        for table in (self._by_key, self._by_prefix, self._by_range):
            for groups in table.values():
                yield from groups.values()

    def add(self, watch: ServerWatch) -> None:
        span = watch.span
        groups = self._find(span)
        group = groups.get(span.kinds) if groups is not None else None
        if group is None:
            group = Group(span)
            self._insert(group, groups)
        group.watches[watch] = None
        self.count += 1

    def discard(self, watch: ServerWatch) -> None:
        """Remove a watch if it is in the index."""
        span = watch.span
        groups = self._find(span)
        group = groups.get(span.kinds) if groups is not None else None
        if group is None or watch not in group.watches:
            return
        del group.watches[watch]
        self.count -= 1
        if not group.watches:
            self._remove(span)

    def take(self, group: Group) -> None:
        """Remove a group."""
        self.count -= len(group.watches)
        self._remove(group.span)

    def merge(self, group: Group) -> None:
        """Add a group, which must not be used afterwards: it may have become a part of this index."""
        groups = self._find(group.span)
        present = groups.get(group.span.kinds) if groups is not None else None
        self.count += len(group.watches)
        if present is None:
            self._insert(group, groups)
        else:
            present.watches.update(group.watches)

    def concerned(self, key: bytes, *, is_delete: bool) -> list[Group]:
        """Return the groups that a change concerns."""
        kind = DELETES if is_delete else PUTS
        found = []
        groups = self._by_key.get(key)
        if groups is not None:
            found = [group for group in groups.values() if group.span.kinds & kind]
        by_prefix, size = self._by_prefix, len(key)
        for length in self._lengths:
            if length > size:
                break
            groups = by_prefix.get(key[:length])
            if groups is not None:
                found += [group for group in groups.values() if group.span.kinds & kind]
        if self._by_range:
            found += [each for held in self._by_range.holding(key) for each in held.values() if each.span.kinds & kind]
        return found

    def possibly_concerned(self, blocks: Sequence[Sequence[Any]]) -> list[ServerWatch]:
        """Return the watches that the changes of a revision concern; also others, if excluding them would cost more.

        :param blocks: of the history. If there are several, each is sorted.
        """
        changes = sum(map(len, blocks)) // 3
        if len(blocks) > 1 and changes * _COST_RATIO > self.count:
            low, high = min([block[0] for block in blocks]), max([block[-3] for block in blocks])
            near = [each for each in self.groups() if each.span.start <= high and not b"" < each.span.end <= low]
            watches = [watch for group in near for watch in group.watches]
            if changes > len(watches) * _COST_RATIO:
                return watches
        groups: dict[Group, None] = {}
        matches = 0
        for key, record, _ in slots_in(chain.from_iterable(blocks)):
            if found := self.concerned(key, is_delete=record is None):
                groups.update(dict.fromkeys(found))
                matches += len(found) - 1
                if matches > self.count * _COST_RATIO**2:  # many different ranges contain the same keys
                    return [*self]
        return [watch for group in groups for watch in group.watches]

    # -- the tables --------------------------------------------------------------------------------------------------

    def _find(self, span: Span) -> _Groups | None:
        if span.table == KEY:
            return self._by_key.get(span.start)
        if span.table == PREFIX:
            return self._by_prefix.get(span.start)
        return self._by_range.get((span.start, span.end))

    def _insert(self, group: Group, groups: _Groups | None) -> None:
        span = group.span
        if groups is not None:
            groups[span.kinds] = group
        elif span.table == KEY:
            self._by_key[span.start] = {span.kinds: group}
        elif span.table == PREFIX:
            self._by_prefix[span.start] = {span.kinds: group}
            self._count_length(len(span.start), 1)
        else:
            self._by_range.set((span.start, span.end), {span.kinds: group})

    def _remove(self, span: Span) -> None:
        groups = self._find(span)
        if groups is None:
            raise KeyError(span)
        del groups[span.kinds]
        if groups:
            return
        if span.table == KEY:
            del self._by_key[span.start]
        elif span.table == PREFIX:
            del self._by_prefix[span.start]
            self._count_length(len(span.start), -1)
        else:
            self._by_range.pop((span.start, span.end))

    def _count_length(self, length: int, change: int) -> None:
        count = self._lengths.get(length, 0) + change
        if not count:
            del self._lengths[length]
        elif length in self._lengths:
            self._lengths[length] = count
        else:
            self._lengths = dict(sorted({**self._lengths, length: count}.items()))
