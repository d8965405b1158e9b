"""Reads all keys as they were many writes ago. Each read has its own revision, so no cache of pages can help."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from benchmarks.load.mix import ALL_KEYS, Mix
from raftkv.bench.load import Load

_VERSIONS: Final = 50
_READS: Final = 100
_TRANSACTION_KEYS: Final = 125  # below etcd's limit


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Overwrite each key several times, and read the revisions before that.

    :raises RuntimeError: a read has returned other records than those of its revision.
    """
    with closing(Mix(load)) as mix:
        wanted = [(each.key, each.mod_revision) for each in mix.ask("range", **ALL_KEYS).kvs]
        revisions = [mix.ask("put", key=b"other").header.revision for _ in range(_READS)]
        puts = [{"request_put": {"key": key, "value": bytes(load.value_bytes)}} for key, _ in wanted]
        for _ in range(_VERSIONS):
            for first in range(0, len(puts), _TRANSACTION_KEYS):
                mix.ask("cas", success=puts[first : first + _TRANSACTION_KEYS])
        begun()
        for revision in revisions:
            found = mix.ask("range", **ALL_KEYS, revision=revision).kvs
            if [(each.key, each.mod_revision) for each in found] != wanted:
                raise RuntimeError(f"the read of revision {revision} has returned other records")
    return {"requests": _READS, "errors": 0}
