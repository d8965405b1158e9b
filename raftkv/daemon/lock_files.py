"""Services that hold the pid file and the lock of the data directory while the node runs."""

import fcntl
import os
from typing import Protocol

from twisted.application.service import Service

from raftkv.daemon.service_user import open_for_service
from raftkv.errors import ConfigurationError


class PidFile(Service):
    """Writes a file with the process id, and removes it at the end.

    twistd's own pid file prevents a start if it is stale and its number belongs to another process, or if it contains
    no number. This one is locked, so a stale file is recognised.

    The lock is taken in the constructor and survives the fork. The number is written in :meth:`startService`, when it
    is final.

    :param path: of the file.
    :raises raftkv.errors.ConfigurationError: a running node has locked it, or it cannot be written.
    """

    name = "pidfile"

    def __init__(self, path: str) -> None:
        self.path = path
        self._descriptor: int | None = self._take()

    def startService(self) -> None:
        super().startService()
        if self._descriptor is None:
            self._descriptor = self._take()
        os.ftruncate(self._descriptor, 0)
        os.pwrite(self._descriptor, b"%d\n" % os.getpid(), 0)

    def stopService(self) -> None:
        """Remove the file, or its content if that is not possible."""
        super().stopService()
        if self._descriptor is not None:
            # Do not remove the file of another process that has replaced ours.
            if self._leads_to(self._descriptor):
                try:
                    os.unlink(self.path)
                except PermissionError:  # for example in /run: see open_for_service
                    os.ftruncate(self._descriptor, 0)
            os.close(self._descriptor)
            self._descriptor = None

    def _take(self) -> int:
        # Repeat until the path leads to the locked file: its last owner may have removed it between open and lock.
        while True:
            try:
                descriptor = open_for_service(self.path, os.O_RDWR)
            except OSError as error:
                raise ConfigurationError(f"pid file {self.path}: cannot be written: {error.strerror}") from None
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                os.close(descriptor)
                raise ConfigurationError(f"pid file {self.path}: held by another running node") from None
            if self._leads_to(descriptor):
                return descriptor
            os.close(descriptor)

    def _leads_to(self, descriptor: int) -> bool:
        try:
            return os.path.samestat(os.fstat(descriptor), os.stat(self.path))
        except FileNotFoundError:
            return False


class LockedDirectory(Protocol):
    """A data directory that can be locked."""

    def prepare(self) -> None:
        """Lock the directory, unless this process has locked it."""

    def write_holder(self) -> None:
        """Write the process id into the lock file."""

    def release(self) -> None:
        """Release the lock."""


class DirectoryLock(Service):
    """Holds the lock of the data directory until all services that write there have stopped.

    :param disk: the directory, which is locked already, so that an error is reported before the process forks.
    """

    name = "directory"

    def __init__(self, disk: LockedDirectory) -> None:
        self._disk = disk

    def startService(self) -> None:
        """Write the process id, which is final after the fork."""
        super().startService()
        self._disk.prepare()
        self._disk.write_holder()

    def stopService(self) -> None:
        super().stopService()
        self._disk.release()
