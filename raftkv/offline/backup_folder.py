"""A folder of regular backups: names the next one, and deletes old ones to limit their number and to make room.

Backups are ordered by their names, and none is deleted because of its age: a wrong clock must not remove them.
"""

import fcntl
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final

from raftkv.common.private_files import PARTIAL_SUFFIX
from raftkv.errors import CorruptData, NoRoom, StorageError
from raftkv.offline.backup_file import stored_checksum
from raftkv.snapshot.history_marks import linked_marks
from raftkv.snapshot.snapshot_format import FIXED_BYTES, HEAD, SnapshotHead, decode_head

MIN_KEPT: Final = 2  #: the number of valid backups of each history that is never deleted
_NAME_FORMAT: Final = "%Y%m%dT%H%M%SZ.snapshot"
_NAME: Final = re.compile(r"\d{8}T\d{6}Z\.snapshot", re.ASCII)
_SLACK: Final = 1.01  # a file needs more than its size: whole blocks, and their index


class BackupFolder:
    """The backups in one folder. Files with other names are left alone.

    :param free_percent: the folder does not grow into this last share of the file system.
    :ivar deleted: the names of the deleted files.
    """

    def __init__(self, path: str, *, free_percent: float) -> None:
        self.deleted: list[str] = []
        self._path = Path(path)
        self._free_percent = free_percent
        self._is_valid = cache(_is_valid)
        self._excess_bytes = 0  # what the new backup takes of the free share
        self._may_grow = False  # by less than one backup, although the share is taken

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other runs out, and delete the incomplete files of earlier ones."""
        self._path.mkdir(mode=0o700, exist_ok=True)
        with open(self._path / ".lock", "ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise StorageError("lock", str(self._path), "another backup is being saved there") from None
            for path in sorted(self._path.glob(f"*{PARTIAL_SUFFIX}")):
                if _NAME.match(path.name):
                    self._delete(path)
            yield

    def next_path(self, now: datetime) -> str:
        """Return the path for a new backup. It sorts after all others, even if a clock was wrong."""
        time = max([now, *(earlier + timedelta(seconds=1) for earlier in self._backups().values())])
        return str(self._path / time.strftime(_NAME_FORMAT))

    def heads(self) -> dict[str, SnapshotHead]:
        """Return the readable heads of the backups by their names, the oldest first. This needs no key."""
        return {path.name: head for path in self._backups() if (head := _head_of(path))}

    def make_room(self, size_bytes: int) -> None:
        """Delete the oldest backups so that a new one fits, but only if it then does.

        A repeated call deletes no more, so downloads that keep failing do not empty the folder.

        :raises NoRoom: it does not fit beside those that are never deleted.
        """
        total, _, free = shutil.disk_usage(self._path)
        # Not measured again after a deletion: some file systems report the space only seconds later.
        missing_bytes, share_bytes = int(size_bytes * _SLACK) - free, int(total * self._free_percent / 100)
        self._excess_bytes = 0
        if missing_bytes + share_bytes <= 0:
            return
        spare = self._spare()
        spare_bytes = sum(spare.values())
        # If other files have taken the share, winning it back could cost all backups.
        keeps_share = free >= share_bytes and spare_bytes >= missing_bytes + share_bytes
        replaces = not keeps_share and len(self._backups()) >= MIN_KEPT
        needed_bytes = missing_bytes if replaces else missing_bytes + share_bytes
        if needed_bytes > spare_bytes:
            reason = f"the backup has {size_bytes} bytes, and {needed_bytes - spare_bytes} bytes more space are needed"
            reason += f"; the last {MIN_KEPT} backups are kept of each history"
            if share_bytes and not replaces:
                reason += f", and {self._free_percent:g} % of the file system stay free (--leave-free)"
            raise NoRoom("write", str(self._path), reason)
        excess_bytes = min(size_bytes, missing_bytes + share_bytes)
        for path, freed_bytes in spare.items():
            if needed_bytes > 0:
                self._delete(path)
                needed_bytes -= freed_bytes
                excess_bytes -= freed_bytes
        self._excess_bytes = max(excess_bytes, 0)
        self._may_grow = spare_bytes < free

    def keep(self, count: int) -> None:
        """After a new backup was saved, delete the oldest ones that it replaces, and those beyond a number.

        The last ones of earlier histories do not count.
        """
        earlier = sum(len(self._last_valid(history)) for history in self._histories()[1:])
        surplus = max(len(self._backups()) - earlier - count, 1 if self._excess_bytes else 0)
        if not surplus:
            return
        for position, (path, size_bytes) in enumerate(self._spare().items()):
            # If rounded up, each backup of a growing store replaces two. That only helps if the folder is large.
            if position >= surplus and self._excess_bytes < (size_bytes if self._may_grow else 1):
                break
            self._delete(path)
            self._excess_bytes -= size_bytes

    def _spare(self) -> dict[Path, int]:
        """Return the backups that may be deleted with their sizes, the oldest first."""
        kept = {path for history in self._histories() for path in self._last_valid(history)}
        return {path: path.stat().st_size for path in self._backups() if path not in kept}

    def _last_valid(self, history: list[Path]) -> list[Path]:
        return list(islice(filter(self._is_valid, history), MIN_KEPT))

    def _histories(self) -> list[list[Path]]:
        """Group the backups by their history. The newest group comes first, and in each the newest backup."""
        heads = {path: _head_of(path) for path in reversed(self._backups())}
        histories: list[list[Path]] = []
        for path, head in heads.items():
            if found := next((each for each in histories if _precedes(head, heads[each[-1]])), None):
                found.append(path)
            else:
                histories.append([path])
        return histories

    def _backups(self) -> dict[Path, datetime]:
        """Return the backups with the times in their names, the oldest first."""
        found = {}
        for path in sorted(self._path.iterdir()):
            if _NAME.fullmatch(path.name) and path.is_file():
                with suppress(ValueError):  # no date, so not a name of ours
                    found[path] = datetime.strptime(path.name, _NAME_FORMAT).replace(tzinfo=UTC)
        return found

    def _delete(self, path: Path) -> None:
        path.unlink()
        self.deleted.append(path.name)


def other_backups(path: str, earlier: Mapping[str, SnapshotHead]) -> Iterator[str]:
    """Yield a description of the earlier backups of other clusters, and one of those of other histories.

    :param path: of a new backup. It has all acknowledged writes, so a higher index shows another history without marks.
    """
    if (new := _head_of(path)) is None:
        return
    if ids := sorted({head.cluster_id for head in earlier.values()} - {new.cluster_id}):
        yield f"another cluster ({', '.join(ids)}) than this one ({new.cluster_id})"
    heads = {name: head for name, head in earlier.items() if head.cluster_id == new.cluster_id}
    own = linked_marks(new.marks, (head.marks for head in heads.values()))
    names = [
        name for name, head in heads.items() if head.meta.index > new.meta.index or (own and not head.marks <= own)
    ]
    if names:
        yield f"another cluster with the same id, the last in {names[-1]}: this one was founded or restored again"


def _precedes(older: SnapshotHead | None, newer: SnapshotHead | None) -> bool:
    """Return whether two successive backups can be from one history. Those without a readable head count as one."""
    if older is None or newer is None:
        return older is newer
    # Unlike SnapshotHead.marks, also without an id: backups from before 0.8.0 must not pass for any history's.
    first, second = (
        {head.history_id, *(member.incarnation for member in head.meta.configuration.members.values())} - {""}
        for head in (older, newer)
    )
    is_linked = bool(first & second) or not (first or second)
    return is_linked and older.cluster_id == newer.cluster_id and older.meta.index <= newer.meta.index


def _head_of(path: str | Path) -> SnapshotHead | None:
    """Return the head of a backup; ``None`` if it cannot be read."""
    try:
        with open(path, "rb") as file:
            fixed = file.read(FIXED_BYTES)
            return decode_head(HEAD.decode(fixed, file.read(HEAD.body_bytes(fixed, "")), ""))
    except CorruptData, OSError:
        return None


def _is_valid(path: Path) -> bool:
    with open(path, "rb") as file:
        return stored_checksum(file) is not None
