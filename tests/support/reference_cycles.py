"""Finds the reference cycles that a node would never free, because it has frozen one of their objects.

A node freezes now and then between two events. Tests take the worst case: they call :func:`freeze` after every event.
"""

import ast
import gc
import json
import os
import signal
import sys
from collections import Counter, deque
from collections.abc import Iterator
from pathlib import Path
from types import FrameType, FunctionType, MethodType, TracebackType

from raftkv.daemon.garbage_collector import GarbageCollector

REPORT_SIGNAL = signal.SIGWINCH


def forget_garbage() -> None:
    """Free all cycles so far."""
    gc.unfreeze()
    while gc.collect():
        pass


def freeze() -> None:
    """Do what a node does in a slow collection."""
    gc.collect()
    gc.freeze()


def frozen_cycles() -> list[str]:
    """Unfreeze all objects, and describe the cycles that were garbage among them."""
    while gc.collect():  # the last reference to a new cycle may be in a frozen object that another cycle holds
        pass
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.unfreeze()
        gc.collect()
        return sorted({*_cycles({id(each): each for each in gc.garbage})})
    finally:
        gc.set_debug(0)
        gc.garbage.clear()


def _cycles(objects: dict[int, object]) -> Iterator[str]:
    """Yield the shortest cycle through each object that is in none so far."""
    targets = {key: [id(to) for to in gc.get_referents(each) if id(to) in objects] for key, each in objects.items()}
    described: set[int] = set()
    for start in objects:
        paths, seen = deque([(start,)]), set()
        while paths and start not in described:
            path = paths.popleft()
            if start in targets[path[-1]]:
                described.update(path)
                names = [_name(objects[key]) for key in path if type(objects[key]) not in (tuple, TracebackType)]
                yield " > ".join(min(names[first:] + names[:first] for first in range(len(names))))
            paths += [(*path, key) for key in targets[path[-1]] if key not in seen]
            seen.update(targets[path[-1]])


def _name(thing: object) -> str:
    if isinstance(thing, FrameType):
        return f"frame of {thing.f_code.co_qualname}"
    return f"{thing.__qualname__}()" if isinstance(thing, FunctionType | MethodType | type) else type(thing).__name__


def probe_process() -> None:
    """Let this node or worker freeze after every turn, and answer ``REPORT_SIGNAL`` with the file ``PID.json``."""
    start = GarbageCollector.startService

    def report() -> None:
        cycles = frozen_cycles()
        names = [kind.__name__ for kind in map(type, gc.get_objects()) if kind is not ast.Store]
        found = {"cycles": cycles, "objects": Counter(names)}
        path = Path(sys.modules["sitecustomize"].__file__).with_name(str(os.getpid()))
        path.write_text(json.dumps(found))
        path.rename(path.with_suffix(".json"))

    def start_probed(collector: GarbageCollector) -> None:
        from twisted.internet import reactor

        collector.is_loading = None
        start(collector)
        iterate = reactor.doIteration
        reactor.doIteration = lambda timeout: (freeze(), iterate(timeout), freeze())
        signal.signal(REPORT_SIGNAL, lambda *_: reactor.callFromThread(report))
        reactor.callWhenRunning(forget_garbage)

    GarbageCollector.startService = start_probed
