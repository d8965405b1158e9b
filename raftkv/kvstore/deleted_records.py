"""Follows the memory of the deleted records in a history, as a node with a storage engine holds them.

It is not part of the state, and does its work when it is asked. So a cluster without an engine pays nothing for it.
"""

from bisect import bisect_left
from collections.abc import Callable

from raftkv.kvstore.store import Store


class DeletedRecords:
    """The running total of the deleted records, by revision.

    :param store: returns the current state.
    """

    def __init__(self, store: Callable[[], Store]) -> None:
        self._store = store
        self._history_id = 0  # a reference would keep a replaced state in memory
        self._counted = range(0)  # the revisions of the history at the last look
        self._revisions: list[int] = []  # those that have deleted keys
        self._totals = [0]  # before each of them, and after the last one

    @property
    def size_bytes(self) -> int:
        """The memory of those that are not compacted."""
        self._follow()
        return self._totals[-1] - self._totals[0]

    @property
    def compacted_bytes(self) -> int:
        """The total of those that were compacted; it never decreases."""
        self._follow()
        return self._totals[0]

    def first_within(self, size_bytes: int) -> int:
        """Return the oldest revision from which on they take at most so much; it may be the next one. 0 for all."""
        revision, _ = self.last_beyond(size_bytes)
        return revision and revision + 1

    def last_beyond(self, size_bytes: int) -> tuple[int, int]:
        """Return the newest revision from which on they take more than this, and its own memory; zeros for none."""
        self._follow()
        excess = bisect_left(self._totals, self._totals[-1] - size_bytes)
        return (self._revisions[excess - 1], self._totals[excess] - self._totals[excess - 1]) if excess else (0, 0)

    def _follow(self) -> None:
        history, counted = self._store().records.history, self._counted
        present = range(history.first_revision, history.next_revision)
        if id(history) != self._history_id or present.start < counted.start or present.stop < counted.stop:
            self._history_id, counted = id(history), range(0)
            self._revisions.clear()
            del self._totals[1:]
        elif present == counted:
            return
        compacted = bisect_left(self._revisions, present.start)
        del self._revisions[:compacted], self._totals[:compacted]
        for revision, size_bytes in history.deletes_from(max(present.start, counted.stop)):
            self._revisions.append(revision)
            self._totals.append(self._totals[-1] + size_bytes)
        self._counted = present
