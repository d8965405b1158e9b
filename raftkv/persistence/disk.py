"""A data directory on a real file system: the :class:`~raftkv.interfaces.IDisk` of production.

It handles short writes, file systems without ``fallocate``, and folders that have to be synced. Everything blocks, so
it is called by worker threads and during the start only.

**Copy-on-write file systems.** A node allocates space for its log in advance and overwrites it, so that it can write
when the disk is full. btrfs, ZFS and bcachefs write a copy instead, which takes free space. btrfs overwrites in place
in a directory with the attribute ``C`` (``chattr +C``), which new files and folders inherit. It then keeps no checksums
for them, but each file of a node has its own.
"""

import contextlib
import errno
import fcntl
import os
import struct
import sys
from pathlib import Path
from typing import Final

from zope.interface import implementer

from raftkv.common.private_files import sync_directory, sync_file
from raftkv.errors import ConfigurationError
from raftkv.interfaces import IDisk, IFile
from raftkv.persistence.hard_state import HARD_STATE_FILE

LOCK_FILE = "lock"
_ZEROS = bytes(1024 * 1024)
_NO_FALLOCATE = frozenset({errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL})
_COPYING: Final = frozenset({"btrfs", "zfs", "bcachefs"})
_NO_COPIES: Final = 0x00800000  # FS_NOCOW_FL of Linux
_FLAGS: Final = struct.Struct("I")
_LONG_BYTES: Final = struct.calcsize("l")  # in the request number, although the kernel uses four bytes
_GET_ATTRIBUTES: Final = 0x80006601 | _LONG_BYTES << 16  # FS_IOC_GETFLAGS
_SET_ATTRIBUTES: Final = 0x40006602 | _LONG_BYTES << 16  # FS_IOC_SETFLAGS


class DirectoryLocked(ConfigurationError):
    """Another process uses the data directory.

    :ivar path: the directory.
    :ivar holder: process id of the other process, or ``None`` if it is unknown.
    """

    def __init__(self, path: str, holder: int | None) -> None:
        super().__init__(path, holder)
        self.path = path
        self.holder = holder

    def __str__(self) -> str:
        who = "another process" if self.holder is None else f"another process (pid {self.holder})"
        return f"data directory {self.path} is in use by {who}; each node needs its own directory"


