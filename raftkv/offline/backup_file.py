"""Writes a received backup to a file, and checks it.

The file gets its name after it was received completely, synced and read back.
"""

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from itertools import compress, pairwise, starmap
from operator import lt
from typing import IO, Any, Final

from raftkv.common.private_files import private_file, sync_file
from raftkv.errors import CorruptData
from raftkv.interfaces import IDisk
from raftkv.kvstore import Restorer, SnapshotError
from raftkv.kvstore.digest import Record
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.records import Records
from raftkv.offline.archive_replay import Progress, StoredFile, read_snapshot
from raftkv.offline.backup_stream import BackupStream
from raftkv.persistence.data_directory import SNAPSHOT_FOLDER
from raftkv.persistence.disk import forget_cached
from raftkv.persistence.file_access import storage_errors
from raftkv.persistence.file_cipher import Keyring
from raftkv.persistence.key_file import NO_KEY
from raftkv.snapshot.log_archive import cluster_folder
from raftkv.snapshot.snapshot_file import SnapshotInfo
from raftkv.snapshot.snapshot_format import TAIL, decode_tail, new_digest

_KEPT_VALUE_BYTES: Final = 64  # of the history; a check needs only the length of a value
_PIECE_BYTES: Final = 1024 * 1024


class BackupFile(BackupStream):
    """A backup that is written to a file, so that it can begin again and be read back."""

    def __init__(self, file: IO[bytes], name: str, make_room: Callable[[int], None]) -> None:
        super().__init__(file, name)
        self._make_room = make_room

    def begin(self, size_bytes: int) -> None:
        """Begin a backup of this size, in place of the received data."""
        self.discard()
        self._make_room(size_bytes)

    def discard(self) -> None:
        """Discard the received data."""
        with storage_errors("truncate", self._name):
            self._stream.seek(0)
            self._stream.truncate()
        super().__init__(self._stream, self._name)

    def finish(self, digest: str) -> None:
        """Check, sync and read back the file.

        :param digest: of the file according to the sender, in hex.
        :raises raftkv.errors.CorruptData: the received file is another one or damaged.
        :raises raftkv.errors.StorageError: the disk fails.
        """
        super().finish(digest)
        with storage_errors("fsync", self._name):
            sync_file(self._stream.fileno(), only_data=False)
            forget_cached(self._stream.fileno())
        with storage_errors("read", self._name):
            if stored_checksum(self._stream) != digest:
                raise CorruptData(self._name, 0, "the disk returned other data than was written")


@contextlib.contextmanager
def backup_file(path: str, make_room: Callable[[int], None] = lambda size_bytes: None) -> Iterator[BackupFile]:
    """Yield a private file for a backup; the block has to finish it, or raise an error.

    :param make_room: called with the size of the backup before it is written.
    """
    with storage_errors("write", path), private_file(path) as file:
        yield BackupFile(file, path, make_room)


def stored_checksum(file: IO[bytes]) -> str | None:
    """Read a whole backup, and return its checksum in hex; ``None`` if it is damaged. This needs no key."""
    digest, body_bytes = new_digest(), file.seek(0, os.SEEK_END) - TAIL.size
    file.seek(0)
    for offset in range(0, body_bytes, _PIECE_BYTES):
        digest.update(file.read(min(_PIECE_BYTES, body_bytes - offset)))
    try:
        tail = decode_tail(file.read(), "", max(0, body_bytes))
    except CorruptData:
        return None
    return tail.digest.hex() if tail.digest == digest.digest() else None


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


def check_snapshot(disk: IDisk, info: SnapshotInfo, keyring: Keyring, progress: Progress = lambda *_: None) -> None:
    """Check the content of a snapshot in a data directory, as a node does when it loads it.

    :raises raftkv.errors.CorruptData: it is damaged, or contradicts itself.
    """
    backup_facts(StoredFile(disk=disk, file=f"{SNAPSHOT_FOLDER}/{info.name}", keyring=keyring), progress)


def backup_facts(place: StoredFile, progress: Progress) -> dict[str, Any]:
    """Read a complete backup, and return its properties.

    :raises raftkv.errors.CorruptData: it is damaged.
    """
    info, store = read_snapshot(place, progress, restorer=Restorer(_recent_records(place)))
    configuration = info.meta.configuration
    return {
        "cluster_id": info.cluster_id,
        **({"history_id": info.history_id} if info.history_id else {}),
        "archive_folder": cluster_folder(info.cluster_id, store.origin.history_id if store.origin else ""),
        "index": info.meta.index,
        "term": info.meta.term,
        "revision": info.revision,
        "compact_revision": store.compact_revision,
        "keys": store.key_count,
        "leases": store.lease_count,
        "sessions": store.session_count,
        "closed": not store.accounts.is_open,
        "members": sorted(configuration.members),
        "voters": sorted(configuration.voters),
        "bytes": info.size_bytes,
        "raw_bytes": info.raw_bytes,
        "checksum": info.digest,
        "state_digest": store.digest(),
        **({} if info.key_id == NO_KEY else {"encryption_key": info.key_id}),
    }
