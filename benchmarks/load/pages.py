"""Reads all keys in pages, as Kubernetes lists them, at a revision that other writes have made old."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from benchmarks.load import closed
from benchmarks.load.grpc import PATHS
from raftkv.bench.load import Load
from raftkv.etcd.etcd_messages import METHODS

PAGE_KEYS: Final = 500
LATER_WRITES: Final = 2500


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Write other keys, and then read the pages; only this counts.

    :raises RuntimeError: a write has failed, or the pages do not have the keys and values of the load.
    """
    import grpc  # optional

    path = PATHS["range"].decode()
    method = METHODS[path]
    keys = sorted(map(load.key, range(load.keys)))
    value_of = load.values()
    with grpc.insecure_channel(load.addresses[0]) as channel:
        read = channel.unary_unary(path, method.request.encode, method.response.decode)
        revision = read({"key": keys[0]}).header.revision
        writes = replace(load, prefix="other/", value_bytes=100, requests=LATER_WRITES, outstanding=64)
        if closed.run(writes, lambda: None)["errors"]:
            raise RuntimeError("a write before the pages has failed")
        begun()
        found: list[tuple[bytes, bytes]] = []
        request, pages, more = {"key": keys[0], "range_end": keys[-1] + b"\0", "limit": PAGE_KEYS}, 0, True
        while more:
            page = read(request | {"revision": revision})
            found += [(each.key, each.value) for each in page.kvs]
            request["key"], pages, more = found[-1][0] + b"\0", pages + 1, page.more
    if found != [(key, value_of(key)) for key in keys]:
        raise RuntimeError(f"expected {len(keys)} records in the pages, got {len(found)} or other ones")
    return {"requests": pages, "errors": 0}
