"""The snapshots of a node, in the folder ``snapshots`` of its data directory. Everything here blocks.

All calls have to come from one thread at a time.
"""

import re
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from copy import copy

from raftkv.errors import CorruptData, InvariantViolation, KeyUnavailable, StorageError
from raftkv.interfaces import IDisk
from raftkv.persistence.data_directory import SNAPSHOT_FOLDER
from raftkv.persistence.file_access import TEMPORARY_SUFFIX, remove_temporary_files, storage_errors
from raftkv.persistence.file_cipher import NO_KEYS, Keyring
from raftkv.persistence.key_file import NO_KEY
from raftkv.persistence.own_files import RECEIVED_PARTS, SNAPSHOTS, STATE_FILES, TEMPORARY_SNAPSHOTS, own_names
from raftkv.raft.messages import SnapshotMeta
from raftkv.snapshot.snapshot_file import (
    CheckedFrames,
    SnapshotInfo,
    SnapshotReader,
    SnapshotReceiver,
    SnapshotWriter,
    discard,
    open_reader,
    read_label,
    verify_file,
)
from raftkv.snapshot.snapshot_format import SnapshotHead

SUFFIX = ".snapshot"
PARTIAL_SUFFIX = ".partial"

_DIGEST = re.compile(r"[0-9a-f]{32}", re.ASCII)

Unreadable = Callable[[CorruptData], None]  #: called with the error of each damaged file


def snapshot_name(index: int, term: int) -> str:
    """Return the name of a snapshot file; names sort by index."""
    return f"{index:020d}-{term:020d}{SUFFIX}"


