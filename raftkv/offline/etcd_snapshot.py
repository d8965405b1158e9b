"""Reads the current keys, the leases and the accounts in etcd's database: a snapshot, or the file ``db`` of a member.

The database has each change since the last compaction, in the order of revisions. SQLite sorts their keys in a
temporary file, and values are read where they are. So the memory depends on the leases and accounts, not on the keys.
"""

import sqlite3
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

from google.protobuf.message import DecodeError

from raftkv.errors import CorruptData, StorageError
from raftkv.etcd.etcd_messages import MESSAGES
from raftkv.etcd.protobuf_schema import MessageType, message_types
from raftkv.etcd.snapshot_envelope import BLOCK_BYTES, has_checksum
from raftkv.interfaces import IFile
from raftkv.kvstore.digest import Record
from raftkv.offline.archive_replay import Progress, StoredFile
from raftkv.offline.bolt_file import BoltFile
from raftkv.offline.etcdctl_files import open_file, verified_checksum
from raftkv.persistence.file_access import storage_errors

#: The values of the buckets ``key``, ``lease``, ``authUsers`` and ``authRoles``.
STORED: Final = {
    "KeyValue": MESSAGES["KeyValue"],
    **message_types(
        {
            "Lease": "1 ID int64, 2 TTL int64",
            "User": "1 name bytes, 2 password bytes, 3 roles bytes[], 4 options UserOptions",
            "UserOptions": "1 no_password bool",
            "Role": "1 name bytes, 2 permissions Permission[]",
            "Permission": "1 permType int64, 2 key bytes, 3 range_end bytes",
        },
        (),
    ),
}

REVISION: Final = struct.Struct(">QcQ")  #: revision, ``_``, number of the change; ``t`` follows for a deletion
TEMPORARY_FILE: Final = "a temporary file (set TMPDIR)"  #: in place of its path, in errors
_MAX_REVISION: Final = 2**62  # leaves room for the revisions of the new cluster
_MAX_TTL_SECONDS: Final = 9_000_000_000  # etcd's limit
_REPORT_BYTES: Final = 256 * 1024


