"""The engine ``lmdb``. A table has hard links to the database of the previous one, and a note with its number of steps.

A child process changes the database while the node reads in an older transaction. If the commit does not follow, the
undo log of :mod:`raftkv.engine.lmdb_buckets` still provides the previous table.
Much unused space is returned to the file system by :mod:`raftkv.engine.lmdb_free_pages`.

LMDB trusts its pages, so a damaged one can kill the process. :mod:`faulthandler` then writes to a file beside the
database, and from then on the database counts as damaged.
"""

import contextlib
import errno
import faulthandler
import heapq
import mmap
import os
import re
import shutil
import tempfile
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

import lmdb

from raftkv.engine.commit_files import EngineCommit
from raftkv.engine.engine_interface import Change, TableSpace, changed_records, merged
from raftkv.engine.job_process import run_in_child, serve_job
from raftkv.engine.lmdb_buckets import (
    BucketWriter,
    Hiding,
    KeyRanges,
    ReplacedValues,
    bucket_items,
    count_steps,
    find_bucket,
    place_of,
    undo_bytes,
)
from raftkv.engine.lmdb_free_pages import release_free_pages
from raftkv.engine.table_folders import TableFolders, allocated_bytes
from raftkv.errors import ConfigurationError, CorruptData, NoRoom, SnapshotFailed, StorageError
from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.file_access import decode_note, storage_errors, write_note

STEP_BYTES: Final = 4 * 1024 * 1024  #: of changed pages and replaced values; a step takes five times as much memory
UNDO_BYTES: Final = 32 * 1024 * 1024  #: of the deleted values that a commit copies to the undo log
_MIN_STEP_BYTES: Final = 64 * 1024
_DATA: Final = "data.mdb"
_LOCK: Final = "lock.mdb"
_FAULT: Final = "fault"
_NOTE: Final = "table"
_MAP_BYTES: Final = tuple(1 << bits for bits in range(40, 25, -1))  # limits of a database, reserved as address space
_MAPS: Final = 4  # for the old and the new database while one is replaced, a copy, and the rest of the process
_HIDES: Final = 2**62  # as the steps of a table with hidden ranges: older programs refuse it, and would show its keys
_SMALL_FILE_BYTES: Final = 8192  # of the lock and the fault, written in advance since they must work on a full disk
_NEARLY_FULL_BYTES: Final = 256 * 1024 * 1024
_OUR_FAULT: Final = re.compile(rb'first\):\n  File "[^\n]*/lmdb_(buckets|engine)\.py"')

# By device and inode. LMDB's locks break if a process opens a database twice.
_databases: Final[WeakValueDictionary[tuple[int, int], Any]] = WeakValueDictionary()
_opening: Final = threading.Lock()


def lmdb_error(operation: str, path: str, error: lmdb.Error) -> StorageError:
    """Return our error for one of LMDB."""
    text = str(error)

    def is_any(*codes: int) -> bool:
        return text.endswith(tuple(map(os.strerror, codes)))

    if isinstance(error, lmdb.MapFullError) or is_any(errno.ENOSPC, errno.EDQUOT):
        return NoRoom(operation, path, text)
    if operation == "write" and is_any(errno.EIO) and shutil.disk_usage(path).free < _NEARLY_FULL_BYTES:
        return NoRoom(operation, path, os.strerror(errno.ENOSPC))  # LMDB reports a partial write as EIO
    if isinstance(error, lmdb.LockError | lmdb.ReadersFullError) or is_any(*errno.errorcode.keys() - {errno.EINVAL}):
        return StorageError(operation, path, text)
    return CorruptData(f"{path}/{_DATA}", 0, text)


@contextlib.contextmanager
def _errors(operation: str, path: str) -> Iterator[None]:
    with storage_errors(operation, path):
        try:
            yield
        except lmdb.Error as error:
            raise lmdb_error(operation, path, error) from None


@dataclass(frozen=True, slots=True, kw_only=True)
class _Note:
    """What distinguishes a table from the others of its database."""

    steps: int
    hidden: KeyRanges
    space: TableSpace


