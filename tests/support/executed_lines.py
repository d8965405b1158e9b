"""Measures work without a clock, as the number of lines of raftkv that are executed."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import raftkv

_PRODUCT = str(Path(raftkv.__file__).parent)
_RIG = (f"{_PRODUCT}/testing", f"{_PRODUCT}/simulation")


def executed_lines(work: Callable[[], object]) -> int:
    """Return how many lines a call executes. A built-in function counts as one, however long it takes."""
    count = 0

    def in_line(frame, event, argument):
        nonlocal count
        count += 1
        return in_line

    def in_call(frame, event, argument):
        path = frame.f_code.co_filename
        return in_line if path.startswith(_PRODUCT) and not path.startswith(_RIG) else None

    previous = sys.gettrace()
    sys.settrace(in_call)
    try:
        work()
    finally:
        sys.settrace(previous)
    return count
