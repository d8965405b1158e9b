"""Some of the revisions that changed each busy key, so that a read of the past need not visit all later versions.

The index is derived from the history, and is neither stored nor part of the state.
"""

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Any, Final

from raftkv.kvstore.revision_slots import slots_in
from raftkv.kvstore.work_steps import ShardedDict

INDEXED_VERSIONS: Final = 8  #: one of so many versions is in the index


class VersionIndex:
    """Has every eighth version of a key, and each put after a delete, since that begins with version 1 again.

    :ivar revision: up to which the changes were added.
    """

    __slots__ = ("_by_key", "_keys", "_revisions", "revision")

    def __init__(self) -> None:
        self.revision = 0
        self._by_key: ShardedDict[list[int]] = ShardedDict()
        # All entries again, the oldest first.
        self._keys: deque[bytes] = deque()
        self._revisions: deque[int] = deque()

    def __len__(self) -> int:
        return len(self._keys)

    def add(self, blocks: Iterable[Sequence[Any]], revision: int) -> None:
        """Add the next changes, which end with ``revision``."""
        for key, changed in _entries(blocks):
            if (revisions := self._by_key.get(key)) is None:
                self._by_key[key] = [changed]
            else:
                revisions.append(changed)
            self._keys.append(key)
            self._revisions.append(changed)
        self.revision = revision

    def add_earlier(self, blocks: Iterable[Sequence[Any]]) -> None:
        """Add changes that precede all others."""
        found: dict[bytes, list[int]] = {}
        for key, changed in reversed(_entries(blocks)):
            found.setdefault(key, []).append(changed)
            self._keys.appendleft(key)
            self._revisions.appendleft(changed)
        for key, earlier in found.items():
            if (revisions := self._by_key.get(key)) is None:
                self._by_key[key] = earlier[::-1]
            else:
                revisions[:0] = earlier[::-1]

    def first_after(self, key: bytes, revision: int) -> int | None:
        """Return the first indexed change of a key after a revision, or ``None``."""
        revisions = self._by_key.get(key)
        return revisions[bisect_right(revisions, revision)] if revisions and revisions[-1] > revision else None

    def forget_before(self, revision: int, limit: int) -> None:
        """Free about ``limit`` entries of compacted revisions."""
        while limit > 0 and self._revisions and self._revisions[0] < revision:
            limit -= 1
            self._revisions.popleft()
            if revisions := self._by_key.get(key := self._keys.popleft()):
                del revisions[: bisect_left(revisions, revision)]
                if not revisions:
                    self._by_key.pop(key)


def _entries(blocks: Iterable[Sequence[Any]]) -> list[tuple[bytes, int]]:
    """Return the keys and revisions of the changes that belong in the index."""
    return [
        (key, record[2])
        for block in blocks
        if any(block[1::3])  # spares the loop for a million deletes
        for key, record, previous in slots_in(block)
        if record and (not record[3] % INDEXED_VERSIONS or type(previous) is int)
    ]
