"""Turns a backup into a snapshot of etcd: the database of a member that has just compacted its whole history.

A backup has its records in the order of keys, and etcd's database in that of revisions. So they wait in a temporary
file while SQLite sorts their places. :mod:`raftkv.offline.etcd_accounts` translates the accounts.
"""

import hashlib
import os
import sqlite3
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from tempfile import TemporaryFile
from typing import IO, Any, Final

from raftkv.errors import ConfigurationError
from raftkv.kvstore import Restorer
from raftkv.kvstore.digest import Record
from raftkv.kvstore.history import History
from raftkv.kvstore.leases import Leases
from raftkv.kvstore.namespaces import DEFAULT, Namespace, number_of
from raftkv.kvstore.records import Records
from raftkv.offline.archive_replay import Progress, StoredFile, read_snapshot
from raftkv.offline.bolt_file import write_bolt_file
from raftkv.offline.etcd_accounts import EtcdAccounts
from raftkv.offline.etcd_import import quoted
from raftkv.offline.etcd_snapshot import REVISION, STORED, TEMPORARY_FILE, temporary_index
from raftkv.persistence.file_access import storage_errors

_RECORD_FIELDS: Final = ("key", "value", "create_revision", "mod_revision", "version", "lease")
_EMPTY_BUCKETS: Final = (b"alarm", b"cluster", b"members", b"members_removed")  # etcd's restore adds the members
_PIECE_BYTES: Final = 1024 * 1024