def usable_map_bytes() -> int:
    """Return the size of the largest database for which this process has enough address space.

    :raises raftkv.errors.ConfigurationError: not even the smallest one fits.
    """
    for size_bytes in _MAP_BYTES:
        with contextlib.suppress(OSError, OverflowError), mmap.mmap(-1, _MAPS * size_bytes, mmap.MAP_PRIVATE, prot=0):
            return size_bytes
    raise ConfigurationError(
        f"raft.engine: lmdb needs at least {_MAPS * _MAP_BYTES[-1]} bytes of free address space; raise ulimit -v"
    )


class LmdbTable:
    """An :class:`~raftkv.engine.engine_interface.EngineTable`. LMDB does not reuse its pages while it is open."""

    reads_in_parallel = False

    def __init__(self, database: Any, note: _Note, path: str) -> None:
        transaction = database.begin()
        self._cursor = transaction.cursor()
        self._hidden = note.hidden  # usually none
        self._replaced = ReplacedValues(transaction, note.steps, note.hidden)
        self._replaced_keys = list(self._replaced)  # usually none
        self._path = path

    def get(self, key: bytes) -> bytes | None:
        if self._hidden and self._hidden.has(key):
            return None
        try:
            if self._replaced_keys and key in self._replaced:
                return self._replaced[key]
            return find_bucket(self._cursor, place_of(key))[2].get(key)
        except lmdb.Error as error:
            raise lmdb_error("read", self._path, error) from None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        items: Iterable[tuple[bytes, bytes]] = chain.from_iterable(
            bucket_items(self._cursor, *gap, reverse=reverse) for gap in self._hidden.gaps(start, end, reverse=reverse)
        )
        if keys := self._replaced_keys:
            places = range(bisect_left(keys, start), len(keys) if end is None else bisect_left(keys, end))
            restored = (
                (keys[at], old)
                for at in places[:: -1 if reverse else 1]
                if (old := self._replaced[keys[at]]) is not None
            )
            unchanged = (item for item in items if item[0] not in self._replaced)
            items = heapq.merge(unchanged, restored, reverse=reverse)
        try:
            yield from items
        except lmdb.Error as error:
            raise lmdb_error("read", self._path, error) from None


