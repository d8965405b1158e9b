"""Measures work without a clock, as the number of lines or instructions of raftkv that are executed."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import raftkv

_PRODUCT = str(Path(raftkv.__file__).parent)
_RIG = (f"{_PRODUCT}/testing", f"{_PRODUCT}/simulation")


class LineCounter:
    """Counts executed lines, and returns from functions. A built-in function counts as one line.

    :ivar count: so far; it can be read during the work.
    """

    def __init__(self) -> None:
        self.count = 0

    def run(self, work: Callable[[], object]) -> int:
        """Do some work, and return the count."""

        def in_line(frame, event, argument):
            self.count += 1
            return in_line

        _trace(work, in_line)
        return self.count


def executed_lines(work: Callable[[], object]) -> int:
    """Return the count of a :class:`LineCounter` for a call."""
    return LineCounter().run(work)


def instructions_by_function(work: Callable[[], object]) -> Counter[str]:
    """Return the executed bytecode instructions of each function, by a name such as ``raft/log.py:Log.append``."""
    counts = Counter()

    def in_instruction(frame, event, argument):
        counts[frame.f_code.co_filename, frame.f_code.co_qualname] += event == "opcode"
        return in_instruction

    _trace(work, in_instruction, instructions=True)
    by_name = Counter()
    for (path, name), count in counts.items():
        by_name[f"{path[len(_PRODUCT) + 1 :]}:{name.partition('.<locals>')[0]}"] += count
    return by_name


def _trace(work, in_frame, *, instructions=False):
    def in_call(frame, event, argument):
        path = frame.f_code.co_filename
        if not path.startswith(_PRODUCT) or path.startswith(_RIG):
            return None
        frame.f_trace_opcodes = instructions
        return in_frame

    previous = sys.gettrace()
    sys.settrace(in_call)
    try:
        work()
    finally:
        sys.settrace(previous)
