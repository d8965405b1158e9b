"""Atomic writes of small files, and the conversion of :exc:`OSError` to :exc:`~raftkv.errors.StorageError`.

A file is written under a temporary name, synced and renamed, and the folder is synced. So a crash leaves the old file
or the new one. Everything here blocks.
"""

import errno
import json
import os
import re
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Final

from crc32c import crc32c

from raftkv.errors import CorruptData, NoRoom, StorageError
from raftkv.interfaces import IDisk
from raftkv.persistence.own_files import own_names

_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
TEMPORARY_SUFFIX = ".tmp"  #: of a file that is being created; a start removes those that a crash has left


class NoRoomForFile(NoRoom):
    """There is no space for a new file. The incomplete file has been removed, so the node can continue."""


class storage_errors:
    """A ``with`` block that converts an :exc:`OSError` to a :exc:`~raftkv.errors.StorageError`.

    :param operation: the operation, such as ``"fdatasync"``, for the message.
    :param path: the file or folder.
    """

    __slots__ = ("_operation", "_path")

    def __init__(self, operation: str, path: str) -> None:
        self._operation = operation
        self._path = path

    def __enter__(self) -> None:
        return None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(error, OSError):
            raise storage_error(self._operation, self._path, error) from error


def storage_error(operation: str, path: str, error: OSError) -> StorageError:
    """Return the error that :class:`storage_errors` raises; for hot paths without a ``with`` block."""
    cls = NoRoom if error.errno in _NO_ROOM else StorageError
    return cls(operation, path, error.strerror or str(error))


def read_whole(disk: IDisk, name: str) -> bytes:
    """Return the content of a file.

    :raises raftkv.errors.StorageError: it cannot be read.
    """
    with storage_errors("read", f"{disk.root}/{name}"):
        file = disk.open(name)
        try:
            data: bytes = file.read_at(0, file.size())
        finally:
            file.close()
    return data


def write_whole(disk: IDisk, name: str, data: bytes) -> None:
    """Create or replace a file atomically.

    :raises NoRoomForFile: the disk is full.
    :raises raftkv.errors.StorageError: it cannot be written.
    """
    temporary = name + TEMPORARY_SUFFIX
    path = f"{disk.root}/{name}"
    with storage_errors("write", path):
        file = disk.open(temporary, create=True)
    try:
        try:
            with storage_errors("write", path):
                file.truncate(0)
                file.write_at(0, data)
        except NoRoom as error:
            disk.remove(temporary)
            raise NoRoomForFile(error.operation, error.path, error.reason) from error
        with storage_errors("write", path):
            file.sync()
    finally:
        file.close()
    with storage_errors("write", path):
        disk.rename(temporary, name)
        disk.sync_folder(os.path.dirname(name))


def remove_temporary_files(disk: IDisk, folder: str, kind: re.Pattern[str]) -> list[str]:
    """Remove incomplete files that a crash left in a folder; return their names.

    The folder is then synced. After a killed process or a failed sync, a rename may exist in memory only, and
    everything that the node writes later depends on it.
    """
    leftovers = own_names(disk, folder, kind)
    with storage_errors("remove", f"{disk.root}/{folder}"):
        for name in leftovers:
            disk.remove(f"{folder}/{name}" if folder else name)
        disk.sync_folder(folder)
    return leftovers


def encode_note(value: Mapping[str, Any]) -> bytes:
    """Return a mapping as one line of JSON, and a line with the checksum of the first."""
    line = json.dumps(value, sort_keys=True).encode()
    return b"%b\ncrc32c:%08x\n" % (line, crc32c(line))


def decode_note(data: bytes, path: str) -> dict[str, Any]:
    """Return the mapping that :func:`encode_note` encoded.

    :param path: of the file, for the error.
    :raises raftkv.errors.CorruptData: the checksum does not match.
    """
    line, newline, checksum = data.partition(b"\n")
    if not newline or checksum != b"crc32c:%08x\n" % crc32c(line):
        raise CorruptData(path, 0, "the checksum does not match")
    value: dict[str, Any] = json.loads(line)
    return value


def write_note(disk: IDisk, name: str, value: Mapping[str, Any]) -> None:
    """Write a mapping atomically, in the format of :func:`encode_note`.

    :raises raftkv.errors.StorageError: it cannot be written.
    """
    write_whole(disk, name, encode_note(value))


def read_note(disk: IDisk, name: str) -> dict[str, Any] | None:
    """Read a file that :func:`write_note` wrote; ``None`` if it does not exist.

    :raises raftkv.errors.CorruptData: it is damaged.
    """
    if not disk.exists(name):
        return None
    return decode_note(read_whole(disk, name), f"{disk.root}/{name}")


def remove_note(disk: IDisk, name: str) -> None:
    """Remove a file durably, if it exists.

    :raises raftkv.errors.StorageError: it cannot be removed.
    """
    with storage_errors("remove", f"{disk.root}/{name}"):
        if disk.exists(name):
            disk.remove(name)
            disk.sync_folder("")