class _Changes:
    """The content of etcd's bucket ``key``.

    :ivar namespace: the one whose keys are kept; ``None`` keeps none.
    :ivar key_counts: by the number of the namespace.
    """

    def __init__(self, file: IO[bytes], index: sqlite3.Connection) -> None:
        self.namespace: Namespace | None = None
        self.key_counts: Counter[int] = Counter()
        self.largest_bytes = 0
        self._file = file
        self._index = index
        self._size_bytes = 0
        index.execute("CREATE TABLE changes (revision INTEGER, offset INTEGER, length INTEGER, is_deletion INTEGER)")

    def add_records(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
        self.key_counts.update(map(number_of, keys))
        self._add(
            (record[2], dict(zip(_RECORD_FIELDS, (key, *record), strict=True)))
            for key, record in zip(keys, records, strict=True)
        )

    def add_deletions(self, revision: int, keys: Iterable[bytes]) -> None:
        self._add(((revision, {"key": key}) for key in keys), are_deletions=True)

    def _add(self, changes: Iterable[tuple[int, dict[str, Any]]], *, are_deletions: bool = False) -> None:
        rows = []
        with storage_errors("write", TEMPORARY_FILE):
            for revision, fields in changes:
                if self.namespace is not None and number_of(fields["key"]) == self.namespace.number:
                    fields["key"] = self.namespace.strip(fields["key"])
                    length = self._file.write(STORED["KeyValue"].encode(fields))
                    rows.append((revision, self._size_bytes, length, are_deletions))
                    self._size_bytes += length
                    self.largest_bytes = max(self.largest_bytes, length)
            self._file.flush()
        self._index.executemany("INSERT INTO changes VALUES (?, ?, ?, ?)", rows)

    def items(self, last_revision: int, progress: Progress) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of the bucket in order."""
        previous = number = done = reported = 0
        for revision, offset, length, is_deletion in self._index.execute("SELECT * FROM changes ORDER BY 1, 2"):
            previous, number = revision, number + 1 if revision == previous else 0
            self._file.seek(offset)
            yield REVISION.pack(revision, b"_", number) + b"t" * is_deletion, self._file.read(length)
            done += length
            if done >= reported:
                progress("writing the keys", done, self._size_bytes)
                reported = done + _PIECE_BYTES
        if previous < last_revision:
            # etcdutl takes the revision from this bucket. Its --bump-revision writes such an empty record, too.
            yield REVISION.pack(last_revision, b"_", 0), b""


class _UnlistedLeases(Leases):
    def attach(self, number: int, key: bytes) -> None:
        """Do not keep the key; etcd also finds the keys of a lease in their records."""


class _PassingRestorer(Restorer):
    """Verifies a backup and passes on its records, and restores a store without records and history."""

    def __init__(self, changes: _Changes) -> None:
        self._changes = changes
        self._unpassed: list[tuple[Sequence[bytes], Sequence[Record]]] = []
        self._deleted: list[bytes] = []
        unpassed = self._unpassed

        class PassedRecords(Records):
            def __init__(self, leases: Leases) -> None:
                super().__init__(_UnlistedLeases())

            def __len__(self) -> int:
                return changes.key_counts.total()

            def _append(self, keys: Sequence[bytes], records: Sequence[Record]) -> None:
                unpassed.append((keys, records))

        super().__init__(PassedRecords)

    @property
    def _revision(self) -> int:
        return self.header.revision if self.header else 0

    def feed(self, chunk: bytes) -> None:
        super().feed(chunk)  # would report a full disk as a malformed chunk, so the writes follow it
        while self._unpassed:
            self._changes.add_records(*self._unpassed.pop())
        self._changes.add_deletions(self._revision, self._deleted)
        self._deleted.clear()

    def _feed_history(self, changes: tuple[tuple[Any, ...], ...], packed: bytes) -> None:
        """Keep the deletions of the last revision, since a watch may begin at the compact revision."""
        last = (change for change in changes if change[0] == self._revision and len(change) > 1)
        self._deleted += (key for _, key, _, is_deleted in last if is_deleted)

    def _finish_history(self) -> None:
        self._records.history = History.beginning_at(self._revision)


class EtcdExport:
    """A backup that was read and verified.

    :param name: of the namespace to write; ``None`` for ``default``, and the others then count as unsupported.
    :ivar key_count: in that namespace; likewise ``leases``, their ids.
    :ivar largest_bytes: of a record in etcd's encoding.
    """

    def __init__(self, place: StoredFile, changes: _Changes, progress: Progress, name: str | None) -> None:
        self._changes = changes
        self._progress = progress
        self._is_whole_cluster = name is None
        self._namespace = changes.namespace = (
            DEFAULT if name is None or name == DEFAULT.name else self._find(place, name)
        )
        _, self._store = read_snapshot(place, progress, restorer=_PassingRestorer(changes))
        self.accounts = self._store.accounts
        self.revision = self._store.revision
        self.key_count = changes.key_counts[self._namespace.number]
        self.largest_bytes = changes.largest_bytes
        self.leases = self._store.owned_leases(self._namespace.number, None)

    def _find(self, place: StoredFile, name: str) -> Namespace:
        """Read the backup without keeping a record: the names of the namespaces follow their keys."""
        _, store = read_snapshot(place, self._progress, restorer=_PassingRestorer(self._changes))
        self._changes.key_counts.clear()
        if (found := store.accounts.namespace(name)) is None:
            names = ", ".join(each.name for each in store.accounts.namespaces())
            raise ConfigurationError(f"--namespace: expected one of the backup ({names:.500}), got {name[:80]!r}")
        return found

    def unsupported(self) -> Iterator[str]:
        """Describe what :meth:`write` leaves out, apart from accounts."""
        for namespace in self.accounts.namespaces():
            if namespace.number != self._namespace.number:
                if self._is_whole_cluster:
                    yield f"namespace {namespace.name!r} (keys: {self._changes.key_counts[namespace.number]:,})"
            elif (
                namespace != Namespace(namespace.name, namespace.number)
                or namespace.number in self.accounts.share_table.rows
                or namespace.number in self.accounts.write_limit_table.rows
            ):
                yield f"quotas of the namespace {namespace.name!r}"
        start, end = self._namespace.range(b"", b"")
        for lock in self._store.locks(limit=self._store.ticket_count, start=start, end=end):
            yield f"lock {quoted(self._namespace.strip(lock.name))}"

    def write(self, file: IO[bytes], accounts: EtcdAccounts) -> str:
        """Write the snapshot to an empty file that is also open for reading, and return its checksum in hex."""
        compactions = (b"finishedCompactRev", b"scheduledCompactRev") if self.revision else ()
        buckets: dict[bytes, Iterable[tuple[bytes, bytes]]] = {
            **dict.fromkeys(_EMPTY_BUCKETS, ()),
            **accounts.buckets(),
            b"key": self._changes.items(self.revision, self._progress),
            b"lease": self._lease_items(),
            b"meta": [(name, REVISION.pack(self.revision, b"_", 0)) for name in compactions],
        }
        write_bolt_file(file, buckets)
        checksum, size_bytes = hashlib.sha256(), file.seek(0, os.SEEK_END)
        file.seek(0)
        while piece := file.read(_PIECE_BYTES):
            checksum.update(piece)
            self._progress("adding the checksum", file.tell(), size_bytes)
        file.write(checksum.digest())
        return checksum.hexdigest()

    def _lease_items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield each lease with its full time, rounded up to seconds, as etcd stores it by default."""
        for lease in filter(None, map(self._store.lease, self.leases)):
            yield lease.lease.to_bytes(8), STORED["Lease"].encode({"ID": lease.lease, "TTL": -(-lease.ttl_ms // 1000)})


@contextmanager
def open_export(place: StoredFile, progress: Progress, namespace: str | None = None) -> Iterator[EtcdExport]:
    """Read a backup.

    :raises raftkv.errors.StorageError: it is damaged or unreadable, or there is no space for its records.
    """
    # Closing the file repeats a write that has failed.
    with storage_errors("write", TEMPORARY_FILE), TemporaryFile() as file, temporary_index() as index:
        yield EtcdExport(place, _Changes(file, index), progress, namespace)
