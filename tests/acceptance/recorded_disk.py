"""A real file system on a device that records its writes and flushes, and what a power loss could leave of it.

QEMU's driver ``blklogwrites`` records, FUSE exports its device as a file, and a loop device mounts that. All mounts are
in private namespaces.
"""

import os
import shutil
import struct
import subprocess
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from typing import BinaryIO

from twisted.trial.unittest import SkipTest

from tests.functional.processes import PATIENCE_SECONDS

_SECTOR = 512
_ENTRY = struct.Struct("<QQQ")  # of dm-log-writes: first sector, number of sectors, flags; then the data follows
_FLUSH = 1
_IMAGE_BYTES = 640 * 1024 * 1024
_FORMAT = {
    "ext4": ("mkfs.ext4", "-q", "-b", "4096", "-E", "lazy_itable_init=0"),
    "xfs": ("mkfs.xfs", "-q"),
}


def _run(*command: str | Path) -> None:
    subprocess.run(command, stdin=subprocess.DEVNULL, timeout=PATIENCE_SECONDS, check=True)


def _copy(source: Path, target: Path) -> None:
    _run("cp", "--sparse=always", "--remove-destination", source, target)  # a loop device may still have the old file


class RecordedDisk:
    """An empty file system. A moment in its life is given as the size of the record.

    :ivar mount_point: has the file system, but only for commands that follow a wrapper of this class.
    """

    def __init__(self, folder: Path, file_system: str) -> None:
        for program in ("qemu-storage-daemon", _FORMAT[file_system][0]):
            if not shutil.which(program):
                raise SkipTest(f"{program} is not installed")
        if os.geteuid() != 0 or not all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control"))):
            raise SkipTest("a recorded disk needs root, FUSE and loop devices")
        self._folder = folder
        self._empty, self._record, self.mount_point = folder / "empty", folder / "record", folder / "mounted"
        self._options = "loop,nouuid" if file_system == "xfs" else "loop"  # XFS refuses a copy of a mounted image
        self.mount_point.mkdir(parents=True)
        with self._empty.open("wb") as image:
            image.truncate(_IMAGE_BYTES)
        _run(*_FORMAT[file_system], self._empty)

    def now(self) -> int:
        return self._record.stat().st_size

    @contextmanager
    def recording(self) -> Iterator[tuple[str, ...]]:
        """Mount it, and return a wrapper for commands. The record ends with the block, before the unmount."""
        live, device = self._folder / "live", self._folder / "device"
        _copy(self._empty, live)
        self._record.touch()
        device.touch()
        files = f"file.driver=file,file.filename={live},log.driver=file,log.filename={self._record}"
        daemon = subprocess.Popen(
            [
                *("unshare", "--mount", "qemu-storage-daemon", "--pidfile", self._folder / "started"),
                # The host's own disk needs no syncs.
                f"--blockdev=driver=blklogwrites,node-name=disk,{files},file.cache.no-flush=on,log.cache.no-flush=on",
                f"--export=type=fuse,id=disk,node-name=disk,mountpoint={device},writable=on",
            ]
        )
        try:
            while not (self._folder / "started").exists():
                assert daemon.poll() is None, "qemu-storage-daemon did not start"
                time.sleep(0.05)
            enter = ("sh", "-c", f'exec nsenter --target={daemon.pid} --mount env -C "$PWD" "$@"', "sh")
            _run(*enter, "mount", "-o", self._options, device, self.mount_point)
            try:
                yield enter
                end = self.now()
            finally:
                _run(*enter, "umount", "--lazy", self.mount_point)
        finally:
            daemon.kill()
            daemon.wait()
        os.truncate(self._record, end)

    def moments(self) -> dict[int, int]:
        """Return the worst moments for a power loss, before each flush and the end, with their unflushed bytes."""
        return {moment: sum(len(data) for _, data in writes) for moment, writes in self._flushes()}

    def power_losses(self, moments: Collection[int], random: Random) -> Iterator[tuple[int, tuple[str, ...]]]:
        """Yield each of these moments, and a wrapper for a command that runs after a power loss at that moment.

        The disk has all flushed writes, and random sectors of the later ones.
        """
        flushed, left = self._folder / "flushed", self._folder / "left"
        _copy(self._empty, flushed)
        script = f'mount -o {self._options} {left} {self.mount_point}; find {self.mount_point}; exec "$@"'
        with flushed.open("r+b", buffering=0) as durable:
            for moment, writes in self._flushes():
                if moment in moments:
                    _copy(flushed, left)
                    with left.open("r+b") as image:
                        _write_some(image, writes, random)
                    yield moment, ("unshare", "--mount", "sh", "-ec", script, "sh")
                for offset, data in writes:
                    os.pwrite(durable.fileno(), data, offset)

    def _flushes(self) -> Iterator[tuple[int, list[tuple[int, bytes]]]]:
        """Yield the moment before each flush and the end, with offset and data of the writes since the last flush."""
        writes = []
        with self._record.open("rb") as record:
            record.seek(_SECTOR)  # its header
            while len(entry := record.read(_SECTOR)) == _SECTOR:
                sector, count, flags = _ENTRY.unpack_from(entry)
                assert flags in (0, _FLUSH), f"unexpected flags {flags}"
                if flags:
                    yield record.tell() - _SECTOR, writes
                    writes = []
                else:
                    writes.append((sector * _SECTOR, record.read(count * _SECTOR)))
            yield record.tell(), writes


def _write_some(image: BinaryIO, writes: list[tuple[int, bytes]], random: Random) -> None:
    share = random.choice((0, 0.1, 0.5, 0.9, 1))
    for offset, data in writes:
        for start in range(0, len(data), _SECTOR):
            if random.random() < share:
                os.pwrite(image.fileno(), data[start : start + _SECTOR], offset + start)
