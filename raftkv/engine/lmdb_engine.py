"""The engine ``lmdb``. A table has hard links to the database of the previous one, and a note with its number of steps.

A child process changes the database while the node reads in an older transaction. If the commit does not follow, the
undo log of :mod:`raftkv.engine.lmdb_buckets` still provides the previous table.

LMDB trusts its pages, so a damaged one can kill the process. :mod:`faulthandler` then writes to a file beside the
database, and from then on the database counts as damaged.
"""

from __future__ import annotations

import contextlib
import errno
import faulthandler
import heapq
import os
import re
import shutil
import tempfile
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

import lmdb

from raftkv.engine.commit_files import EngineCommit
from raftkv.engine.job_process import run_in_child, serve_job
from raftkv.engine.lmdb_buckets import (
    BucketWriter,
    Change,
    bucket_items,
    count_steps,
    find_bucket,
    place_of,
    replaced_since,
)
from raftkv.engine.table_folders import TableFolders
from raftkv.errors import CorruptData, NoRoom, SnapshotFailed, StorageError
from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.file_access import decode_note, storage_errors, write_note

T = TypeVar("T")

_DATA: Final = "data.mdb"
_LOCK: Final = "lock.mdb"
_FAULT: Final = "fault"
_NOTE: Final = "table"
_MAX_BYTES: Final = 2**40  # of a database; LMDB reserves this much address space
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


class LmdbTable:
    """An :class:`~raftkv.engine.engine_interface.EngineTable`. LMDB does not reuse its pages while it is open."""

    reads_in_parallel = False

    def __init__(self, database: Any, steps: int, path: str) -> None:
        transaction = database.begin()
        self._cursor = transaction.cursor()
        self._replaced = replaced_since(transaction, steps)  # usually none
        self._restored = sorted((key, value) for key, value in self._replaced.items() if value is not None)
        self._path = path

    def get(self, key: bytes) -> bytes | None:
        if key in self._replaced:
            return self._replaced[key]
        try:
            return find_bucket(self._cursor, place_of(key))[2].get(key)
        except lmdb.Error as error:
            raise lmdb_error("read", self._path, error) from None

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        items: Iterable[tuple[bytes, bytes]] = bucket_items(self._cursor, start, end, reverse=reverse)
        if self._replaced:
            old = self._restored
            places = range(bisect_left(old, (start,)), len(old) if end is None else bisect_left(old, (end,)))
            unchanged = (item for item in items if item[0] not in self._replaced)
            items = heapq.merge(unchanged, (old[at] for at in places[:: -1 if reverse else 1]), reverse=reverse)
        try:
            yield from items
        except lmdb.Error as error:
            raise lmdb_error("read", self._path, error) from None


class LmdbEngine(TableFolders):
    """A :class:`~raftkv.engine.engine_interface.StorageEngine`. Open no table before a fork: locks do not survive."""

    def run(self, job: partial[T], is_cancelled: Callable[[], bool] = bool) -> T:
        try:
            return run_in_child(__name__, self.disk.root, job, is_cancelled)
        except SnapshotFailed:
            for source in job.args:
                if isinstance(source, EngineCommit):
                    self._checked_steps(source.table)  # a damaged page may have killed the child
            raise

    def open(self, name: str, *, for_long: bool = False) -> LmdbTable:
        steps, path = self._checked_steps(name), self._path(name)
        with _errors("open", path):
            database = _open_database(path)
            # Each commit during a long transaction grows the file permanently. But the copy must leave enough space.
            if for_long and shutil.disk_usage(path).free > 3 * _used_bytes(database, path):
                database = _private_copy(database, path)
            return LmdbTable(database, steps, path)

    def write(self, name: str, previous: str, changes: Iterable[Change]) -> None:
        path, steps = self._path(name), self._checked_steps(previous) if previous else 0
        with _errors("write", path):
            self._make_folder(name, previous)
            database = _open_database(path)
            if previous:
                with database.begin(write=True) as transaction:  # waits for the child of a killed node
                    replaced, steps = replaced_since(transaction, steps), count_steps(transaction)
                if replaced:
                    changes = sorted((replaced | dict(changes)).items())
            first_kept_step, rest, has_more = min(self._steps_of_tables(name), default=0), iter(changes), True
            try:
                while has_more:
                    with _errors("write", path), database.begin(write=True) as transaction:
                        writer = BucketWriter(transaction, steps)
                        has_more = writer.change(rest)
                        if previous:
                            writer.log_undo(first_kept_step)
                    steps += 1
            except NoRoom:
                with database.begin(write=True):  # the log needs the space that the failed step has taken
                    os.truncate(f"{path}/{_DATA}", _used_bytes(database, path))
                raise
            note = {"steps": steps, "size_bytes": _used_bytes(database, path)}
            write_note(self.disk, f"{ENGINE_FOLDER}/{name}/{_NOTE}", note)
            self.disk.sync_folder(ENGINE_FOLDER)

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

    def _steps_of_tables(self, name: str) -> Iterator[int]:
        """Yield the steps of the complete tables that share their database with this one."""
        for other in self.disk.names(ENGINE_FOLDER):
            try:
                if os.path.samefile(f"{self._path(name)}/{_DATA}", f"{self._path(other)}/{_DATA}"):
                    yield self._checked_steps(other)
            except (FileNotFoundError, NotADirectoryError, CorruptData):
                continue  # it is incomplete, or the node is removing it

    def _checked_steps(self, name: str) -> int:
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
        return int(note["steps"])


def _open_database(path: str) -> Any:
    status = os.stat(f"{path}/{_DATA}")
    with _opening:
        database = _databases.get((status.st_dev, status.st_ino))
        if database is None:
            is_writable = os.access(f"{path}/{_DATA}", os.W_OK)
            if is_writable:
                _record_faults(f"{path}/{_FAULT}")
            database = lmdb.open(path, _MAX_BYTES, readonly=not is_writable, lock=is_writable, readahead=False)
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


def _used_bytes(database: Any, path: str) -> int:
    """Return the size of the file without what a failed transaction has appended."""
    return min(os.path.getsize(f"{path}/{_DATA}"), int((database.info()["last_pgno"] + 1) * database.stat()["psize"]))


if __name__ == "__main__":
    serve_job(LmdbEngine)
