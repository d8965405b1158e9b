"""A folder of regular backups: names the next one, and deletes old ones to limit their number and to make room.

Backups are ordered by their names, and none is deleted because of its age: a wrong clock must not remove them.
"""

from __future__ import annotations

import fcntl
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Final

from raftkv.errors import NoRoom, StorageError
from raftkv.offline.backup_file import stored_checksum
from raftkv.private_files import PARTIAL_SUFFIX

MIN_KEPT: Final = 2  #: the number of valid backups that is never deleted
_NAME_FORMAT: Final = "%Y%m%dT%H%M%SZ.snapshot"
_NAME: Final = re.compile(r"\d{8}T\d{6}Z\.snapshot", re.ASCII)
_SLACK: Final = 1.01  # a file needs more than its size: whole blocks, and their index


class BackupFolder:
    """The backups in one folder. Files with other names are left alone.

    :param free_percent: the share of the file system that backups leave free.
    :ivar deleted: the names of the deleted files.
    """

    def __init__(self, path: str, *, free_percent: float) -> None:
        self.deleted: list[str] = []
        self._path = Path(path)
        self._free_percent = free_percent
        self._is_valid = cache(_is_valid)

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

    def prepare(self) -> None:
        """Make room for a backup like the last one, since the node may need this disk to write its snapshot."""
        backups = list(self._backups())
        self._free(backups[-1].stat().st_size if backups else 0)

    def make_room(self, size_bytes: int) -> None:
        """Delete the oldest backups until a new one fits.

        :raises NoRoom: it does not fit beside those that are never deleted.
        """
        if missing_bytes := self._free(size_bytes):
            share = f", and {self._free_percent:g} % of the file system stay free" if self._free_percent else ""
            reason = f"the backup has {size_bytes} bytes, and {missing_bytes} bytes more space are needed"
            raise NoRoom("write", str(self._path), f"{reason}; the last {MIN_KEPT} backups are kept{share}")

    def keep(self, count: int) -> None:
        """Delete the oldest backups beyond a number."""
        while len(self._backups()) > count and self._delete_oldest():
            pass

    def _free(self, size_bytes: int) -> int:
        """Make as much room as is needed and allowed; return the number of bytes that are still missing."""
        total, _, free = shutil.disk_usage(self._path)
        # Not measured again after a deletion: some file systems report the space only seconds later.
        missing_bytes = int(size_bytes * _SLACK + total * self._free_percent / 100) - free
        while missing_bytes > 0 and (freed_bytes := self._delete_oldest()):
            missing_bytes -= freed_bytes
        return max(missing_bytes, 0)

    def _delete_oldest(self) -> int:
        """Delete one backup, and return its size, at least 1; 0 if none may be deleted."""
        backups = list(self._backups())
        kept = list(islice(filter(self._is_valid, reversed(backups)), MIN_KEPT))
        for path in backups:
            if path not in kept:
                size_bytes = path.stat().st_size
                self._delete(path)
                return max(size_bytes, 1)
        return 0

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


def _is_valid(path: Path) -> bool:
    with open(path, "rb") as file:
        return stored_checksum(file) is not None
