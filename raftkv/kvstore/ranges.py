"""Pages of a range, at the current revision or an earlier one.

For an earlier revision, the current and the deleted keys are merged in order, and the record of each key is looked up.
So the time for a page depends on the keys in it, not on the size of the range or the number of changes.
"""

import heapq
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import accumulate, islice
from operator import add, itemgetter
from typing import NamedTuple

from raftkv.kvstore.commands import BY_KEY
from raftkv.kvstore.digest import Record
from raftkv.kvstore.history import PastStates
from raftkv.kvstore.ordered_keys import prefix_end
from raftkv.kvstore.read_results import RangePage
from raftkv.kvstore.records import Records
from raftkv.kvstore.revision_slots import slots_in, value_bytes
from raftkv.kvstore.work_steps import Steps, WorkBudget

Item = tuple[bytes, Record]

NEXT_PAGE_SECONDS = 60.0  #: for which the leader keeps the revision of a page that is not the last

_FEW_KEYS = 8  # are read quickly, whatever their values
_CHANGES_AS_KEY = 8  # so many changes are counted in the time that a key is looked up,
_CHANGES_AS_LARGE_KEY = 1024  # or a key whose large value is read from the disk
_AFTER = b"\x00"  # appended to a key, it gives the next possible key


def _keys_ever(records: Records, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[bytes]:
    """Yield the current and the deleted keys of a range in order."""
    keys = records.keys(start, end, reverse=reverse)
    if records.tombstones.size:
        return heapq.merge(keys, records.tombstones.keys(start, end, reverse=reverse), reverse=reverse)
    return keys


def _looks(
    records: Records, start: bytes, end: bytes | None, revision: int, past: PastStates, *, reverse: bool
) -> Iterator[tuple[bytes, Record | None]]:
    """Yield the keys and records of a range in order; keys that exist only at other revisions have ``None``.

    Except at revision 0, nothing may change until all are read. Values of the history may be on disk.

    :param revision: one that was not compacted; 0 for the current state, with the changes of the current transaction.
    """
    if not revision:
        for key in records.keys(start, end, reverse=reverse):
            yield key, records.get(key)
        return
    states = past.states
    for key in _keys_ever(records, start, end, reverse=reverse):
        if key in states:
            past.hits += 1
            yield key, state if type(state := states[key]) is tuple else None
        else:
            yield key, records.find_at(key, revision, past)


def page(
    records: Records,
    start: bytes,
    end: bytes | None,
    limit: int,
    *,
    revision: int = 0,
    reverse: bool = False,
    max_bytes: int | None = None,
    max_looks: int | None = None,
    keys_only: bool = False,
) -> RangePage:
    """Return the first ``limit`` records of a range, or fewer if keys and values reach ``max_bytes``.

    :param max_looks: the largest number of keys to check, whether they existed at the revision or not; ``None`` for no
        limit. Large records that are read from the disk count as several.
    :param keys_only: the caller ignores the values, so they count only if an engine has to read them.
    """
    counts_values = not (keys_only and records.are_in_memory)
    if not revision:
        return _current_page(records, start, end, min(limit, max_looks or limit), reverse, max_bytes, counts_values)
    found: list[tuple[bytes, Record]] = []
    size_bytes = 0
    last, is_over, past = b"", _meter(records, max_looks), PastStates(records.history, revision)
    for looks, (key, record) in enumerate(_looks(records, start, end, revision, past, reverse=reverse)):
        if looks == max_looks or (is_over and looks and is_over()):
            return RangePage(found, [], last if reverse else key)
        if record is not None:
            if len(found) >= limit or (max_bytes is not None and size_bytes >= max_bytes):
                # Not the last checked key: which deleted keys remain in memory differs between nodes (B33).
                return RangePage(found, [], found[-1][0] if reverse else key)
            if type(record[0]) is not bytes:
                record = records.with_value(key, record)
            found.append((key, record))
            size_bytes += len(key) + (len(record[0]) if counts_values else 0)
        last = key
    return RangePage(found, [], None)


def _meter(records: Records, max_looks: int | None) -> Callable[[], bool] | None:
    """Return a function that returns whether the reads since this call took as long as ``max_looks`` keys."""
    if max_looks is None or not records.reads_much:
        return None
    end = records.read_work + max_looks
    return lambda: records.read_work >= end


def _current_page(
    records: Records,
    start: bytes,
    end: bytes | None,
    limit: int,
    reverse: bool,
    bytes_left: int | None,
    counts_values: bool,
) -> RangePage:
    """Return a page of the current state. For speed, built-in functions do the work for each record."""
    found: list[Item] = []
    for run in records.runs(start, end, reverse=reverse):
        before = len(found)
        for keys, values in records.portions(run[: limit - before]):
            if bytes_left is not None:
                lengths = map(len, keys)
                sizes = list(map(add, lengths, map(len, map(itemgetter(0), values))) if counts_values else lengths)
                if (size_bytes := sum(sizes)) >= bytes_left:
                    del keys[bisect_left(list(accumulate(sizes, initial=0)), bytes_left) :]
                bytes_left -= size_bytes
            found += zip(keys, values, strict=False)
            if bytes_left is not None and bytes_left <= 0:
                break
        if len(found) - before < len(run):
            return RangePage(found, [], found[-1][0] if reverse else run[len(found) - before])
    return RangePage(found, [], None)


class Selection(NamedTuple):
    """The order and the bounds of a sorted range; 0 for no bound.

    :ivar sort_by: ``BY_KEY``, or the position of a field in a record.
    """

    sort_by: int = BY_KEY
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0

    def has(self, record: Record) -> bool:
        """Return whether a record is within the bounds."""
        _, create_revision, mod_revision, _, _ = record
        return (
            self.min_mod_revision <= mod_revision
            and (not self.max_mod_revision or mod_revision <= self.max_mod_revision)
            and self.min_create_revision <= create_revision
            and (not self.max_create_revision or create_revision <= self.max_create_revision)
        )


class RecordSorter:
    """Sorts records by a field in portions, so that no call takes long. Equal fields keep their order.

    :param sort_by: the position of the field.
    :param wanted: how many of the first records are needed.
    :ivar count: of the records that it holds.
    """

    def __init__(self, sort_by: int, wanted: int, *, reverse: bool) -> None:
        self.count = 0
        self._key = lambda item: item[1][sort_by]
        self._wanted = wanted
        self._reverse = reverse
        self._runs: list[list[Item]] = []

    def add(self, portion: list[Item]) -> None:
        """Add the next records."""
        if portion:
            self._runs.append(sorted(portion, key=self._key, reverse=self._reverse))
            self.count += len(portion)

    def trim(self, size: int) -> Iterator[list[Item]]:
        """Discard records if most are not needed. Yields those that it keeps, ``size`` at a time."""
        if self.count > 2 * self._wanted:
            kept: list[Item] = []
            for portion in self.portions(size):
                kept += portion
                yield portion
            self._runs, self.count = [kept], len(kept)

    def portions(self, size: int) -> Iterator[list[Item]]:
        """Yield the needed records in order, ``size`` at a time."""
        merged = islice(heapq.merge(*self._runs, key=self._key, reverse=self._reverse), self._wanted)
        while portion := list(islice(merged, size)):
            yield portion


def folder_page(
    records: Records,
    start: bytes,
    end: bytes | None,
    limit: int,
    *,
    prefix: bytes,
    delimiter: bytes,
    revision: int = 0,
    reverse: bool = False,
    max_bytes: int | None = None,
    max_looks: int | None = None,
    keys_only: bool = False,
) -> RangePage:
    """Return the first ``limit`` records and folders of a range, one level below a prefix.

    A folder is returned once, and costs one lookup, however many keys it has.

    :param max_bytes: as for :func:`page`, including folders; likewise ``max_looks`` and ``keys_only``.
    """
    counts_values = not (keys_only and records.are_in_memory)
    found: list[tuple[bytes, Record]] = []
    folders: list[bytes] = []
    low, high = start, end
    size_bytes = looks = 0
    is_over, past = _meter(records, max_looks), PastStates(records.history, revision)
    while True:
        folder = None
        for key, record in _looks(records, low, high, revision, past, reverse=reverse):
            if looks == max_looks or (is_over and looks and is_over()):
                return RangePage(found, folders, key + _AFTER if reverse else key)
            looks += 1
            if record is None:
                continue
            folder = _folder_of(key, prefix, delimiter)
            if len(found) + len(folders) >= limit or (max_bytes is not None and size_bytes >= max_bytes):
                return RangePage(found, folders, key + _AFTER if reverse else key)
            size_bytes += len(folder or key) + (value_bytes(record) if counts_values and not folder else 0)
            if folder is not None:
                folders.append(folder)
                break
            found.append((key, records.with_value(key, record)))
        if folder is None:
            return RangePage(found, folders, None)
        if reverse:
            high = folder
        else:
            above = prefix_end(folder)
            if above is None:
                return RangePage(found, folders, None)
            low = above


def _folder_of(key: bytes, prefix: bytes, delimiter: bytes) -> bytes | None:
    if not key.startswith(prefix):
        return None
    at = key.find(delimiter, len(prefix))
    return None if at < 0 else key[: at + len(delimiter)]


def count(records: Records, start: bytes, end: bytes | None, revision: int, budget: WorkBudget) -> Steps[int]:
    """Return the number of keys in a range at a revision; 0 for the current one.

    It examines the changes since the revision or the keys of the range, whichever is less work. Entries may be applied
    between two steps, but the caller has to stop if they compact the revision.
    """
    if revision:
        yield from records.history.load_after(revision, budget)
    found = records.count(start, end)
    if not revision or revision >= records.revision + records.is_open:
        return found
    keys = found + records.tombstones.count(start, end)
    changes_left = keys * (_CHANGES_AS_LARGE_KEY if records.reads_much and found > _FEW_KEYS else _CHANGES_AS_KEY)
    if records.history.changes_known_after(revision) <= changes_left:
        for block in records.blocks_after(revision):
            changes_left -= (changes := len(block) // 3)
            if changes_left < 0:
                break
            only_overwrites = all(block[1::3]) and {*map(type, block[2::3])} == {tuple}
            for key, new, old in () if only_overwrites else slots_in(block):
                if (new is None or type(old) is not tuple) and start <= key and (end is None or key < end):
                    found += 1 if new is None else -1
            yield from budget.spend(1 + changes // _CHANGES_AS_KEY)
        else:
            return found
    found = 0
    place: bytes | None = start
    while place is not None:
        budget.note_reads(records.read_work)
        size = max(budget.left, budget.portion_keys)  # an engine reads ahead, which is lost at the end of a portion
        existing, place = _count_portion(records, place, end, size, revision)
        found += existing
        budget.left -= min(size, keys)
        yield from budget.spend_reads(records.read_work)
    return found


def _count_portion(
    records: Records, start: bytes, end: bytes | None, size: int, revision: int
) -> tuple[int, bytes | None]:
    """Return how many of the first ``size`` keys of a range existed at a revision, and the next key."""
    found, is_over = 0, _meter(records, size)
    for looks, key in enumerate(_keys_ever(records, start, end, reverse=False)):
        if looks == size or (is_over and looks and is_over()):
            return found, key
        record = records.get(key)
        # A key has existed ever since its create revision, so its versions need not be visited.
        found += (record is not None and record[1] <= revision) or records.find_at(key, revision) is not None
    return found, None
