"""Measures work without a clock, as the number of lines or instructions of raftkv that are executed."""

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import raftkv

_PRODUCT = str(Path(raftkv.__file__).parent)
_RIG = (f"{_PRODUCT}/testing", f"{_PRODUCT}/simulation")
# Not the standard library, which changes with each patch of Python. constraints.txt pins these packages.
_PACKAGES = ("twisted.", "treq.", "hyperlink.", "idna.", "requests.", "zope.")
_PACKAGES_RIG = ("twisted.trial.", "twisted.internet.testing", "twisted.internet.task")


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


def instructions_by_function(work: Callable[[], object], *, with_packages: bool = False) -> Counter[str]:
    """Return the executed bytecode instructions of each function, by a name such as ``raft/log.py:Log.append``.

    :param with_packages: also count the packages that the clients use, by module.
    """
    counts = Counter()

    def in_instruction(frame, event, argument):
        counts[frame.f_code.co_filename, frame.f_globals.get("__name__"), frame.f_code.co_qualname] += event == "opcode"
        return in_instruction

    _trace(work, in_instruction, instructions=True, packages=_PACKAGES if with_packages else ())
    by_name = Counter()
    for (path, module, name), count in counts.items():
        function = f"{path[len(_PRODUCT) + 1 :]}:{name.partition('.<locals>')[0]}"
        by_name[function if path.startswith(_PRODUCT) else module] += count
    return by_name


@contextmanager
def uncounted() -> Iterator[None]:
    """Leave a part of the work out of the count."""
    previous = sys.gettrace()
    sys.settrace(None)
    try:
        yield
    finally:
        sys.settrace(previous)


def _trace(work, in_frame, *, instructions=False, packages=()):
    def in_call(frame, event, argument):
        path = frame.f_code.co_filename
        if not path.startswith(_PRODUCT) or path.startswith(_RIG):
            module = frame.f_globals.get("__name__", "")
            if not module.startswith(packages) or module.startswith(_PACKAGES_RIG):
                return None
        frame.f_trace_opcodes = instructions
        return in_frame

    previous, collects = sys.gettrace(), gc.isenabled()
    gc.disable()  # the collector would run the finalizers of other tests
    sys.settrace(in_call)
    try:
        work()
    finally:
        sys.settrace(previous)
        if collects:
            gc.enable()
