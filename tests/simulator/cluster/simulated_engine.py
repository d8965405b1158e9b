"""A storage engine on a simulated disk: each table is one file, and jobs run in the caller's thread."""

from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial

import msgpack
from crc32c import crc32c

from raftkv.engine.engine_interface import TableSpace
from raftkv.errors import CorruptData
from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import NO_KEYS
from raftkv.persistence.own_files import TABLES, own_names
from raftkv.snapshot.snapshot_file import discard
from raftkv.testing.disk import MemoryDisk


class SimulatedTable:
    """An :class:`~raftkv.engine.engine_interface.EngineTable` whose reads fail once its file is damaged or removed."""

    reads_in_parallel = True

    def __init__(self, disk: MemoryDisk, file: str) -> None:
        self._disk = disk
        self._file = file
        self._values: dict[bytes, bytes] = msgpack.unpackb(self._checked())

    def _checked(self) -> bytes:
        data = self._disk.read(self._file) if self._disk.exists(self._file) else b""
        if data[:4] != crc32c(data[4:]).to_bytes(4):
            raise CorruptData(f"{self._disk.root}/{self._file}", 0, "the table is missing or damaged")
        return data[4:]

    def get(self, key: bytes) -> bytes | None:
        self._checked()
        return self._values.get(key)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        return list(map(self.get, keys))

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        self._checked()
        found = [item for item in self._values.items() if start <= item[0] and (end is None or item[0] < end)]
        return iter(sorted(found, reverse=reverse))


class SimulatedEngine:
    """A :class:`~raftkv.engine.engine_interface.StorageEngine`."""

    large_value_bytes = 4
    keyring = NO_KEYS

    def __init__(self, disk: MemoryDisk) -> None:
        self.disk = disk

    def limit_cache(self, size_bytes: int) -> None:
        """Do nothing: it has none."""

    def run[T](self, job: partial[T], is_cancelled: Callable[[], bool] = bool) -> T:
        return job(self)

    def open(self, name: str, *, for_long: bool = False) -> SimulatedTable:
        return SimulatedTable(self.disk, f"{ENGINE_FOLDER}/{name}")

    def write(
        self, name: str, previous: str, changes: Iterable[tuple[bytes, bytes | None]], *, defragment: bool = False
    ) -> None:
        values = dict([*(self.open(previous).items(b"", None) if previous else ()), *changes])
        data = msgpack.packb({key: value for key, value in values.items() if value is not None})
        with storage_errors("write", f"{self.disk.root}/{ENGINE_FOLDER}/{name}"):
            with closing(self.disk.open(f"{ENGINE_FOLDER}/{name}", create=True)) as file:
                file.write_at(0, crc32c(data).to_bytes(4) + data)
                file.sync()
            self.disk.sync_folder(ENGINE_FOLDER)

    def space(self, name: str) -> TableSpace:
        file = f"{ENGINE_FOLDER}/{name}"
        return TableSpace(live_bytes=len(self.disk.read(file)) if self.disk.exists(file) else 0, is_wasteful=False)

    def remove(self, name: str) -> None:
        discard(self.disk, f"{ENGINE_FOLDER}/{name}")

    def size_bytes(self) -> int:
        return sum(
            len(self.disk.read(f"{ENGINE_FOLDER}/{name}")) for name in own_names(self.disk, ENGINE_FOLDER, TABLES)
        )
