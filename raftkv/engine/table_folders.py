"""What the engines on a real disk have in common: each table is a folder, and tables share files by hard links."""

import contextlib
import os
import shutil
from typing import Final

from raftkv.kvstore.revision_slots import LARGE_VALUE_BYTES
from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import NO_KEYS

_MIN_WASTE_BYTES: Final = 256 * 1024
_TOLERATED_WASTE_BYTES: Final = 16 * 1024 * 1024  # on a disk with much free space


def allocated_bytes(status: os.stat_result) -> int:
    """Return the size of a file without its holes."""
    return min(status.st_size, status.st_blocks * 512)


class TableFolders:
    """The part of a :class:`~raftkv.engine.engine_interface.StorageEngine` that does not read its files.

    :param root: the data directory.
    """

    large_value_bytes = LARGE_VALUE_BYTES
    keyring = NO_KEYS

    def __init__(self, root: str) -> None:
        self.disk = LocalDisk(root)

    def limit_cache(self, size_bytes: int) -> None:
        """Do nothing: the operating system caches the files."""

    def remove(self, name: str) -> None:
        with storage_errors("remove", self._path(name)), contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._path(name))

    def size_bytes(self) -> int:
        sizes = {}
        for folder, _, files in os.walk(self._path("")):
            for file in files:
                with storage_errors("read", folder), contextlib.suppress(FileNotFoundError):  # a job removed it
                    status = os.stat(f"{folder}/{file}")
                    sizes[status.st_ino] = allocated_bytes(status)
        return sum(sizes.values())

    def _is_worth_freeing(self, waste_bytes: int, size_bytes: int) -> bool:
        """Return whether the unused part of a table is large, compared with the table or with the free space."""
        tolerated_bytes = min(max(size_bytes // 4, _TOLERATED_WASTE_BYTES), self.disk.free_bytes() // 8)
        return waste_bytes >= max(tolerated_bytes, _MIN_WASTE_BYTES)

    def _path(self, name: str) -> str:
        return f"{self.disk.root}/{ENGINE_FOLDER}/{name}"
