"""Reads all keys in pages, as Kubernetes lists them. No page was read before, so no cache of pages can help."""

import random
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from benchmarks.load.mix import ALL_KEYS, Mix
from raftkv.cli.bench.load import Load

PAGE_KEYS: Final = 500


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Read the pages. The first has a random length, so that the others begin at new keys in each round.

    :raises RuntimeError: keys are missing in the pages.
    """
    with closing(Mix(load)) as mix:
        page = mix.ask("range", **ALL_KEYS, limit=random.randint(1, PAGE_KEYS))
        request = {**ALL_KEYS, "limit": PAGE_KEYS, "revision": page.header.revision}
        found, pages = len(page.kvs), 0
        begun()
        while page.more:
            page = mix.ask("range", **request | {"key": page.kvs[-1].key + b"\0"})
            found, pages = found + len(page.kvs), pages + 1
    if found != load.keys:
        raise RuntimeError(f"expected {load.keys} records in the pages, got {found}")
    return {"requests": pages, "errors": 0}
