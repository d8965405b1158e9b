"""The Raft log of one node: the entries in memory, the terms of all entries, and how much of the log is on disk.

Only the end of the log is in memory. The driver reads older entries from the disk on request
(:class:`~raftkv.raft.ready.EntriesWanted`).
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.errors import InvariantViolation
from raftkv.raft.messages import Entry

ENTRY_OVERHEAD_BYTES = 32  #: added to the payload of an entry, so that many empty entries have a size, too
UNBOUNDED = 1 << 62  #: bytes; for a cache without a limit
SPARE_CACHE_DIVISOR = 16  #: entries that no member needs fill at most the cache divided by this
_FREED_AT_ONCE = 1000  # discarded entries that each append frees, since freeing all at once would be a pause


def entry_size(entry: Entry) -> int:
    """Return the size of an entry for all limits."""
    return len(entry.payload) + ENTRY_OVERHEAD_BYTES


class Log:
    """A contiguous sequence of entries that starts after the compacted ones.

    Writes complete in order, but entries may be truncated while a write is in progress. Then the index that the write
    makes stable is reduced. Comparing (index, term) instead would be wrong: an entry can be truncated and appended
    again while its first write is still pending.

    :ivar last_index: index of the last entry, or of the last compacted one if there are none.
    :ivar snapshot_index: last index in our newest snapshot; 0 without one.
    :ivar written_index: last index that was passed to the disk.
    :ivar stable_index: last index that is on our own disk.
    :ivar cached_index: index of the first entry in memory; after ``last_index`` if there are none. Entries before it
        are only on disk, so it is never larger than ``stable_index + 1``.
    :ivar term_at: returns the term of an entry, also of the one before the first; ``None`` if it is unknown.
    """

    def __init__(
        self,
        *,
        entries: Sequence[Entry] = (),
        previous_index: int = 0,
        previous_term: int = 0,
        snapshot_index: int = 0,
        on_disk: TermRuns | None = None,
        cache_bytes: int = UNBOUNDED,
    ) -> None:
        """Start with the recovered log.

        :param entries: contiguous, the first at ``previous_index + 1``.
        :param previous_index: index of the entry before the first one; 0 for none.
        :param previous_term: term of that entry; 0 for none.
        :param on_disk: terms of earlier entries that stay on disk, up to ``previous_index``.
        :param cache_bytes: limit for the entries in memory. Entries that are not stable or not committed may exceed it.
        """
        self._terms = on_disk.copy() if on_disk is not None else TermRuns(previous_index, previous_term)
        if self._terms.last_index != previous_index or self._terms.last_term != previous_term:
            raise InvariantViolation(f"entry {previous_index + 1} cannot follow entry {self._terms.last_index}")
        self.term_at = self._terms.term_at
        self._entries: list[Entry] = []
        self._cache_bytes = cache_bytes
        self._spare_bytes = cache_bytes // SPARE_CACHE_DIVISOR
        self._cached_bytes = 0
        self._discarded: list[Entry] = []  # not freed yet
        self.last_index = previous_index
        self.cached_index = previous_index + 1
        self.snapshot_index = snapshot_index
        self.append(entries)
        self.stable_index = self.written_index = self.last_index
        self._pending: deque[tuple[int, int]] = deque()  # (write id, index that is stable after this write)

    @property
    def first_index(self) -> int:
        """Index of the first entry that is not compacted; ``last_index + 1`` if there is none."""
        return self._terms.previous_index + 1

    @property
    def last_term(self) -> int:
        """Term of the entry at ``last_index``; 0 for an empty log."""
        return self._terms.last_term

    def slice(self, start: int, stop: int, max_bytes: int) -> tuple[Entry, ...]:
        """Return entries with ``start <= index < stop``: as many as fit into ``max_bytes``, but at least one.

        :raises InvariantViolation: the first one is not in memory.
        """
        if start < self.cached_index:
            raise InvariantViolation(f"entry {start} is not in memory; {self.first_index=}, {self.cached_index=}")
        begin = start - self.cached_index
        if stop == start + 1:
            return tuple(self._entries[begin : begin + 1])
        end = min(stop - self.cached_index, len(self._entries))
        remaining_bytes = max_bytes
        for position in range(begin, end):
            remaining_bytes -= entry_size(self._entries[position])
            if remaining_bytes < 0:
                end = max(position, begin + 1)
                break
        return tuple(self._entries[begin:end])

    def size_between(self, start: int, stop: int) -> int:
        """Return the bytes of the entries with ``start <= index < stop`` that are in memory."""
        return sum(map(entry_size, self._entries[max(start - self.cached_index, 0) : max(stop - self.cached_index, 0)]))

    def last_index_of_term(self, term: int, *, not_after: int) -> int:
        """Return the last index up to ``not_after`` whose term is at most ``term`` (end of section 5.3).

        So both sides of a conflict can skip all entries of a term at once. If ``not_after`` is before the first entry,
        it is returned itself.
        """
        if not_after < self._terms.previous_index:
            return not_after
        return self._terms.last_index_of_term(term, not_after=not_after)

    # -- changes ---------------------------------------------------------------------------------------------------

    def append(self, entries: Sequence[Entry]) -> int:
        """Append entries.

        :return: their size in bytes.
        :raises InvariantViolation: they do not follow it.
        """
        index, size_bytes = self.last_index, 0
        for entry in entries:
            index += 1
            if entry.index != index:
                raise InvariantViolation(f"entry {entry.index} cannot follow entry {index - 1}")
            self._terms.append(entry.term)
            size_bytes += entry_size(entry)
        self._entries.extend(entries)
        self.last_index = index
        self._cached_bytes += size_bytes
        if self._discarded:
            del self._discarded[-_FREED_AT_ONCE:]
        return size_bytes

    def truncate_from(self, index: int) -> None:
        """Remove the entry at ``index`` and all after it."""
        if not self.first_index <= index <= self.last_index:
            raise InvariantViolation(f"cannot truncate at {index} a log of [{self.first_index}, {self.last_index}]")
        self._terms.truncate_from(index)
        self.last_index = index - 1
        self._cached_bytes -= self.size_between(index, self.cached_index + len(self._entries))
        del self._entries[max(index - self.cached_index, 0) :]
        self.cached_index = min(self.cached_index, index)
        self.written_index = min(self.written_index, index - 1)
        self._clamp_stable(index - 1)

    def restore(self, index: int, term: int) -> None:
        """Discard all entries, since a snapshot up to ``index`` replaces them (section 7)."""
        # Entries that earlier writes have brought or will bring to the disk are no longer part of the log.
        self._clamp_stable(min(self.stable_index, index))
        self._discard(len(self._entries))
        self._terms.reset(index, term)
        self.last_index = index
        self.cached_index = index + 1
        self.written_index = index
        self.snapshot_index = index

    def compact(self, index: int) -> None:
        """Discard the entries up to and including ``index``; a snapshot must include them."""
        if index > min(self.snapshot_index, self.last_index):
            raise InvariantViolation(f"cannot compact to {index}: the snapshot ends at {self.snapshot_index}")
        if index < self.first_index:
            return
        self._terms.forget_through(index)
        dropped = index + 1 - self.cached_index
        if dropped > 0:
            self._cached_bytes -= sum(map(entry_size, self._entries[:dropped]))
            del self._entries[:dropped]
            self.cached_index = index + 1

    @property
    def exceeds_spare_cache(self) -> bool:
        """Whether :meth:`trim` may have something to discard; cheap."""
        return self._cached_bytes > self._spare_bytes

    def trim(self, index: int, unneeded_index: int = 0) -> None:
        """Discard the oldest entries in memory if they exceed the limit; they remain on disk.

        :param index: the last one that may go. Entries that are not stable stay in any case.
        :param unneeded_index: entries up to this one are applied and need not be sent, so fewer of them are kept.
        """
        # Discard many at once, since moving the remaining entries costs more than discarding a few.
        spare_bytes = self._spare_bytes
        if self._cached_bytes > spare_bytes and unneeded_index >= self.cached_index:
            self._shrink(min(index, unneeded_index), spare_bytes - spare_bytes // 8)
        if self._cached_bytes > self._cache_bytes + spare_bytes:
            self._shrink(index, self._cache_bytes)

    def _shrink(self, index: int, size_bytes: int) -> None:
        excess = self._cached_bytes - size_bytes
        limit = min(index, self.stable_index) + 1 - self.cached_index
        count = 0
        while count < limit and excess > 0:
            excess -= entry_size(self._entries[count])
            count += 1
        self.cached_index += count
        self._discard(count)

    def _discard(self, count: int) -> None:
        """Remove the first ``count`` entries from memory; they are freed in portions."""
        gone = self._entries[:count]
        del self._entries[:count]
        self._cached_bytes -= sum(map(entry_size, gone))
        self._discarded.extend(gone)

    # -- the disk --------------------------------------------------------------------------------------------------

    def unwritten(self) -> tuple[Entry, ...]:
        """Return the entries that were not passed to the disk yet."""
        return tuple(self._entries[self.written_index + 1 - self.cached_index :])

    def take_unwritten(self) -> tuple[Entry, ...]:
        """Return the entries that were not passed to the disk yet, and mark them as passed."""
        entries = self.unwritten()
        self.written_index = self.last_index
        return entries

    def write_pending(self, write_id: int) -> None:
        """Note that everything passed to the disk so far is stable after this write."""
        self._pending.append((write_id, self.written_index))

    def write_done(self, write_id: int) -> None:
        """Note that this write and those before it are complete."""
        while self._pending and self._pending[0][0] <= write_id:
            self.stable_index = self._pending.popleft()[1]

    def _clamp_stable(self, index: int) -> None:
        self.stable_index = min(self.stable_index, index)
        self._pending = deque((write_id, min(stable, index)) for write_id, stable in self._pending)


class TermRuns:
    """The terms of contiguous entries, and of the entry before them.

    Terms never decrease along a log, so it is sufficient to store where each term begins.

    :ivar previous_index: index of the entry before the first one; 0 for none. Its term is ``previous_term``.
    :ivar last_index: index of the last entry; ``previous_index`` if there is none.
    """

    __slots__ = ("_firsts", "_terms", "last_index", "previous_index", "previous_term")

    def __init__(self, previous_index: int = 0, previous_term: int = 0) -> None:
        self._firsts: list[int] = []  # index of the first entry of each term in ``_terms``
        self._terms: list[int] = []
        self.reset(previous_index, previous_term)

    @property
    def last_term(self) -> int:
        """Term of the entry at ``last_index``."""
        return self._terms[-1] if self._terms else self.previous_term

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry, also of the one before the first; ``None`` if it is unknown."""
        if index <= self.previous_index or index > self.last_index:
            return self.previous_term if index == self.previous_index else None
        if index >= self._firsts[-1]:  # nearly always
            return self._terms[-1]
        return self._terms[bisect_right(self._firsts, index) - 1]

    def append(self, term: int) -> None:
        """Append an entry."""
        self.last_index += 1
        if not self._terms or self._terms[-1] != term:
            self._firsts.append(self.last_index)
            self._terms.append(term)

    def truncate_from(self, index: int) -> None:
        """Remove the entry at ``index``, which exists, and all after it."""
        self.last_index = index - 1
        while self._firsts and self._firsts[-1] >= index:
            self._firsts.pop()
            self._terms.pop()

    def forget_through(self, index: int) -> None:
        """Discard the entries up to and including ``index``, which exists."""
        self.previous_term = self.term_at(index) or 0
        self.previous_index = index
        if index == self.last_index:
            self._firsts.clear()
            self._terms.clear()
            return
        run = bisect_right(self._firsts, index + 1) - 1
        del self._firsts[:run], self._terms[:run]
        self._firsts[0] = index + 1

    def reset(self, index: int, term: int) -> None:
        """Discard all entries; the next one follows ``index``, which has ``term``."""
        self.previous_index = self.last_index = index
        self.previous_term = term
        self._firsts.clear()
        self._terms.clear()

    def last_index_of_term(self, term: int, *, not_after: int) -> int:
        """Return the last index from ``previous_index`` to ``not_after`` whose term is at most ``term``.

        :return: ``previous_index - 1`` if there is none, but at least 0.
        """
        not_after = min(not_after, self.last_index)
        run = bisect_right(self._terms, term)
        if run == 0 and self.previous_term > term:
            return max(self.previous_index - 1, 0)
        before_next = self._firsts[run] - 1 if run < len(self._firsts) else self.last_index
        return max(min(before_next, not_after), self.previous_index)

    def copy(self) -> TermRuns:
        """Return an independent copy."""
        copied = TermRuns(self.previous_index, self.previous_term)
        copied._firsts, copied._terms = list(self._firsts), list(self._terms)
        copied.last_index = self.last_index
        return copied


@dataclass(frozen=True, slots=True, kw_only=True)
class OnDisk:
    """The first part of a log, which is not loaded into memory at a start.

    :ivar terms: terms of its entries; must not be changed.
    :ivar configurations: its entries that contain a configuration, in order.
    """

    terms: TermRuns
    configurations: Sequence[Entry] = ()
