"""What a storage engine provides: sorted tables of bytes, each one derived from the previous one.

All methods raise :exc:`raftkv.errors.CorruptData` for a damaged or missing file, :exc:`raftkv.errors.NoRoom` for a full
disk, and :exc:`raftkv.errors.StorageError` for other failures of the disk.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Protocol

from raftkv.interfaces import IDisk
from raftkv.persistence.file_cipher import Keyring

Change = tuple[bytes, bytes | None]  #: a key with its new value; ``None`` deletes it


@dataclass(frozen=True, slots=True, kw_only=True)
class TableSpace:
    """What a table takes of the disk.

    :ivar live_bytes: approximate size of a table with only its records.
    :ivar is_wasteful: whether later tables, also without changes, free much space once the earlier ones are removed.
    """

    live_bytes: int
    is_wasteful: bool


class EngineTable(Protocol):
    """An open table, which is closed with its last reference.

    :ivar reads_in_parallel: whether a second thread may call :meth:`get_many`, which releases the interpreter's lock.
    """

    reads_in_parallel: bool

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a key, or ``None``."""

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Do the same for several keys."""

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys of a range with their values, in order; ``None`` for no end."""


def merged(*sources: Iterable[Change]) -> Iterator[Change]:
    """Merge changes in the order of their keys; the first source that has a key counts."""
    return (next(same) for _, same in groupby(heapq.merge(*sources, key=itemgetter(0)), key=itemgetter(0)))


def changed_records(table: EngineTable, changes: Iterable[Change]) -> Iterator[Change]:
    """Yield all records that a table would have after changes."""
    return (record for record in merged(changes, table.items(b"", None)) if record[1] is not None)


class StorageEngine(Protocol):
    """The tables in the folder ``engine`` of a data directory.

    :ivar large_value_bytes: the history leaves values of this length or more on disk.
    :ivar keyring: for the commits and snapshots of its jobs; only a ``SealedEngine`` has keys.
    """

    large_value_bytes: int
    keyring: Keyring

    @property
    def disk(self) -> IDisk:
        """The data directory."""

    def limit_cache(self, size_bytes: int) -> None:
        """Change the size of the cache, if the engine has its own."""

    def open(self, name: str, *, for_long: bool = False) -> EngineTable:
        """Open a table; that takes no more disk space.

        :param for_long: whether it stays open during many commits. Opening it may then take long.
        """

    def write(self, name: str, previous: str, changes: Iterable[Change], *, defragment: bool = False) -> None:
        """Create a table, and sync it. Deletes need little space. Not for the process of a node.

        :param previous: the table with the initial content; empty for none.
        :param changes: in the order of their keys.
        :param defragment: whether all records are written again, so that the table has no unused space.
        """

    def space(self, name: str) -> TableSpace:
        """Return what a table takes of the disk."""

    def remove(self, name: str) -> None:
        """Remove a table, which may be incomplete or missing."""

    def size_bytes(self) -> int:
        """Return the disk space of all tables."""

    def run[T](self, job: partial[T], is_cancelled: Callable[[], bool] = bool) -> T:
        """Call a job of ``commit_files`` with this engine, possibly in another process, and return its result.

        :param is_cancelled: returns whether the job may be ended early.
        :raises raftkv.errors.SnapshotFailed: it was ended early, or could not start.
        """