class SnapshotDirectory:
    """The snapshots of one node.

    :param disk: the data directory.
    :param cluster_id: of this node; snapshots of other clusters count as unreadable.
    :param unreadable: called each time that a damaged file is found.
    :param history_id: returns the id for new files; empty while it is unknown.
    """

    def __init__(
        self,
        disk: IDisk,
        *,
        cluster_id: str,
        unreadable: Unreadable,
        keyring: Keyring = NO_KEYS,
        history_id: Callable[[], str] = lambda: "",
    ) -> None:
        self.keyring = keyring
        self._receiver: SnapshotReceiver | None = None  # the latest one
        self._disk = disk
        self._folder = SNAPSHOT_FOLDER
        self._cluster_id = cluster_id
        self._history_id = history_id
        self._unreadable = unreadable
        self._pinned: Counter[str] = Counter()
        self._read_back = ""  # name of the file that was verified last
        self._checked_at_start: dict[str, CheckedFrames] | None = None  # by digest; None before that check

    def beside(self, folder: str) -> SnapshotDirectory:
        """Return another folder of the node with files of the same format."""
        other = copy(self)
        other._folder, other._pinned, other._read_back = folder, Counter(), ""
        return other

    def clean(self) -> None:
        """Remove incomplete files, except received ones, whose transfer can continue.

        :raises raftkv.errors.KeyUnavailable: the key of a snapshot is missing or wrong.
        """
        remove_temporary_files(self._disk, self._folder, TEMPORARY_SNAPSHOTS)
        self._report_keys()

    def finish_rotation(self) -> None:
        """Remove the file of an interrupted transfer, which may have any key, and report the keys of the others."""
        if self._receiver is None or not self._receiver.is_open:
            self._remove_partial_files(keep="")
            self._sync_folder()
        self._report_keys()

    def _report_keys(self) -> None:
        if not self.keyring.tracks_files:
            self.keyring.report(self._folder, [NO_KEY])
            return
        with storage_errors("read", f"{self._disk.root}/{self._folder}"):
            names = [name for name in own_names(self._disk, self._folder, *STATE_FILES) if SNAPSHOTS.match(name)]
        key_ids = set()
        for name in names:
            file = f"{self._folder}/{name}"
            label = read_label(self._disk, file)
            is_complete = name.endswith(SUFFIX)
            try:
                if is_complete or label is not None:  # with a damaged head, it is not known to be encrypted
                    key_ids.add(self.keyring.cipher_of(label or b"", f"{self._disk.root}/{file}").key_id)
            except KeyUnavailable:
                if is_complete:  # otherwise it was received, and waits for its key
                    raise
        self.keyring.report(self._folder, key_ids)

    def list(self) -> Sequence[SnapshotInfo]:
        """Return the readable snapshots, newest first; only head and tail are checked."""
        found = []
        for name in self._names():
            try:
                reader = self._open(name)
            except CorruptData as error:
                self._unreadable(error)
                continue
            reader.close()
            found.append(reader.info)
        return found

    def list_verified(self) -> Sequence[SnapshotInfo]:
        """Return the readable snapshots, newest first; the first one is checked completely."""
        found = [*self.list()]
        while found and not self._is_sound(found[0].name):
            del found[0]
        return found

    def newest(self, before: int = 0) -> SnapshotInfo | None:
        """Return the newest snapshot whose checksums are all valid.

        :param before: only one that ends before this index; 0 for any.
        """
        checked: dict[str, CheckedFrames] = {}
        if self._checked_at_start is None:
            self._checked_at_start = checked
        for name in self._names():
            if before and name >= snapshot_name(before, 0):
                continue
            try:
                with closing(self._open(name)) as reader:
                    checked[reader.info.digest] = reader.verify_unchanged()
                return reader.info
            except CorruptData as error:
                self._unreadable(error)
        return None

    def unfinished_bytes(self) -> int:
        """Return the size of the files that this node is writing."""
        size_bytes = 0
        with storage_errors("read", f"{self._disk.root}/{self._folder}"):
            for name in own_names(self._disk, self._folder, TEMPORARY_SNAPSHOTS):
                with closing(self._disk.open(f"{self._folder}/{name}")) as file:
                    size_bytes += file.size()
        return size_bytes

    def newest_meta(self) -> SnapshotMeta | None:
        """Return index, term and configuration of the newest valid snapshot."""
        info = self.newest()
        return None if info is None else info.meta

    def open(self, info: SnapshotInfo) -> SnapshotReader:
        """Open a snapshot; it stays readable if it is pruned in the meantime.

        :raises raftkv.errors.CorruptData: its head or tail is damaged.
        """
        return self._open(info.name)

    def open_for_restore(self, info: SnapshotInfo) -> SnapshotReader:
        """Like :meth:`open`. The first restore relies on the check of the whole file by the first :meth:`newest`."""
        checked, self._checked_at_start = self._checked_at_start or {}, {}
        reader = self.open(info)
        reader.checked = checked.get(reader.info.digest, ())
        return reader

    def open_at(self, meta: SnapshotMeta) -> SnapshotReader:
        """Open the snapshot with this index and term, like :meth:`open`."""
        return self._open(snapshot_name(meta.index, meta.term))

    def open_newest(self) -> SnapshotReader | None:
        """Open the newest valid snapshot; ``None`` if there is none.

        The whole file is checked, because other members would refuse a damaged one.
        """
        for name in self._names():
            try:
                reader = self._open(name)
            except CorruptData as error:
                self._unreadable(error)
                continue
            try:
                reader.verify()
            except CorruptData as error:
                reader.close()
                self._unreadable(error)
            except StorageError:
                reader.close()
                raise
            else:
                return reader
        return None

    def open_pinned(self, digest: str | None = None) -> SnapshotReader | None:
        """Open a snapshot, and keep its file until :meth:`unpin`; ``None`` if there is none.

        :param digest: of a snapshot that was read earlier; ``None`` for the newest valid one.
        """
        if digest is None:
            reader = self.open_newest()
        else:
            found = next((info for info in self.list() if info.digest == digest), None)
            reader = None if found is None else self._open(found.name)
        if reader is not None:
            self._pinned[reader.info.name] += 1
        return reader

    def unpin(self, reader: SnapshotReader) -> None:
        """Close a snapshot from :meth:`open_pinned`; it may be pruned again."""
        reader.close()
        name = reader.info.name
        self._pinned[name] -= 1
        if not self._pinned[name]:
            del self._pinned[name]

    def head(self, meta: SnapshotMeta, revision: int, *, is_without_users: bool = False) -> SnapshotHead:
        """Return the head for a state of this node; any thread may call this."""
        return SnapshotHead(
            cluster_id=self._cluster_id,
            meta=meta,
            revision=revision,
            history_id=self._history_id(),
            is_without_users=is_without_users,
        )

    def create(self, meta: SnapshotMeta, revision: int, *, is_without_users: bool = False) -> SnapshotWriter:
        """Create a snapshot file for the state of this node."""
        name = snapshot_name(meta.index, meta.term)
        return SnapshotWriter(
            self._disk,
            temporary=f"{self._folder}/{name}{TEMPORARY_SUFFIX}",
            name=name,
            head=self.head(meta, revision, is_without_users=is_without_users),
            install=self.install,
            keyring=self.keyring,
            key_id=self.keyring.hold(self._folder),
        )

    def receive(self, *, index: int, term: int, size_bytes: int, digest: str) -> SnapshotReceiver:
        """Start or continue to receive a file from another member.

        Incomplete files of other transfers are removed.

        :param digest: as in the sender's :class:`SnapshotInfo`, like the other parameters.
        :raises ValueError: a parameter is invalid.
        """
        if index <= 0 or term <= 0 or size_bytes <= 0 or not _DIGEST.fullmatch(digest):
            raise ValueError(f"no snapshot has index {index}, term {term}, {size_bytes} bytes, digest {digest!r}")
        name = snapshot_name(index, term)
        partial = f"{name}.{size_bytes}.{digest}{PARTIAL_SUFFIX}"
        self._remove_partial_files(keep=partial)
        self._receiver = SnapshotReceiver(
            self._disk,
            partial=f"{self._folder}/{partial}",
            name=name,
            index=index,
            term=term,
            size_bytes=size_bytes,
            digest=digest,
            cluster_id=self._cluster_id,
            install=self.install,
            paused=self._report_keys,  # the file has the sender's key, or none
            keyring=self.keyring,
        )
        return self._receiver

    def prune(self, keep: int) -> Sequence[str]:
        """Remove old snapshots; return their names.

        Only files older than the ``keep`` newest readable ones are removed. Newer unreadable files are kept for an
        analysis, and pinned files until the next call. If the newest snapshot has become damaged, nothing is removed.

        :param keep: at least 1.
        """
        if keep < 1:
            raise InvariantViolation(f"cannot keep {keep} snapshots")
        kept = [info.name for info in self.list()[:keep]]
        if len(kept) < keep:
            return []
        removed = [name for name in self._names() if name < kept[-1] and name not in self._pinned]
        if removed and not self._is_sound(kept[0]):
            return []
        for name in removed:
            discard(self._disk, f"{self._folder}/{name}")
        if removed:
            self._sync_folder()
        self._read_back = ""  # by the next call, the verification is too old
        return removed

    def remove_before(self, index: int) -> None:
        """Remove the snapshots that end before an index, even the newest one; pinned files stay."""
        for name in self._names():
            if name < snapshot_name(index, 0) and name not in self._pinned:
                discard(self._disk, f"{self._folder}/{name}")
                self._sync_folder()  # a power loss must not restore it after its key was removed

    def remove_at(self, index: int) -> None:
        """Remove the snapshot that ends at an index, if there is one, because its content is wrong."""
        for name in self._names():
            if snapshot_name(index, 0) <= name < snapshot_name(index + 1, 0):
                discard(self._disk, f"{self._folder}/{name}")
                self._sync_folder()

    def keep_only(self, meta: SnapshotMeta) -> None:
        """Remove all other snapshots, because their state cannot be trusted.

        :raises raftkv.errors.CorruptData: this snapshot is unreadable; then nothing is removed.
        """
        kept = snapshot_name(meta.index, meta.term)
        self._open(kept).close()
        for name in self._names():
            if name != kept:
                discard(self._disk, f"{self._folder}/{name}")
        self._sync_folder()

    def _is_sound(self, name: str) -> bool:
        """Return whether a whole file is valid. A file that was just read back is not read again."""
        if name == self._read_back:
            return True
        try:
            verify_file(self._disk, f"{self._folder}/{name}", name, self.keyring)
        except CorruptData as error:
            self._unreadable(error)
            return False
        return True

    def _names(self) -> Sequence[str]:
        with storage_errors("read", f"{self._disk.root}/{self._folder}"):
            return own_names(self._disk, self._folder, SNAPSHOTS)[::-1]

    def _open(self, name: str) -> SnapshotReader:
        reader = open_reader(SnapshotReader, self._disk, f"{self._folder}/{name}", self.keyring)
        meta = reader.info.meta
        if reader.info.cluster_id != self._cluster_id:
            reason = f"the snapshot belongs to another cluster, {reader.info.cluster_id}"
        elif snapshot_name(meta.index, meta.term) != name:
            reason = f"its name does not match entry {meta.index}, term {meta.term}"
        else:
            return reader
        reader.close()
        raise CorruptData(reader.path, 0, reason)

    def install(self, temporary: str, info: SnapshotInfo) -> SnapshotInfo:
        """Rename a file that was synced and read back."""
        self.keyring.hold(self._folder, info.key_id)
        with storage_errors("rename", f"{self._disk.root}/{temporary}"):
            self._disk.rename(temporary, f"{self._folder}/{info.name}")
        self._sync_folder()
        self._read_back = info.name
        return info

    def _sync_folder(self) -> None:
        with storage_errors("fsync", f"{self._disk.root}/{self._folder}"):
            self._disk.sync_folder(self._folder)

    def _remove_partial_files(self, keep: str) -> None:
        for name in own_names(self._disk, self._folder, RECEIVED_PARTS):
            if name != keep:
                discard(self._disk, f"{self._folder}/{name}")