@implementer(IDisk)
class LocalDisk:
    """One directory of the file system.

    :param root: the directory; :meth:`prepare` creates it.
    :param read_only: whether files are opened for reading only.
    :ivar root: the absolute path.
    """

    def __init__(self, root: str | os.PathLike[str], *, read_only: bool = False) -> None:
        self.root = os.path.abspath(root)
        self._lock_descriptor: int | None = None
        self._open_flags = os.O_RDONLY if read_only else os.O_RDWR

    def prepare(self) -> None:
        """Create the directory if it is missing, and lock it against other processes.

        The lock is taken with ``flock``, so it belongs to the open file. It survives the fork of a daemon, unlike a
        lock of ``fcntl``, and is released when the last process that has the file open ends.

        :raises DirectoryLocked: another process holds the lock.
        :raises raftkv.errors.ConfigurationError: the directory cannot be created or written.
        """
        if self._lock_descriptor is not None:
            return
        try:
            self._make_root()
            overwrite_in_place(self.root)
            descriptor = os.open(self._path(LOCK_FILE), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise ConfigurationError(
                f"data directory {self.root} cannot be used: {error.strerror or error}; "
                "expected a directory that this process may create and write"
            ) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = _read_holder(descriptor)
            os.close(descriptor)
            if error.errno in (errno.EAGAIN, errno.EACCES):
                raise DirectoryLocked(self.root, holder) from None
            raise ConfigurationError(f"data directory {self.root} cannot be locked: {error.strerror}") from error
        self._lock_descriptor = descriptor
        self.write_holder()

    def prepare_read_only(self) -> None:
        """Lock an existing directory against nodes, and open its files for reading only.

        :raises DirectoryLocked: another process uses it.
        :raises raftkv.errors.ConfigurationError: it is not a data directory, or cannot be read.
        """
        try:
            descriptor = os.open(self._path(LOCK_FILE), os.O_RDONLY | os.O_CLOEXEC)
        except OSError as error:
            raise ConfigurationError(
                f"{self.root} is not the data directory of a node: {LOCK_FILE}: {error.strerror or error}"
            ) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            holder = _read_holder(descriptor)
            os.close(descriptor)
            raise DirectoryLocked(self.root, holder) from None
        self._lock_descriptor = descriptor
        self._open_flags = os.O_RDONLY

    def write_holder(self) -> None:
        """Write this process's id into the lock file, for the error message of other processes.

        Called again after a daemon has forked. A failure is ignored, because the lock does not depend on it. The id is
        overwritten and the file not truncated, so that it needs no free space.
        """
        if self._lock_descriptor is not None:
            with contextlib.suppress(OSError):
                os.pwrite(self._lock_descriptor, b"%-20d\n" % os.getpid(), 0)

    def release(self) -> None:
        """Release the lock; calling it twice is allowed."""
        descriptor, self._lock_descriptor = self._lock_descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def open(self, name: str, create: bool = False) -> LocalFile:
        path = self._path(name)
        flags = self._open_flags | os.O_CLOEXEC | (os.O_CREAT if create else 0)
        return LocalFile(path, os.open(path, flags, 0o600))

    def exists(self, name: str) -> bool:
        return os.path.exists(self._path(name))

    def names(self, folder: str) -> list[str]:
        try:
            return sorted(os.listdir(self._path(folder)))
        except FileNotFoundError:
            return []

    def make_folder(self, name: str) -> None:
        os.makedirs(self._path(name), mode=0o700, exist_ok=True)

    def rename(self, old: str, new: str) -> None:
        os.replace(self._path(old), self._path(new))

    def remove(self, name: str) -> None:
        os.unlink(self._path(name))

    def sync_folder(self, name: str) -> None:
        sync_directory(self._path(name))

    def free_bytes(self) -> int:
        status = os.statvfs(self.root)
        return status.f_bavail * status.f_frsize

    def _path(self, name: str) -> str:
        return os.path.join(self.root, name) if name else self.root

    def _make_root(self) -> None:
        missing = []
        path = Path(self.root)
        while not path.exists():
            missing.append(path)
            path = path.parent
        # Without these syncs, a crash could lose a new directory with its content. The innermost existing folder may be
        # new, too, if an earlier start was killed. If its parent cannot be read, another user created it.
        with contextlib.suppress(PermissionError):
            sync_directory(str(path.parent))
        for folder in reversed(missing):
            folder.mkdir(mode=0o700, exist_ok=True)
            sync_directory(str(folder.parent))


@implementer(IFile)
class LocalFile:
    """An open file. All operations take an offset, so threads can share it.

    :param path: for messages.
    :param descriptor: an open file descriptor, which this object closes.
    """

    def __init__(self, path: str, descriptor: int) -> None:
        self._path = path
        self._descriptor: int | None = descriptor

    def write_at(self, offset: int, data: bytes) -> None:
        descriptor = self._open_descriptor()
        written = os.pwrite(descriptor, data, offset)
        if written == len(data):
            return
        rest = memoryview(data)[written:]
        while rest:  # a signal, a quota or a full disk can cause a short write; the next one raises the error
            offset += written
            written = os.pwrite(descriptor, rest, offset)
            rest = rest[written:]

    def read_at(self, offset: int, length: int) -> bytes:
        descriptor = self._open_descriptor()
        pieces = []
        while length > 0:  # Linux reads at most 2 GiB at once
            piece = os.pread(descriptor, length, offset)
            if not piece:
                break
            pieces.append(piece)
            offset += len(piece)
            length -= len(piece)
        return pieces[0] if len(pieces) == 1 else b"".join(pieces)

    def size(self) -> int:
        return os.fstat(self._open_descriptor()).st_size

    def truncate(self, length: int) -> None:
        os.ftruncate(self._open_descriptor(), length)

    def allocate(self, length: int) -> None:
        descriptor = self._open_descriptor()
        size = self.size()
        if length <= size:
            return
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(descriptor, 0, length)
            except OSError as error:
                if error.errno not in _NO_FALLOCATE:
                    raise
            else:
                return
        for offset in range(size, length, len(_ZEROS)):  # a sparse file would reserve nothing
            self.write_at(offset, _ZEROS[: length - offset])

    def sync(self) -> None:
        sync_file(self._open_descriptor())

    def forget_cached(self, offset: int = 0, length: int = 0) -> None:
        forget_cached(self._open_descriptor(), offset, length)

    def close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            os.close(descriptor)

    def _open_descriptor(self) -> int:
        if self._descriptor is None:
            raise OSError(errno.EBADF, "the file is closed", self._path)
        return self._descriptor


def forget_cached(descriptor: int, offset: int = 0, length: int = 0) -> None:
    """Remove a synced file, or a range of it, from the page cache, if the system supports it (macOS does not)."""
    if sys.platform != "darwin" and hasattr(os, "posix_fadvise"):
        os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_DONTNEED)


