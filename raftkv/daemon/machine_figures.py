"""Figures about the machine of a node, which ``GET /v1/status`` reports and ``raftkv doctor`` judges."""

import os
import platform
import re
import ssl
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

_OPEN_FILES: Final = "/proc/self/fd"


class MachineFigures:
    """Returns the figures as a JSON object.

    :param data_dir: directory on the disk whose space is reported.
    :param max_open_files: returns how many file descriptors the process may have open.
    :param log_write_seconds: returns the recent average duration of a log write; ``None`` before the first.
    """

    def __init__(
        self, data_dir: str, *, max_open_files: Callable[[], int], log_write_seconds: Callable[[], float | None]
    ) -> None:
        self._data_dir = data_dir
        self._max_open_files = max_open_files
        self._log_write_seconds = log_write_seconds
        description = Path(sys.prefix, "bundle.txt")
        bundle = description.exists() and re.match(r"id=(\w+)", description.read_text(errors="replace"))
        self._program = {
            "bundle": bundle[1] if bundle else None,
            "python": platform.python_version(),
            "openssl": ssl.OPENSSL_VERSION.split()[1],
        }

    def __call__(self) -> dict[str, Any]:
        disk = os.statvfs(self._data_dir)
        log_write_seconds = self._log_write_seconds()
        return {
            "time": round(time.time(), 3),
            "log_write_seconds": log_write_seconds and round(log_write_seconds, 6),
            "open_files": _count_open_files(),
            "max_open_files": self._max_open_files(),
            "free_bytes": disk.f_bavail * disk.f_frsize,
            "disk_bytes": disk.f_blocks * disk.f_frsize,
            "program": self._program,
        }


def _count_open_files() -> int | None:
    """Return the number of open file descriptors; ``None`` on systems without ``/proc``."""
    try:
        # Since Linux 6.2, the size is this number, and 0 before that.
        return os.stat(_OPEN_FILES).st_size or len(os.listdir(_OPEN_FILES))
    except OSError:
        return None