class LmdbEngine(TableFolders):
    """A :class:`~raftkv.engine.engine_interface.StorageEngine`. Open no table before a fork: locks do not survive.

    :param map_bytes: the limit of a database; a child must not write more than its parent can read.
    """

    def __init__(self, root: str, map_bytes: int = 0) -> None:
        super().__init__(root)
        self.map_bytes = map_bytes or usable_map_bytes()

    def run[T](self, job: partial[T], is_cancelled: Callable[[], bool] = bool) -> T:
        try:
            return run_in_child(__name__, self.disk.root, job, is_cancelled, self.map_bytes)
        except SnapshotFailed:
            for source in job.args:
                if isinstance(source, EngineCommit):
                    self._checked_note(source.table)  # a damaged page may have killed the child
            raise

    def open(self, name: str, *, for_long: bool = False) -> LmdbTable:
        note, path = self._checked_note(name), self._path(name)
        with _errors("open", path):
            database = _open_database(path, self.map_bytes)
            # Each commit during a long transaction grows the file. But the copy must leave enough space.
            if for_long and self.disk.free_bytes() > 3 * _tree_bytes(database):
                database = _private_copy(database, path)
            return LmdbTable(database, note, path)

    def space(self, name: str) -> TableSpace:
        return self._checked_note(name).space

    def write(self, name: str, previous: str, changes: Iterable[Change], *, defragment: bool = False) -> None:
        if defragment and previous:
            return self.write(name, "", changed_records(self.open(previous), changes))
        path, before = self._path(name), self._checked_note(previous) if previous else None
        with _errors("write", path):
            self._make_folder(name, previous)
            database, steps = _open_database(path, self.map_bytes), 0
            if before:
                with database.begin(write=True) as transaction:  # waits for the child of a killed node
                    steps = count_steps(transaction)
                self._check_room(path, database, before, changes := list(changes))
                replaced = steps != before.steps  # by a commit that did not count, or a later one
                if replaced or before.hidden:
                    changes = _restoring(database, before, changes)
            steps, hidden = self._write_steps(name, database, steps, iter(changes))
            with database.begin(write=True) as transaction:
                live_bytes = _tree_bytes(database) - undo_bytes(transaction)
            if self._has_waste(path, live_bytes):
                release_free_pages(database, f"{path}/{_DATA}")
            note: dict[str, object] = {
                "steps": _HIDES if hidden else steps,
                "size_bytes": _used_bytes(database, path),
                "live_bytes": live_bytes,
                "is_wasteful": bool(hidden) or self._has_waste(path, live_bytes),
            }
            if hidden:
                note.update(hidden=[key.hex() for key in hidden], steps_with_hidden=steps)
            write_note(self.disk, f"{ENGINE_FOLDER}/{name}/{_NOTE}", note)
            self.disk.sync_folder(ENGINE_FOLDER)
        return None

    def _check_room(self, path: str, database: Any, before: _Note, changes: list[Change]) -> None:
        """Refuse changes that cannot fit. A failed attempt would keep the space that later deletes need."""
        tree_bytes = _tree_bytes(database)
        written_bytes = max(tree_bytes - before.space.live_bytes, 0)  # by an earlier attempt, at most
        needed_bytes = sum(len(key) + len(value) for key, value in changes if value is not None) - written_bytes
        room_bytes = self.disk.free_bytes() + max(allocated_bytes(os.stat(f"{path}/{_DATA}")) - tree_bytes, 0)
        if needed_bytes > max(room_bytes - min(room_bytes // 8, UNDO_BYTES), _MIN_STEP_BYTES):
            raise NoRoom("write", path, f"the changes need {needed_bytes} bytes, and {room_bytes} are free")

    def _write_steps(self, name: str, database: Any, steps: int, changes: Iterator[Change]) -> tuple[int, KeyRanges]:
        """Write changes after so many steps; return the steps and the hidden ranges of the new table."""
        path, others, free_bytes = self._path(name), list(self._notes_of_tables(name)), self.disk.free_bytes()
        step_bytes = min(STEP_BYTES, max(free_bytes // 8, _MIN_STEP_BYTES))
        undo_limit_bytes = min(UNDO_BYTES, free_bytes // 8)
        hiding = Hiding([other.hidden for other in others], undo_limit_bytes)
        has_more = True
        try:
            while has_more:
                hiding.may_purge = self.disk.free_bytes() >= free_bytes // 2
                with _errors("write", path), database.begin(write=True) as transaction:
                    writer = BucketWriter(transaction, steps, hiding)
                    has_more = writer.change(changes, step_bytes)
                    if others:
                        writer.log_undo(min(other.steps for other in others))
                steps += 1
        except NoRoom:
            with database.begin(write=True):  # the log needs the space that the failed step has taken
                os.truncate(f"{path}/{_DATA}", _used_bytes(database, path))
            release_free_pages(database, f"{path}/{_DATA}")
            raise
        return steps, hiding.ranges

    def _has_waste(self, path: str, live_bytes: int) -> bool:
        size_bytes = allocated_bytes(os.stat(f"{path}/{_DATA}"))
        return self._is_worth_freeing(size_bytes - live_bytes, size_bytes)

    def _make_folder(self, name: str, previous: str) -> None:
        os.mkdir(self._path(name), 0o700)
        for file in (_DATA, _LOCK, _FAULT):
            path = Path(self._path(name), file)
            if previous:
                with storage_errors("hard link", str(path)):
                    path.hardlink_to(f"{self._path(previous)}/{file}")
            else:
                path.touch(0o600)
                path.write_bytes(b"" if file == _DATA else bytes(_SMALL_FILE_BYTES))

    def _notes_of_tables(self, name: str) -> Iterator[_Note]:
        """Yield the notes of the complete tables that share their database with this one."""
        for other in self.disk.names(ENGINE_FOLDER):
            try:
                if os.path.samefile(f"{self._path(name)}/{_DATA}", f"{self._path(other)}/{_DATA}"):
                    yield self._checked_note(other)
            except FileNotFoundError, CorruptData:
                continue  # it is incomplete, or the node is removing it
            except NotADirectoryError, PermissionError:
                continue  # another program has put it there, such as lost+found

    def _checked_note(self, name: str) -> _Note:
        path = Path(self._path(name))
        with storage_errors("read", str(path)):
            try:
                note = decode_note((path / _NOTE).read_bytes(), str(path / _NOTE))
                size_bytes, fault = (path / _DATA).stat().st_size, (path / _FAULT).read_bytes()
                (path / _LOCK).stat()  # LMDB would create another one, which the other tables do not share
            except FileNotFoundError as error:
                raise CorruptData(error.filename, 0, "the file is missing") from None
        if size_bytes < note["size_bytes"]:
            raise CorruptData(str(path / _DATA), size_bytes, "the file is truncated")
        if _OUR_FAULT.search(fault):
            raise CorruptData(str(path / _DATA), 0, "reading it has killed a process")
        return _Note(
            steps=note.get("steps_with_hidden", note["steps"]),
            hidden=KeyRanges(map(bytes.fromhex, note.get("hidden", ()))),
            space=TableSpace(live_bytes=note.get("live_bytes", size_bytes), is_wasteful=note.get("is_wasteful", False)),
        )


def _restoring(database: Any, note: _Note, changes: Iterable[Change]) -> Iterator[Change]:
    """Yield changes, merged with those that undo the steps after a table, and remove its hidden keys."""
    with database.begin() as transaction:
        replaced, cursor = ReplacedValues(transaction, note.steps, note.hidden), transaction.cursor()
        ranges = zip(note.hidden[::2], note.hidden[1::2], strict=True)
        hidden = ((key, None) for keys in ranges for key, _ in bucket_items(cursor, *keys, reverse=False))
        yield from merged(changes, replaced.items(), hidden)


def _open_database(path: str, map_bytes: int) -> Any:
    status = os.stat(f"{path}/{_DATA}")
    with _opening:
        database = _databases.get((status.st_dev, status.st_ino))
        if database is None:
            is_writable = os.access(f"{path}/{_DATA}", os.W_OK)
            if is_writable:
                _record_faults(f"{path}/{_FAULT}")
            # Free pages are released only in the format of LMDB 0.9. An existing file keeps its format.
            version: dict[str, Any] = {} if status.st_size else {"lib_version": 0}
            database = lmdb.open(
                path, map_bytes, readonly=not is_writable, lock=is_writable, readahead=False, **version
            )
            _databases[status.st_dev, status.st_ino] = database
    # Processes that failed or were killed leave their transactions. These keep pages, and LMDB allows only 126.
    database.reader_check()
    return database


@cache
def _fault_descriptor() -> int:
    """Return the descriptor that :mod:`faulthandler` writes to; it stays open."""
    return os.open(os.devnull, os.O_WRONLY)


def _record_faults(path: str) -> None:
    with open(path, "r+b") as file:
        faulthandler.enable(os.dup2(file.fileno(), _fault_descriptor(), inheritable=False), all_threads=False)


def _private_copy(database: Any, path: str) -> Any:
    """Return a copy whose space is freed when it is closed."""
    with _errors("write", path), tempfile.TemporaryDirectory(dir=path) as folder:
        with open(f"{folder}/{_DATA}", "wb") as file:
            database.copyfd(file.fileno(), compact=True)
        return lmdb.open(folder, readonly=True, lock=False)


def _tree_bytes(database: Any) -> int:
    """Return the size of the pages that are not free."""
    figures = database.stat()
    return int(figures["psize"] * (figures["branch_pages"] + figures["leaf_pages"] + figures["overflow_pages"]))


def _used_bytes(database: Any, path: str) -> int:
    """Return the size of the file without what a failed transaction has appended."""
    return min(os.path.getsize(f"{path}/{_DATA}"), int((database.info()["last_pgno"] + 1) * database.stat()["psize"]))


if __name__ == "__main__":
    serve_job(LmdbEngine)
