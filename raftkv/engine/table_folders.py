"""What the engines on a real disk have in common: each table is a folder, and tables share files by hard links."""

from __future__ import annotations

import contextlib
import os
import shutil

from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.disk import LocalDisk
from raftkv.persistence.file_access import storage_errors


class TableFolders:
    """The part of a :class:`~raftkv.engine.engine_interface.StorageEngine` that does not read its files.

    :param root: the data directory.
    """

    def __init__(self, root: str) -> None:
        self.disk = LocalDisk(root)

    def remove(self, name: str) -> None:
        with storage_errors("remove", self._path(name)), contextlib.suppress(FileNotFoundError):
            shutil.rmtree(self._path(name))

    def size_bytes(self) -> int:
        sizes = {}
        for folder, _, files in os.walk(self._path("")):
            for file in files:
                with storage_errors("read", folder), contextlib.suppress(FileNotFoundError):  # a job removed it
                    status = os.stat(f"{folder}/{file}")
                    sizes[status.st_ino] = status.st_size
        return sum(sizes.values())

    def _path(self, name: str) -> str:
        return f"{self.disk.root}/{ENGINE_FOLDER}/{name}"
