"""Disk space that a node allocates in advance and releases when the disk is full (B50).

On a full disk, a node could neither extend its log nor write the snapshot that allows it to shorten the log. So it
keeps a file that only occupies space. When the disk is full, the space is used in two parts:

* One half belongs to the log, in whole segments. It is released one segment at a time, when the log needs it. So a node
  knows how much it can still write, whatever else uses the disk.
* The other half is released at once, for snapshots and small files.

The file is restored when there is enough free space again. Everything here blocks, and may be called by any thread.
"""

import threading
from collections.abc import Callable
from typing import Final

from raftkv.errors import NoRoom
from raftkv.interfaces import IDisk
from raftkv.persistence.file_access import NoRoomForFile, storage_errors

RESERVE_FILE: Final = "reserve"

_LOG_SHARE: Final = 2  # the log's part is the size divided by this
_SHORT_BYTES: Final = 16 * 1024  # larger than any small file


class DiskReserve:
    """The reserved space of one node.

    :param disk: the data directory.
    :param size_bytes: how much to reserve; 0 for none.
    :param segment_bytes: size of a log segment; 0 if the log has no part in the reserve.
    :ivar is_whole: whether all of the space is reserved.
    """

    def __init__(self, disk: IDisk, *, size_bytes: int, segment_bytes: int = 0) -> None:
        self.size_bytes = size_bytes
        self._segment_bytes = segment_bytes
        self._log_share_bytes = size_bytes // _LOG_SHARE // segment_bytes * segment_bytes if segment_bytes else 0
        self._disk = disk
        self._path = f"{disk.root}/{RESERVE_FILE}"
        self._lock = threading.Lock()
        self.is_whole = not size_bytes
        self._log_bytes = 0

    @property
    def log_bytes(self) -> int:
        """How much of the reserved space is for the log."""
        return self._log_bytes

    def fill(self, *, spare_bytes: int = 0) -> bool:
        """Reserve the missing space; return whether all of it is reserved.

        If the disk has too little free space, only the log's part is filled, and only as far as the other part stays
        free.

        :param spare_bytes: free space that must remain.
        :raises raftkv.errors.StorageError: the disk fails, other than for lack of space.
        """
        with self._lock:
            if self.is_whole and self.size_bytes:
                return True
            present, free = self._present_bytes(), self._disk.free_bytes()
            if present == self.size_bytes:
                self.is_whole = True
            elif free + present >= self.size_bytes + spare_bytes:
                self.is_whole = self._take(present, self.size_bytes)
                present = self._present_bytes()
            if not self.is_whole and self._segment_bytes:
                present = self._fill_for_the_log(present, free)
            self._log_bytes = min(present, self._log_share_bytes)
            return self.is_whole

    def release(self, log_bytes: int = 0) -> bool:
        """Release the part for other files, and as much of the log's part as it needs; return whether any was released.

        :param log_bytes: how much the log needs.
        """
        with self._lock:
            self.is_whole = not self.size_bytes
            present = self._present_bytes()
            kept = min(present, self._log_share_bytes) - log_bytes
            return self._shrink(present, max(0, kept))

    def charge_log(self, log_bytes: int) -> None:
        """Take a new segment from the log's part if the disk is full: the free space is then the other part."""
        if not self.is_whole and self._log_bytes:
            self.release(log_bytes)

    def write_with_reserve[T](self, write: Callable[[], T]) -> T:
        """Write a small file; if the disk is full, release reserved space and try again.

        :param write: writes the file, and leaves nothing of it if the disk is full, as ``write_whole`` does.
        """
        try:
            return write()
        except NoRoomForFile:
            if not self.release() and not self.release(_SHORT_BYTES):
                raise
        return write()

    def _present_bytes(self) -> int:
        if not self._disk.exists(RESERVE_FILE):
            return 0
        with storage_errors("read", self._path):
            file = self._disk.open(RESERVE_FILE)
            try:
                size: int = file.size()
            finally:
                file.close()
        return size

    def _fill_for_the_log(self, present: int, free: int) -> int:
        """Reserve segments for the log, and leave the size of the other part free; return the reserved size."""
        segments = max(0, free - (self.size_bytes - self._log_share_bytes)) // self._segment_bytes
        wanted = min(self._log_share_bytes, present + segments * self._segment_bytes)
        if wanted > present:
            self._take(present, wanted)
            present = self._present_bytes()
        return present

    def _take(self, present: int, wanted: int) -> bool:
        if present > self.size_bytes or not self.size_bytes:  # the setting was changed
            self._shrink(present, 0)
            present = 0
        if not self.size_bytes:
            return True
        try:
            with storage_errors("allocate", self._path):
                file = self._disk.open(RESERVE_FILE, create=True)
                try:
                    file.allocate(wanted)
                finally:
                    file.close()
        except NoRoom:
            # Other programs write, too, and the file system needs some space for itself.
            self._shrink(self._present_bytes(), present)
            return False
        return True

    def _shrink(self, present: int, kept: int) -> bool:
        """Reduce the reserved space; return whether any was released."""
        self._log_bytes = min(present, kept, self._log_share_bytes)
        if not self._disk.exists(RESERVE_FILE) or 0 < present <= kept:
            return False
        if kept:
            with storage_errors("truncate", self._path):
                file = self._disk.open(RESERVE_FILE)
                try:
                    file.truncate(kept)
                finally:
                    file.close()
        else:
            with storage_errors("remove", self._path):
                self._disk.remove(RESERVE_FILE)
        return True
