"""Measures the memory of this process and its children on Linux, and finds the limits that the kernel enforces.

:mod:`raftkv.server.memory.memory_monitor` judges the figures.
"""

import ctypes
import mmap
import os
import re
from collections.abc import Iterable, Iterator
from pathlib import PurePosixPath
from typing import Final

from raftkv.daemon.garbage_collector import trim_heap

_LIMIT_FILES: Final = {"cgroup": "memory.limit_in_bytes", "cgroup2": "memory.max"}  # by type of file system
_FORKED_WITHOUT_EXEC: Final = 0x40  # in the flags of a process
_REPORT_BYTES: Final = 16 * 1024
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_LARGE_BLOCK_BYTES: Final = 4 * 1024 * 1024 + 4096  # above the largest value: a process has only so many mappings


class ProcessMemory:
    """The :class:`~raftkv.server.memory.memory_monitor.MemoryGauge` of a real process.

    Without ``/proc``, all figures are 0.

    :param proc: where that file system is mounted.
    :param shared_by: number of nodes that share the limits equally.
    """

    def __init__(self, proc: str = "/proc", *, shared_by: int = 1, includes_application: bool = False) -> None:
        self.includes_application = includes_application
        self._proc = proc
        self._shared_by = shared_by
        self._cgroups = list(self._find_cgroups())

    def limit_bytes(self) -> int:
        """Return the lowest of the machine's memory and the limits of our cgroup and its parents."""
        limits = [1024 * _number(r"^MemTotal: +(\d+)", _read(f"{self._proc}/meminfo"))]
        for folder, kind in self._cgroups:
            limits.append(_number(r"^(\d+)$", _read(f"{folder}/{_LIMIT_FILES[kind]}")))
            if kind == "cgroup":  # this includes the parents that a container cannot see
                limits.append(_number(r"^hierarchical_memory_limit (\d+)", _read(f"{folder}/memory.stat")))
        return self._share_of_lowest(limits)

    def high_bytes(self) -> int:
        """Return the lowest ``memory.high`` of our cgroup and its parents."""
        return self._share_of_lowest(_number(r"^(\d+)$", _read(f"{folder}/memory.high")) for folder, _ in self._cgroups)

    def _share_of_lowest(self, limits: Iterable[int]) -> int:
        return min(filter(None, limits), default=0) // self._shared_by

    def _find_cgroups(self) -> Iterator[tuple[PurePosixPath, str]]:
        """Yield the folders of our memory cgroup and of its visible parents, with the type of their file system."""
        paths = {}
        for line in _read(f"{self._proc}/self/cgroup").splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                paths["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
        mounts = re.findall(r"(?m)^(?:\S+ ){3}(\S+) (\S+) .* - (\S+) \S* (\S+)$", _read(f"{self._proc}/self/mountinfo"))
        for root, mount, kind, options in (map(_unescaped, fields) for fields in mounts):
            has_memory = kind == "cgroup2" or "memory" in options.split(",")
            if kind in paths and has_memory and paths[kind].is_relative_to(root):
                own = paths[kind].relative_to(root)
                yield from ((mount / each, kind) for each in (own, *own.parents))

    def own_bytes(self) -> int:
        """Return the resident memory of this process, without mapped files."""
        return self._anonymous_bytes("self")

    def children_bytes(self) -> int:
        """Return the same for all its descendants."""
        return sum(map(self._anonymous_bytes, self._descendants("self")))

    def _anonymous_bytes(self, pid: str) -> int:
        resident, of_files = _read(f"{self._proc}/{pid}/statm").split()[1:3] or ("0", "0")
        return (int(resident) - int(of_files)) * mmap.PAGESIZE

    def _descendants(self, pid: str) -> Iterator[str]:
        try:
            threads = os.listdir(f"{self._proc}/{pid}/task")
        except OSError:  # it has ended
            return
        for thread in threads:
            for child in _read(f"{self._proc}/{pid}/task/{thread}/children").split():
                fields = _read(f"{self._proc}/{child}/stat").rpartition(")")[2].split()
                # Until its exec, a child reports the pages of its parent.
                if fields and not int(fields[6]) & _FORKED_WITHOUT_EXEC:
                    yield child
                    yield from self._descendants(child)

    def trim(self) -> int:
        """Return free pages to the system; return the size of the free memory that the allocators still keep."""
        if not self.includes_application:
            _keep_no_large_blocks()
        trim_heap()
        arena_bytes, object_bytes = _small_objects()
        allocated_bytes, free_bytes = _heap()
        # The heap's free bytes include the pages that it has returned.
        unexplained_bytes = self.own_bytes() - arena_bytes - allocated_bytes
        return arena_bytes - object_bytes + max(0, min(free_bytes, unexplained_bytes))


def keep_large_blocks() -> None:
    """Have glibc reuse up to 8 MiB of freed memory, instead of returning it to the system at once.

    Otherwise the copies of a response of 1 MB cause 700 page faults in each request. glibc raises its limit to twice
    the largest block that has been freed, so this frees one. ``mallopt`` would also stop the limit from rising further.
    """
    bytes(4 * 1024 * 1024)


def _keep_no_large_blocks() -> None:
    """Have glibc return large blocks when they are freed, from now on.

    Otherwise it learns to keep twice the largest block at the end of each thread's heap, where no trim reaches it.
    Two threads that had hashed passwords kept 38 MiB.
    """
    library = ctypes.CDLL(None)
    if hasattr(library, "gnu_get_libc_version"):
        for parameter in (_M_MMAP_THRESHOLD, _M_TRIM_THRESHOLD):
            library.mallopt(parameter, _LARGE_BLOCK_BYTES)


def _read(path: str) -> str:
    """Return the content of a file; empty if the process has ended, or the system lacks the file."""
    try:
        with open(path, "rb", buffering=0) as file:
            return os.fsdecode(file.readall())
    except OSError:
        return ""


def _number(pattern: str, text: str) -> int:
    found = re.search(pattern, text, re.MULTILINE)
    return int(found[1].replace(",", "")) if found else 0


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), field)


class _HeapFigures(ctypes.Structure):
    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in ("arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks", "fordblks", "_")
    )


def _heap() -> tuple[int, int]:
    """Return the allocated and the free bytes of ``malloc``; 0 without glibc 2.33 or later."""
    library = ctypes.CDLL(None)
    if not hasattr(library, "mallinfo2"):
        return 0, 0
    library.mallinfo2.restype = _HeapFigures
    figures = library.mallinfo2()
    return figures.uordblks + figures.hblkhd, figures.fordblks


def _small_objects() -> tuple[int, int]:
    """Return the size of Python's arenas, and of the objects in them; 0 if this Python does not report them.

    :func:`sys._debugmallocstats` has the same figures, but can only write them to the standard error of the process.
    """
    library, write_report = ctypes.CDLL(None), getattr(ctypes.pythonapi, "_PyObject_DebugMallocStats", None)
    report = ctypes.create_string_buffer(_REPORT_BYTES)
    library.fmemopen.restype = ctypes.c_void_p
    if write_report is None or not (stream := library.fmemopen(report, ctypes.c_size_t(_REPORT_BYTES), b"w")):
        return 0, 0
    write_report(ctypes.c_void_p(stream))
    library.fclose(ctypes.c_void_p(stream))
    text = report.value.decode()
    sizes = _number(r"bytes/arena += +([\d,]+)", text), _number(r"bytes in allocated blocks += +([\d,]+)", text)
    return sizes if all(sizes) else (0, 0)
