"""Writes a received backup to a file, and checks it.

The file gets its name after it was received completely, synced and read back.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from itertools import compress, pairwise, starmap
from operator import lt
from types import TracebackType
from typing import Any, Final

from raftkv.errors import CorruptData
from raftkv.kvstore import Restorer, SnapshotError
from raftkv.kvstore.digest import Record
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.records import Records
from raftkv.offline.archive_replay import Progress, StoredFile, read_snapshot
from raftkv.offline.backup_stream import BackupStream
from raftkv.persistence.disk import LocalDisk, forget_cached, sync_file
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.key_file import NO_KEY
from raftkv.snapshot.snapshot_format import TAIL, new_digest

PARTIAL_SUFFIX = ".partial"
_KEPT_VALUE_BYTES: Final = 64  # of the history; a check needs only the length of a value
_PIECE_BYTES: Final = 1024 * 1024


class BackupFile:
    """An incomplete backup file. The ``with`` block removes it unless it was finished.

    :param path: the final path.
    """

    def __init__(self, path: str) -> None:
        self._path = os.path.abspath(path)
        self._temporary = self._path + PARTIAL_SUFFIX
        self._is_whole = False
        with storage_errors("create", self._temporary):
            self._file = open(self._temporary, "w+b")  # noqa: SIM115 - closed by the block
        self._stream = BackupStream(self._file, self._temporary)

    @property
    def received_bytes(self) -> int:
        """Size of the received data."""
        return self._stream.received_bytes

    def __enter__(self) -> BackupFile:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._file.close()
        if not self._is_whole:
            os.unlink(self._temporary)

    def write(self, data: bytes) -> None:
        """Append data.

        :raises raftkv.errors.StorageError: it cannot be written.
        """
        self._stream.write(data)

    def restart(self) -> None:
        """Discard the received data, because another file follows."""
        with storage_errors("truncate", self._temporary):
            self._file.seek(0)
            self._file.truncate()
        self._stream = BackupStream(self._file, self._temporary)

    def finish(self, digest: str) -> None:
        """Check, sync and read back the file, and rename it.

        :param digest: of the file according to the sender, in hex.
        :raises raftkv.errors.CorruptData: the received file is another one or damaged.
        :raises raftkv.errors.StorageError: the disk fails.
        """
        self._stream.finish(digest)
        with storage_errors("fsync", self._temporary):
            sync_file(self._file.fileno(), only_data=False)
            forget_cached(self._file.fileno())
        self._read_back(digest)
        self._file.close()
        with storage_errors("rename", self._temporary):
            os.replace(self._temporary, self._path)
        self._is_whole = True
        with storage_errors("fsync", os.path.dirname(self._path)):
            LocalDisk(os.path.dirname(self._path)).sync_folder("")

    def _read_back(self, expected: str) -> None:
        digest = new_digest()
        with storage_errors("read", self._temporary):
            self._file.seek(0)
            for offset in range(0, self.received_bytes - TAIL.size, _PIECE_BYTES):
                digest.update(self._file.read(min(_PIECE_BYTES, self.received_bytes - TAIL.size - offset)))
            tail = self._file.read()
        if digest.hexdigest() != expected or tail != self._stream.tail:
            raise CorruptData(self._temporary, 0, "the disk returned other data than was written")


def _recent_records(place: StoredFile) -> type[Records]:
    """Return records that count all of a backup, but keep only those that the check of its history needs."""
    with contextlib.closing(place.open_snapshot()) as reader:
        restorer = Restorer()
        with contextlib.suppress(SnapshotError):  # reported when the whole file is read
            restorer.feed(next(reader.chunks(), b""))
    oldest = restorer.header.compact_revision if restorer.header else 0

    class RecentRecords(Records):
        _count = 0
        _last: Sequence[bytes] = ()

        def __init__(self, leases: Leases) -> None:
            super().__init__(leases)
            self.large_bytes = _KEPT_VALUE_BYTES

        def __len__(self) -> int:
            return self._count

        def _append(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
            if not all(starmap(lt, pairwise([*self._last, *keys]))):
                raise ValueError("the keys are not in order")
            self._count, self._last = self._count + len(keys), keys[-1:] or self._last
            are_recent = [record[2] >= oldest for record in records]
            super()._append(list(compress(keys, are_recent)), list(compress(records, are_recent)))

    return RecentRecords


def backup_facts(place: StoredFile, progress: Progress) -> dict[str, Any]:
    """Read a complete backup, and return its properties.

    :raises raftkv.errors.CorruptData: it is damaged.
    """
    info, store = read_snapshot(place, progress, make_records=_recent_records(place))
    configuration = info.meta.configuration
    return {
        "cluster_id": info.cluster_id,
        "index": info.meta.index,
        "term": info.meta.term,
        "revision": info.revision,
        "compact_revision": store.compact_revision,
        "keys": store.key_count,
        "leases": store.lease_count,
        "sessions": store.session_count,
        "members": sorted(configuration.members),
        "voters": sorted(configuration.voters),
        "bytes": info.size_bytes,
        "raw_bytes": info.raw_bytes,
        "checksum": info.digest,
        "state_digest": store.digest(),
        **({} if info.key_id == NO_KEY else {"encryption_key": info.key_id}),
    }
