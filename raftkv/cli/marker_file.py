"""Keeps the file that fences the processes of ``raftkv lock``. :mod:`raftkv.client.fences.lock_marker` reads it."""

import os
import stat
import tempfile
from contextlib import suppress

from raftkv.client.fences.lock_marker import MARKER_VARIABLE, marker_text

_MODE = stat.S_IRUSR | stat.S_IWUSR
_KEPT_MODE = _MODE | stat.S_ISVTX  # systemd's cleaner skips files with the sticky bit


class MarkerFile:
    """The file of one command. If it cannot be created, the command's processes stay fenced for good."""

    def __init__(self) -> None:
        self._path = ""
        self._file: int | None = None

    def create(self, token: int) -> dict[str, str]:
        """Return the variables for the command."""
        try:
            self._path = os.path.join(tempfile.gettempdir(), f"raftkv-lock-{os.urandom(12).hex()}")
            self._open()
            return {MARKER_VARIABLE: marker_text(token, self._path)}
        except OSError:  # as in a read-only container
            return {MARKER_VARIABLE: ""}

    def keep(self) -> None:
        """Create it again if a cleaner has removed it."""
        if (old := self._file) is not None and not os.fstat(old).st_nlink:
            with suppress(OSError):  # the next call tries again
                self._open()
                os.close(old)

    def releasing(self) -> None:
        """Let writes that the release overtakes wait for its response."""
        self.keep()
        if self._file is not None:
            with suppress(OSError):  # then they fail
                os.ftruncate(self._file, 1)

    def close(self, *, has_succeeded: bool, is_released: bool) -> None:
        """End the fence of a command that has succeeded, and leave that of a failed one to the system's cleaner.

        :param is_released: whether the cluster has confirmed the release. Otherwise the fence stays for good.
        """
        self.keep()
        if self._file is not None:
            with suppress(OSError):  # then the fence stays
                if has_succeeded and is_released:
                    os.unlink(self._path)
                elif is_released:
                    os.fchmod(self._file, _MODE)
                else:
                    os.ftruncate(self._file, 0)
            os.close(self._file)

    def _open(self) -> None:
        self._file = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _KEPT_MODE)
