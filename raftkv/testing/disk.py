"""A disk in memory for tests. It loses unsynced data in a crash, fills up, fails, and can flip bits.

It passes the contract tests of :class:`~raftkv.persistence.disk.LocalDisk`. After a crash,

* any subset of the unsynced sectors of 512 bytes survives, and
* any subset of the unsynced changes of folders survives, which is harsher than on journaling file systems.

A sync that fails may have written any subset of its sectors, but treats all of them as clean: they stay readable until
memory runs short or the power fails, and no later sync writes them. After a failed ``sync_folder``, the changes stay
unsynced. The speed of the disk is up to the worker that uses it, see :mod:`raftkv.testing.worker`.
"""

import errno
import os
import random
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Final, NoReturn

from zope.interface import implementer

from raftkv.interfaces import IDisk, IFile

SECTOR_BYTES = 512

_LOSSES: Final = (
    *("torn writes", "lost writes", "lost folder changes"),
    *("sectors lost by failed syncs", "sectors evicted"),
)
_ERROR_KINDS: Final = {errno.EIO: "disk errors", errno.ENOSPC: "writes without space"}


class PowerLoss(BaseException):
    """The machine loses its power during an operation. Not an ``Exception``, since no code can handle it."""


@dataclass(slots=True)
class _Content:
    """The content of a file.

    :ivar current: the content in memory, which readers see.
    :ivar durable: for each sector written since the last sync, its content on the medium.
    :ivar passed_over: likewise for each sector of a failed sync. The system treats it as clean, so that no later sync
        writes it unless it changes again (the behaviour of Linux that is known as "fsyncgate").
    :ivar durable_size: length of the file on the medium.
    """

    current: bytearray = field(default_factory=bytearray)
    durable: dict[int, bytes] = field(default_factory=dict)
    passed_over: dict[int, bytes] = field(default_factory=dict)
    durable_size: int = 0

    def touch(self, start: int, stop: int) -> None:
        """Save the content on the medium before a range changes."""
        for sector in range(start // SECTOR_BYTES, -(-stop // SECTOR_BYTES)):
            if sector in self.passed_over:
                self.durable[sector] = self.passed_over.pop(sector)
            elif sector not in self.durable:
                offset = sector * SECTOR_BYTES
                self.durable[sector] = bytes(self.current[offset : offset + SECTOR_BYTES])

    def resize(self, length: int) -> None:
        size = len(self.current)
        if length < size:
            self.touch(length, size)
            del self.current[length:]
        else:
            self.current.extend(bytes(length - size))

    def sync(self) -> None:
        self.durable.clear()
        self.durable_size = len(self.current)

    def fail_to_sync(self) -> int:
        """Treat all sectors as clean although they may not be on the medium; return their number."""
        passed_over = len(self.durable)
        self.passed_over.update(self.durable)
        self.durable.clear()
        return passed_over

    def evict(self, forget: Callable[[], bool]) -> int:
        """Drop clean sectors from memory if ``forget()`` returns true; they are read from the medium again.

        :return: the number of sectors that have lost their last write.
        """
        chosen = [sector for sector in sorted(self.passed_over) if forget()]
        for sector in chosen:
            self._fall_back(sector, self.passed_over.pop(sector), extend=False)
        return len(chosen)

    def crash(self, keep: Callable[[], bool]) -> tuple[int, int]:
        """Lose each unsynced sector for which ``keep()`` returns false.

        :return: the number of unsynced sectors, and how many of them are lost.
        """
        size = len(self.current) if keep() else self.durable_size
        unsynced, lost = len(self.durable) + len(self.passed_over), 0
        for sector, before in sorted([*self.durable.items(), *self.passed_over.items()]):
            if not keep():
                lost += 1
                self._fall_back(sector, before, extend=True)
        del self.current[size:]
        self.current.extend(bytes(size - len(self.current)))
        self.passed_over.clear()
        self.sync()
        return unsynced, lost

    def _fall_back(self, sector: int, before: bytes, *, extend: bool) -> None:
        start = sector * SECTOR_BYTES
        stop = start + SECTOR_BYTES if extend else min(start + SECTOR_BYTES, len(self.current))
        if stop > start:
            self.current.extend(bytes(max(0, stop - len(self.current))))
            self.current[start:stop] = before.ljust(SECTOR_BYTES, b"\0")[: stop - start]


@dataclass(frozen=True, slots=True)
class _FolderChange:
    """One atomic change of a folder: for each name, its new content, or ``None`` if it was removed."""

    folder: str
    names: tuple[tuple[str, _Content | None], ...]


@implementer(IFile)
class MemoryFile:
    """An open file of a :class:`MemoryDisk`; it cannot be used after a crash."""

    def __init__(self, disk: MemoryDisk, name: str, content: _Content) -> None:
        self._disk = disk
        self._name = name
        self._content = content
        self._life = disk.crashes
        self._closed = False

    def write_at(self, offset: int, data: bytes) -> None:
        self._step("write", offset + len(data))
        content = self._content
        if offset > len(content.current):
            content.resize(offset)
        content.touch(offset, offset + len(data))
        content.current[offset : offset + len(data)] = data

    def read_at(self, offset: int, length: int) -> bytes:
        self._step("read")
        return bytes(self._content.current[offset : offset + length])

    def size(self) -> int:
        self._step("size")
        return len(self._content.current)

    def truncate(self, length: int) -> None:
        self._step("truncate", length)
        self._content.resize(length)

    def allocate(self, length: int) -> None:
        self._step("allocate", length)
        if length > len(self._content.current):
            self._content.resize(length)

    def sync(self) -> None:
        try:
            self._step("sync")
        except OSError:
            self._disk.counts["sectors lost by failed syncs"] += self._content.fail_to_sync()
            raise
        self._content.sync()

    def forget_cached(self, offset: int = 0, length: int = 0) -> None:
        # Not only the range: a system may drop clean sectors at any time.
        self._disk.counts["sectors evicted"] += self._content.evict(lambda: True)

    def close(self) -> None:
        self._closed = True

    def _step(self, operation: str, length: int = 0) -> None:
        if self._closed or self._life != self._disk.crashes:
            raise OSError(errno.EBADF, "the file is closed", self._name)
        self._disk.step(operation, self._name, max(0, length - len(self._content.current)))


@implementer(IDisk)
class MemoryDisk:
    """A data directory in memory.

    :ivar root: a name for messages.
    :ivar capacity_bytes: size of the disk; ``None`` for no limit. When it is full, writes fail with ``ENOSPC``.
    :ivar crashes: number of crashes.
    :ivar operations: number of writes, syncs and other changes.
    :ivar syncs: number of syncs, by file name.
    :ivar on_error: called with the operation, the file name and the ``errno`` before an injected error is raised, or
        one for lack of space.
    :ivar counts: number of errors and losses, by kind.
    """

    def __init__(self, root: str = "memory") -> None:
        self.root = root
        self.capacity_bytes: int | None = None
        self.crashes = 0
        self.operations = 0
        self.syncs: dict[str, int] = {}
        self.on_error: Callable[[str, str, int], None] | None = None
        self.counts = dict.fromkeys((*_LOSSES, *_ERROR_KINDS.values()), 0)
        self._files: dict[str, _Content] = {}
        self._folders: set[str] = {""}
        self._durable_files: dict[str, _Content] = {}
        self._changes: list[_FolderChange] = []
        self._power_left: int | None = None
        self._errors: list[tuple[str, str, int]] = []

    # -- IDisk ---------------------------------------------------------------------------------------------------

    def open(self, name: str, create: bool = False) -> MemoryFile:
        content = self._files.get(name)
        if content is None:
            if not create or os.path.dirname(name) not in self._folders:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            self.step("create", name)
            content = _Content()
            self._change(name, (name, content))
        return MemoryFile(self, name, content)

    def exists(self, name: str) -> bool:
        return name in self._files or name in self._folders

    def names(self, folder: str) -> list[str]:
        everything = [*self._files, *(name for name in self._folders if name)]
        return sorted(os.path.basename(name) for name in everything if os.path.dirname(name) == folder)

    def make_folder(self, name: str) -> None:
        """See :meth:`raftkv.interfaces.IDisk.make_folder`.

        Folders are never lost in a crash, but each file in them can be.
        """
        self.step("make_folder", name)
        while name:
            self._folders.add(name)
            name = os.path.dirname(name)

    def rename(self, old: str, new: str) -> None:
        self._existing(old)
        self.step("rename", old)
        self._change(new, (new, self._files[old]), (old, None))

    def remove(self, name: str) -> None:
        self._existing(name)
        self.step("remove", name)
        self._change(name, (name, None))

    def sync_folder(self, name: str) -> None:
        if name not in self._folders:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        self.step("sync_folder", name)
        for change in self._changes:
            if change.folder == name:
                _carry_out(change, self._durable_files)
        self._changes = [change for change in self._changes if change.folder != name]

    def free_bytes(self) -> int:
        return 1 << 40 if self.capacity_bytes is None else max(0, self.capacity_bytes - self.used_bytes())

    # -- faults -----------------------------------------------------------------------------------------

    def used_bytes(self) -> int:
        """Return the total size of all files."""
        return sum(len(content.current) for content in self._files.values())

    def crash(self, random: random.Random) -> None:
        """Lose the power: each unsynced sector and change of a folder is kept or lost at random.

        The probability is drawn first, so that "everything" and "nothing" are as likely as mixtures.
        """
        odds = random.choice((0.0, 1.0, 0.5, 0.9, 0.1))

        def keep() -> bool:
            return random.random() < odds

        for content in self._contents():
            unsynced, lost = content.crash(keep)
            self.counts["torn writes"] += 0 < lost < unsynced
            self.counts["lost writes"] += 0 < lost == unsynced
        for change in self._changes:
            if keep():
                _carry_out(change, self._durable_files)
            else:
                self.counts["lost folder changes"] += 1
        self._files = dict(self._durable_files)
        self._changes = []
        self._power_left = None
        self.crashes += 1

    def on_medium(self) -> dict[str, bytes]:
        """Return the files as they would be after a crash that loses everything unsynced."""
        files = {}
        for name, content in self._durable_files.items():
            twin = deepcopy(content)
            twin.crash(lambda: False)
            files[name] = bytes(twin.current)
        return files

    def evict(self, random: random.Random) -> None:
        """Lose, at random, writes that a failed sync has left in memory only."""
        contents = [content for content in self._contents() if content.passed_over]
        if contents:  # else draw nothing
            odds = random.choice((0.0, 0.0, 1.0, 0.5, 0.1))
            for content in contents:
                self.counts["sectors evicted"] += content.evict(lambda: random.random() < odds)

    def _contents(self) -> list[_Content]:
        contents = {id(content): content for files in (self._files, self._durable_files) for content in files.values()}
        contents.update(
            {id(content): content for change in self._changes for _name, content in change.names if content is not None}
        )
        return list(contents.values())

    def lose_power_after(self, operations: int | None) -> None:
        """Raise :exc:`PowerLoss` after so many more operations; ``None`` cancels that."""
        self._power_left = operations

    def fail_next(self, operation: str, name: str = "", *, code: int = errno.EIO) -> None:
        """Make the next ``operation`` (``"sync"``, ``"write"``, …) on a file whose name contains ``name`` fail."""
        self._errors.append((operation, name, code))

    def mend(self) -> None:
        """End all injected errors, and remove the limit of the size."""
        self._errors.clear()
        self.capacity_bytes = None

    def flip_bit(self, name: str, offset: int, bit: int = 0) -> None:
        """Flip one bit of a file, on the medium and in memory."""
        self._existing(name).current[offset] ^= 1 << bit

    def read(self, name: str) -> bytes:
        """Return the whole content of a file."""
        return bytes(self._existing(name).current)

    def replace(self, name: str, data: bytes) -> None:
        """Replace the content of a file by synced data."""
        content = self._files.setdefault(name, _Content())
        content.current[:] = data
        content.passed_over.clear()
        content.sync()
        self._durable_files[name] = content

    def copy(self) -> MemoryDisk:
        """Return an independent disk with the same files, all of them synced."""
        twin = MemoryDisk(self.root)
        twin._folders = set(self._folders)
        for name, content in self._files.items():
            twin.replace(name, bytes(content.current))
        return twin

    def step(self, operation: str, name: str, growth: int = 0) -> None:
        """Count an operation, or raise an injected error, before the operation is executed."""
        if operation in ("read", "size"):
            self._raise_injected(operation, name)
            return
        if self._power_left is not None:
            if self._power_left <= 0:
                raise PowerLoss(operation, name)
            self._power_left -= 1
        self._raise_injected(operation, name)
        if growth and self.capacity_bytes is not None and self.used_bytes() + growth > self.capacity_bytes:
            self._raise(errno.ENOSPC, operation, name)
        self.operations += 1
        if operation == "sync":
            self.syncs[name] = self.syncs.get(name, 0) + 1

    def _raise_injected(self, operation: str, name: str) -> None:
        for injected in self._errors:
            if injected[0] == operation and injected[1] in name:
                self._errors.remove(injected)
                self._raise(injected[2], operation, name)

    def _raise(self, code: int, operation: str, name: str) -> NoReturn:
        if kind := _ERROR_KINDS.get(code):
            self.counts[kind] += 1
        if self.on_error is not None:
            self.on_error(operation, name, code)
        raise OSError(code, os.strerror(code), name)

    def _existing(self, name: str) -> _Content:
        content = self._files.get(name)
        if content is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
        return content

    def _change(self, place: str, *names: tuple[str, _Content | None]) -> None:
        change = _FolderChange(os.path.dirname(place), names)
        self._changes.append(change)
        _carry_out(change, self._files)


def _carry_out(change: _FolderChange, files: dict[str, _Content]) -> None:
    for name, content in change.names:
        if content is None:
            files.pop(name, None)
        else:
            files[name] = content