class EtcdSnapshot:
    """A database whose structure was checked.

    :param index: an empty database of SQLite.
    :raises raftkv.errors.CorruptData: the file is damaged.
    :ivar has_checksum: whether the file ends with one. Without it, damage within a key or value cannot be noticed.
    :ivar checksum: SHA-256 of the database, in hex.
    :ivar leases: the time to live in seconds, by id.
    :ivar users: messages of :data:`STORED`; likewise ``roles``.
    :ivar is_closed: whether authentication is enabled.
    """

    def __init__(self, file: IFile, path: str, index: sqlite3.Connection, progress: Progress) -> None:
        self.path = path
        self._index = index
        self._progress = progress
        with storage_errors("read", path):
            self.size_bytes: int = file.size()
        self.has_checksum = has_checksum(self.size_bytes)
        if self.size_bytes % BLOCK_BYTES and not self.has_checksum:
            raise CorruptData(path, self.size_bytes, "the file is cut off, or something was appended to it")
        database_bytes, self.checksum = verified_checksum(file, path, progress)
        self._bolt = bolt = BoltFile(file, path, database_bytes)
        try:
            self._read()
        finally:
            bolt.check_unchanged()  # also explains what would look like damage

    def records(self, stage: str) -> Iterator[tuple[bytes, Record]]:
        """Yield the current keys in order.

        :param stage: for the progress.
        """
        done = reported = 0
        try:
            for key, offset, length in self._index.execute("SELECT key, offset, length FROM current ORDER BY rowid"):
                found = self._decode(STORED["KeyValue"], self._bolt.read(offset, length), offset)
                yield key, (found.value, found.create_revision, found.mod_revision, found.version, found.lease)
                done += length
                if done >= reported:
                    self._progress(stage, done, self._current_bytes)
                    reported = done + _REPORT_BYTES
        except CorruptData:
            self._bolt.check_unchanged()
            raise
        self._bolt.check_unchanged()

    def _read(self) -> None:
        bolt, index = self._bolt, self._index
        # etcd creates all of them at its start. A damaged name must not pass for a cluster without accounts.
        for name in (b"key", b"meta", b"lease", b"auth", b"authUsers", b"authRoles"):
            if not bolt.has_bucket(name):
                raise CorruptData(self.path, 0, f"expected a database of etcd 3, with the bucket {name.decode()}")
        self.is_closed = self._read_is_closed()
        self.users = [self._decode(STORED["User"], item.value, item.offset) for item in bolt.items(b"authUsers")]
        self.roles = [self._decode(STORED["Role"], item.value, item.offset) for item in bolt.items(b"authRoles")]
        self.leases: dict[int, int] = {}
        for item in bolt.items(b"lease"):
            lease = self._decode(STORED["Lease"], item.value, item.offset)
            if item.key != lease.ID.to_bytes(8, signed=True) or not 0 < lease.TTL <= _MAX_TTL_SECONDS:
                raise CorruptData(self.path, item.offset, "a lease is malformed")
            self.leases[lease.ID] = lease.TTL
        # A compaction may have removed the last revision, if that was a deletion.
        self.revision = 1
        for item in bolt.items(b"meta"):
            if item.key in (b"finishedCompactRev", b"scheduledCompactRev"):
                self.revision = max(self.revision, self._revision_of(item.value, item.offset))
        index.execute("CREATE TABLE changes (key BLOB, offset INTEGER, length INTEGER)")
        index.executemany("INSERT INTO changes VALUES (?, ?, ?)", self._changes())
        # With max(), SQLite takes the other columns from the row that has the maximum.
        index.execute(
            "CREATE TABLE current AS SELECT key, offset, length FROM "
            "(SELECT key, offset, length, max(rowid) FROM changes GROUP BY key) WHERE length > 0 ORDER BY key"
        )
        sums = index.execute("SELECT count(*), total(length) FROM current").fetchone()
        self.key_count, self._current_bytes = map(int, sums)

    def _read_is_closed(self) -> bool:
        """Refuse what is not known: a damaged entry must not open the cluster."""
        is_closed = False
        for item in self._bolt.items(b"auth"):
            if item.key == b"authEnabled" and item.value in (b"\0", b"\1"):
                is_closed = item.value == b"\1"
            elif item.key != b"authRevision":
                raise CorruptData(self.path, item.offset, "the state of authentication is malformed")
        return is_closed

    def _changes(self) -> Iterator[tuple[bytes, int, int]]:
        """Yield the key of each change, and the offset and length of its record; the length of a deletion is 0."""
        done = reported = 0
        compacted = self.revision
        for name, value, offset, _ in self._bolt.items(b"key"):
            is_deletion = name[REVISION.size :] == b"t"
            revision = self._revision_of(name[:-1] if is_deletion else name, offset)
            if not value and not is_deletion and revision <= compacted:
                continue  # written by "etcdutl snapshot restore --bump-revision", and kept by all later compactions
            found = self._decode(STORED["KeyValue"], value, offset)
            is_put = 0 < found.create_revision <= found.mod_revision == revision and 0 < found.version <= _MAX_REVISION
            if not found.key or not (is_deletion or is_put):
                raise CorruptData(self.path, offset, f"a record of revision {revision} is malformed")
            self.revision = max(self.revision, revision)
            yield found.key, offset, 0 if is_deletion else len(value)
            done += len(name) + len(value)
            if done >= reported:
                self._progress("reading the revisions", done, self.size_bytes)
                reported = done + _REPORT_BYTES

    def _revision_of(self, data: bytes, offset: int) -> int:
        if len(data) == REVISION.size:
            revision, separator, _ = REVISION.unpack(data)
            if separator == b"_" and revision <= _MAX_REVISION:
                return int(revision)
        raise CorruptData(self.path, offset, "a revision is malformed")

    def _decode(self, kind: MessageType, data: bytes, offset: int) -> Any:
        try:
            return kind.decode(data)
        except DecodeError:
            raise CorruptData(self.path, offset, f"expected a {kind.name}, got a malformed message") from None


@contextmanager
def open_etcd_snapshot(place: StoredFile, progress: Progress) -> Iterator[EtcdSnapshot]:
    """Check a file, and yield its content.

    :raises raftkv.errors.StorageError: it is damaged or unreadable, or there is no space to sort its keys.
    """
    with closing(open_file(place)) as file, temporary_index() as index:
        yield EtcdSnapshot(file, place.path, index, progress)


@contextmanager
def temporary_index() -> Iterator[sqlite3.Connection]:
    """Yield an empty database in a temporary file, which disappears even if the process is killed."""
    try:
        with closing(sqlite3.connect("")) as index:
            yield index
    except sqlite3.OperationalError as error:
        raise StorageError("write", TEMPORARY_FILE, str(error)) from error