def _read_holder(descriptor: int) -> int | None:
    try:
        return int(os.pread(descriptor, 32, 0))
    except OSError, ValueError:
        return None  # the other process has not written its id yet


def overwrite_in_place(root: str) -> None:
    """Set the attribute ``C`` on a data directory and its folders, if the file system supports it."""
    _has_attribute(root, set_it=True)
    for entry in os.scandir(root):
        if entry.is_dir(follow_symlinks=False):
            _has_attribute(entry.path, set_it=True)


def copying_file_system(root: str) -> str:
    """Return the name of the file system if it copies overwritten data in this data directory, else ``""``."""
    name = file_system(root)
    if name not in _COPYING:
        return ""
    hard_state = os.path.join(root, HARD_STATE_FILE)  # created once, and then overwritten
    in_place = _has_attribute(root) and (not os.path.exists(hard_state) or _has_attribute(hard_state))
    return "" if in_place else name


def file_system(path: str, mounts: str = "/proc/self/mountinfo") -> str:
    """Return the type of the file system that contains a path; empty if unknown.

    :param mounts: a file in the format of Linux's ``/proc/self/mountinfo``.
    """
    found, length = "", 0
    try:
        with open(mounts, encoding="utf-8", errors="surrogateescape") as lines:
            for line in lines:
                mount, _, source = line.partition(" - ")
                folder = mount.split(" ")[4].replace("\\040", " ").rstrip("/")
                # If several file systems are mounted on one folder, the last one is visible.
                if f"{os.path.realpath(path)}/".startswith(f"{folder}/") and len(folder) >= length:
                    found, length = source.split(" ")[0], len(folder)
    except OSError:
        return ""
    return found


def _has_attribute(path: str, *, set_it: bool = False) -> bool:
    """Return whether a file or folder has the attribute ``C``.

    :param set_it: whether to set it first, if possible.
    """
    if sys.platform != "linux":  # the numbers of the requests may mean something else
        return False
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    try:
        attributes = bytearray(fcntl.ioctl(descriptor, _GET_ATTRIBUTES, bytes(_LONG_BYTES)))
        (flags,) = _FLAGS.unpack_from(attributes)
        if set_it and not flags & _NO_COPIES:
            _FLAGS.pack_into(attributes, 0, flags | _NO_COPIES)
            fcntl.ioctl(descriptor, _SET_ATTRIBUTES, bytes(attributes))
        return bool(flags & _NO_COPIES)
    except OSError:
        return False
    finally:
        os.close(descriptor)
