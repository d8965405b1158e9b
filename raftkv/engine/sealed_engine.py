"""Encrypts the records in the tables of any engine. Their keys stay readable, since the engine sorts by them.

The name of an encrypted table ends with the label of its cipher. So the names in the folder show which keys are in use,
also for an incomplete table. Tables that share files have the same label.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, NoReturn

from raftkv.engine.engine_interface import Change, EngineTable, StorageEngine, TableSpace, changed_records
from raftkv.errors import CorruptData
from raftkv.interfaces import IDisk
from raftkv.persistence.data_directory import ENGINE_FOLDER
from raftkv.persistence.file_cipher import FileCipher, Keyring, key_id_of
from raftkv.persistence.key_file import MAX_ID_BYTES

_LABEL: Final = re.compile(rf"\+([\w.-]{{1,{MAX_ID_BYTES}}})\+([0-9a-f]{{64}})$", re.ASCII)


def table_name(stem: str, label: bytes) -> str:
    """Return the name of a table whose cipher has this label."""
    return f"{stem}+{key_id_of(label)}+{label[MAX_ID_BYTES:].hex()}" if label else stem


def table_label(name: str) -> bytes:
    """Return the label in the name of a table; empty if the table is not encrypted."""
    found = _LABEL.search(name)
    return found[1].encode().ljust(MAX_ID_BYTES, b"\0") + bytes.fromhex(found[2]) if found else b""


def table_key_id(name: str) -> str:
    """Return the id of the key that a table is encrypted with."""
    return key_id_of(table_label(name))


def table_cipher(disk: IDisk, name: str, keyring: Keyring) -> FileCipher:
    """Return the cipher of a table, with a new sequence of nonces.

    :raises raftkv.errors.KeyUnavailable: its key is missing or wrong.
    """
    return keyring.cipher_of(table_label(name), f"{disk.root}/{ENGINE_FOLDER}/{name}")


class SealedTable:
    """An :class:`~raftkv.engine.engine_interface.EngineTable` that decrypts. A record is bound to its key.

    :ivar stored: the table with the encrypted records.
    """

    def __init__(self, stored: EngineTable, cipher: FileCipher, path: str) -> None:
        self.stored = stored
        self.reads_in_parallel = stored.reads_in_parallel
        self._unseal = cipher.unseal
        self._refuse = partial(_refuse, path)
        self.get = cipher.unsealing(stored.get, self._refuse)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        found, unseal = zip(keys, self.stored.get_many(keys), strict=True), self._unseal
        return [None if sealed is None else unseal(sealed, key) or self._refuse() for key, sealed in found]

    def items(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        found, unseal = self.stored.items(start, end, reverse=reverse), self._unseal
        return ((key, unseal(sealed, key) or self._refuse()) for key, sealed in found)


def _refuse(path: str) -> NoReturn:
    # The label has shown that the key is right, and a packed record is never empty.
    raise CorruptData(path, 0, "a record was changed after its encryption")


class SealedEngine:
    """A :class:`~raftkv.engine.engine_interface.StorageEngine` that encrypts each table as its name says.

    :param keyring: a later reload of its keys has no effect here.
    """

    def __init__(self, engine: StorageEngine, keyring: Keyring) -> None:
        self.disk = engine.disk
        self.keyring = keyring.detached()
        self.large_value_bytes = engine.large_value_bytes
        self._engine = engine

    def open(self, name: str, *, for_long: bool = False) -> EngineTable:
        cipher = table_cipher(self.disk, name, self.keyring)
        table = self._engine.open(name, for_long=for_long)
        return SealedTable(table, cipher, f"{self.disk.root}/{ENGINE_FOLDER}/{name}") if cipher.label else table

    def write(self, name: str, previous: str, changes: Iterable[Change], *, defragment: bool = False) -> None:
        cipher = table_cipher(self.disk, name, self.keyring)
        if previous and table_label(previous) != cipher.label:
            # Into new files: a change in place would leave the old bytes in free pages and in lower levels.
            changes, previous = changed_records(self.open(previous), changes), ""
        if cipher.label:
            changes = ((key, None if record is None else cipher.seal(record, key)) for key, record in changes)
        self._engine.write(name, previous, changes, defragment=defragment)

    def limit_cache(self, size_bytes: int) -> None:
        self._engine.limit_cache(size_bytes)

    def space(self, name: str) -> TableSpace:
        return self._engine.space(name)

    def remove(self, name: str) -> None:
        self._engine.remove(name)

    def size_bytes(self) -> int:
        return self._engine.size_bytes()

    def run[T](self, job: partial[T], is_cancelled: Callable[[], bool] = bool) -> T:
        if self.keyring.keys.by_id:
            job = partial(run_with_keys, self.keyring, job.func, *job.args)
        return self._engine.run(job, is_cancelled)


def run_with_keys[T](keyring: Keyring, job: Callable[..., T], *arguments: Any) -> T:
    """A job that runs another one with a :class:`SealedEngine`."""
    *given, engine = arguments
    return job(*given, SealedEngine(engine, keyring))
