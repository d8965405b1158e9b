"""Tools for tests. :class:`LocalCluster`, :class:`ProcessCluster` and :class:`MemoryStore` are for applications.

``MemoryStore`` runs a node on deterministic stand-ins:

* ``disk``: a disk in memory that loses unsynced data in a crash, fills up and fails
* ``clock``: virtual time, with a clock for each process that can drift, pause and stop
* ``worker``: blocking work on a virtual clock
* ``no_peers``: a network that reaches no other node

The simulator in the repository's ``tests/simulator`` uses the first three too.
"""

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.testing.local_cluster import LocalCluster
    from raftkv.testing.memory_store import MemoryStore
    from raftkv.testing.process_cluster import ProcessCluster

__all__ = ["LocalCluster", "MemoryStore", "ProcessCluster"]
_MODULES = {"LocalCluster": "local_cluster", "MemoryStore": "memory_store", "ProcessCluster": "process_cluster"}


def __getattr__(name: str) -> object:
    """Import the server on first use."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if sys.platform == "win32":
        raise ImportError(f"{name} runs a node, which cannot work on Windows; run these tests in WSL or a container")
    module = f"{__name__}.{_MODULES[name]}"
    if find_spec(module) is None:
        raise ImportError(f"{name} needs the distribution raftkv; with raftkv-client, use the fixture raftkv_cluster")
    return getattr(import_module(module), name)
