"""Reads keys as they were many writes ago. Each read has its own revision, so no cache of pages can help.

It runs in the benchmark's own process, since it reads the CPU time of the servers between its parts.
"""

from collections.abc import Sequence
from contextlib import closing
from typing import Final

from benchmarks.load.mix import ALL_KEYS, Mix
from benchmarks.processes import Server, settle
from raftkv.cli.bench.load import Load

_VERSIONS: Final = 50
_READS: Final = 40
_PAGE_KEYS: Final = 100
_TRANSACTION_KEYS: Final = 125  # below etcd's limit


def measure(load: Load, leader: Server, servers: Sequence[Server]) -> dict[str, float]:
    """Overwrite each key several times, and read the revisions before that: all keys, and first pages.

    :raises RuntimeError: a read has returned other records than those of its revision.
    """
    figures = {"requests": 2.0 * _READS, "errors": 0.0}
    with closing(Mix(load)) as mix:
        wanted = [(each.key, each.mod_revision) for each in mix.ask("range", **ALL_KEYS).kvs]
        revisions = [mix.ask("put", key=b"other").header.revision for _ in range(2 * _READS)]
        puts = [{"request_put": {"key": key, "value": bytes(load.value_bytes)}} for key, _ in wanted]
        for _ in range(_VERSIONS):
            for first in range(0, len(puts), _TRANSACTION_KEYS):
                mix.ask("cas", success=puts[first : first + _TRANSACTION_KEYS])
        settle(servers)
        for name, limit, own in (("cpu_us", 0, revisions[:_READS]), ("page_cpu_us", _PAGE_KEYS, revisions[_READS:])):
            before = sum(each.cpu_seconds() for each in servers)
            for revision in own:
                found = mix.ask("range", **ALL_KEYS, revision=revision, limit=limit).kvs
                if [(each.key, each.mod_revision) for each in found] != wanted[: limit or None]:
                    raise RuntimeError(f"the read of revision {revision} has returned other records")
            figures[name] = 1e6 * (sum(each.cpu_seconds() for each in servers) - before) / _READS
    return figures
