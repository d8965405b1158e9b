"""Writes files with secrets outside of a data directory, such as backups, exports and keys, and syncs files."""

import errno
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO, Final

if sys.platform != "win32":
    import fcntl

PARTIAL_SUFFIX: Final = ".partial"  #: of an incomplete file, which remains only if its process is killed
_NO_FULL_SYNC: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})
_PREFIX_LENGTH: Final = 50  # characters; a name may have 255 bytes


@contextmanager
def private_file(path: str | os.PathLike[str], *, replaces: bool = True) -> Iterator[IO[bytes]]:
    """Yield a new file that only its owner can read. It gets its name when the block has ended and it is on disk.

    After an exception, nothing of it remains. Until then it can also be read, and ``name`` is its temporary path.

    :param replaces: whether an existing file or link is replaced; otherwise that is a :exc:`FileExistsError`.
    :raises OSError: the file cannot be written.
    """
    folder, name = os.path.split(os.path.abspath(path))
    try:
        file = tempfile.NamedTemporaryFile(  # noqa: SIM115 - closed below
            dir=folder, prefix=f"{name[:_PREFIX_LENGTH]}.", suffix=PARTIAL_SUFFIX, delete=False
        )
    except OSError as error:
        raise OSError(error.errno, error.strerror, os.fspath(path)) from None
    try:
        yield file
        file.flush()
        sync_file(file.fileno(), only_data=False)
        file.close()
        (os.replace if replaces else os.link)(file.name, path)
    finally:
        with suppress(OSError):  # on a full disk, this repeats the error of the write
            file.close()
        with suppress(FileNotFoundError):
            os.unlink(file.name)
    if sys.platform != "win32" and os.access(folder, os.R_OK):  # otherwise the folder cannot be opened
        sync_directory(folder)


def sync_file(descriptor: int, *, only_data: bool = True) -> None:
    """Return when a file or folder would survive a power loss.

    :param only_data: whether its times may be lost.
    """
    # On macOS, fsync leaves the data in the cache of the drive.
    if sys.platform != "win32" and hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            # Some remote file systems lack it. After any other error, fsync could succeed although the data is lost.
            if error.errno not in _NO_FULL_SYNC:
                raise
    if only_data and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def sync_directory(path: str) -> None:
    """Return when the names in a folder would survive a power loss."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor, only_data=False)
    except OSError as error:
        # Some file systems cannot sync folders, such as squashfs (below which another one may be mounted) and some
        # remote ones. No write has failed, so continue.
        if error.errno != errno.EINVAL:
            raise
    finally:
        os.close(descriptor)
