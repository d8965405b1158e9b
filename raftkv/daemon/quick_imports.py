"""Shortens the start of a node or a command, which consists mostly of imports.

A node imports 900 modules, and the garbage collector would visit their objects several times. The collector belongs to
the whole process, so only entry points use this module.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def quick_imports() -> Iterator[None]:
    """Import without garbage collections, and exclude all objects that exist afterwards from future ones."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
