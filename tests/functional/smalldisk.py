"""Small file systems for data directories: a tmpfs of a few MiB for each node, which can be resized, or a btrfs in a
file.

As root, they are mounted directly. Otherwise each node starts in its own user and mount namespace, if the kernel allows
it.
"""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from tests.functional.processes import Node

_SECONDS = 10


class NoSmallDisk(Exception):
    """This machine does not allow small file systems; the message has the reason."""


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=_SECONDS, check=False)
    if done.returncode:
        raise NoSmallDisk(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")


@contextlib.contextmanager
def btrfs(folder: Path) -> Iterator[Path]:
    """Mount a new btrfs of 128 MiB for the duration of the block.

    :raises NoSmallDisk: btrfs is missing, or cannot be mounted.
    """
    if shutil.which("mkfs.btrfs") is None:
        raise NoSmallDisk("btrfs-progs is not installed")
    image, place = folder / "btrfs.image", folder / "btrfs"
    place.mkdir()
    image.touch()
    os.truncate(image, 128 * 1024 * 1024)
    _run("mkfs.btrfs", "-q", str(image))
    _run("mount", "-o", "loop", str(image), str(place))
    try:
        yield place
    finally:
        _run("umount", "--lazy", str(place))  # a node that is killed later may still use it


def require_small_disks(folder: Path) -> None:
    """Check that small file systems can be mounted.

    :raises NoSmallDisk: they cannot.
    """
    if not sys.platform.startswith("linux"):
        raise NoSmallDisk("a tmpfs needs Linux")
    probe = folder / "probe"
    probe.mkdir()
    if os.geteuid() == 0:
        _run("mount", "-t", "tmpfs", "-o", "size=64k", "none", str(probe))
        _run("umount", str(probe))
    else:
        _run("unshare", "-Urm", "mount", "-t", "tmpfs", "-o", "size=64k", "none", str(probe))


class SmallDisk:
    """The data directory of one node on its own file system; create it before the node starts."""

    def __init__(self, node: Node, size: str) -> None:
        """
        :param size: as tmpfs takes it, such as ``"3m"``.
        """
        self._node = node
        self._mounted = False
        node.data_dir.mkdir(parents=True)
        mount = ["mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "none", str(node.data_dir)]
        if os.geteuid() == 0:
            _run(*mount)
            self._mounted = True
        else:
            node.wrapper = ("unshare", "-Urm", "sh", "-c", f'{" ".join(mount)} && exec "$@"', "sh")

    def resize(self, size: str) -> None:
        """Change the size. If it is smaller than the used space, no free space remains."""
        # Without the present options: their uid is not valid inside a user namespace.
        remount = ["mount", "--options-mode=ignore", "-o", f"remount,size={size}", str(self._node.data_dir)]
        if not self._mounted:
            process = self._node.process
            if process is None:
                raise AssertionError("the disk is gone with its node")
            remount = ["nsenter", "--preserve-credentials", "-U", "-m", "-t", str(process.pid), *remount]
        _run(*remount)

    def remove(self) -> None:
        """Unmount the file system; the node must not run."""
        if self._mounted:
            _run("umount", str(self._node.data_dir))
            self._mounted = False
