"""Tools for tests. :class:`LocalCluster` and :class:`MemoryStore` are for programs that use raftkv.

The other modules are deterministic stand-ins, in one process and on virtual time:

* ``disk``: a disk in memory that loses unsynced data in a crash, fills up and fails
* ``clock``: virtual time, with a clock for each process that can drift, pause and stop
* ``worker``: blocking work on a virtual clock
* ``network``, ``transport``, ``streams``: messages, requests and TCP connections, with delays, losses and partitions
* ``cluster``: real nodes on top of all these

The simulator in :mod:`raftkv.simulation` is built on them.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.testing.local_cluster import LocalCluster
    from raftkv.testing.memory_store import MemoryStore

__all__ = ["LocalCluster", "MemoryStore"]
_MODULES = {"LocalCluster": "local_cluster", "MemoryStore": "memory_store"}


def __getattr__(name: str) -> object:
    """Import the server on first use."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
