"""Runs a node, and keeps the CPU time of its longest turn in a file: ``python -I turn_meter.py FOLDER -c CODE ...``.

It imports nothing of the benchmarks, so that it also runs with another installation of raftkv.
"""

import mmap
import os
import struct
import sys
import time
from pathlib import Path
from typing import Final

_SECONDS: Final = struct.Struct("d")


def take_longest_turn(folder: Path, pid: int) -> float:
    """Return the seconds of a node's longest turn since the last call."""
    with (folder / f"turn-{pid}").open("r+b", buffering=0) as file:
        (seconds,) = _SECONDS.unpack(file.read())
        file.seek(0)
        file.write(_SECONDS.pack(0.0))
    return float(seconds)


def _measure_turns(folder: Path) -> None:
    from raftkv.daemon.node_reactor import NodeReactor

    with (folder / f"turn-{os.getpid()}").open("w+b") as file:
        file.truncate(_SECONDS.size)
        longest = memoryview(mmap.mmap(file.fileno(), 0)).cast("d")
    began = time.thread_time()

    def iterate(reactor: NodeReactor, timeout: float | None) -> None:
        nonlocal began
        now = time.thread_time()
        longest[0], began = max(longest[0], now - began), now
        reactor.doPoll(timeout)

    NodeReactor.doIteration = iterate  # type: ignore[assignment]  # the main loop calls it once in each turn


if __name__ == "__main__":
    _, where, _, code, *arguments = sys.argv
    _measure_turns(Path(where))
    sys.argv = ["-c", *arguments]
    exec(code)
