"""Estimates the memory that deletes need on a node with a storage engine, which reads their records from the disk."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import islice
from typing import Final, NamedTuple

from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.commands import DELETE, DELETE_RANGE, EXPIRE, REVOKE, TXN, innermost
from raftkv.kvstore.commit_chunks import OverlayRecords
from raftkv.kvstore.leases import FEW_KEYS
from raftkv.kvstore.revision_slots import LARGE_VALUE_BYTES

BULK_BYTES: Final = 1024 * 1024  #: a delete of up to this cost is small: at least 500 short keys

_KEY_BYTES: Final = 900  # of the objects for a deleted key, in the node and in the process of its commit
_KEY_COPIES: Final = 3
_SAMPLE_KEYS: Final = 16


class DeleteCost(NamedTuple):
    """The keys that commands may delete, and their memory."""

    keys: int = 0
    size_bytes: int = 0


def key_bytes(key: bytes, value_bytes: int = LARGE_VALUE_BYTES) -> int:
    """Return the memory of a deleted key; by default with the largest value that does not stay on disk."""
    return _KEY_BYTES + _KEY_COPIES * len(key) + value_bytes


def lease_cost(store: Store, lease: int) -> DeleteCost:
    """Return the cost of a lease's end. It does not depend on the values, which can be overwritten at any time."""
    keys = store.lease_table.key_count(lease)
    if keys * key_bytes(b"") <= BULK_BYTES:  # a sample could let a lease with long keys pass as a small one
        return DeleteCost(keys, keys * key_bytes(b"") + _KEY_COPIES * store.lease_table.total_key_bytes(lease))
    return DeleteCost(keys, keys * lease_key_bytes(store, lease))


def lease_key_bytes(store: Store, lease: int) -> int:
    """Return the average memory of a deleted key of a lease, judged by its first keys."""
    sample = [*islice(store.lease_keys_from(lease, b""), FEW_KEYS)] or [b""]
    return sum(map(key_bytes, sample)) // len(sample)


def delete_cost(store: Store, commands: Iterable[Command]) -> DeleteCost:
    """Return the cost of commands with stored keys; of a transaction, that of the branch that deletes more.

    :raises BaseUnreadable: the engine failed to read.
    """
    costs = []
    for command in map(innermost, commands):
        code = command[0]
        if code == TXN:
            _, _, _, success, failure, *_ = command
            costs.append(max(delete_cost(store, success), delete_cost(store, failure)))
        elif code == DELETE:
            _, _, key, *_ = command
            costs.append(DeleteCost(1, key_bytes(key)))
        elif code == DELETE_RANGE:
            _, _, start, end, *_ = command
            costs.append(_range_cost(store, start, end))
        elif code == REVOKE:
            _, _, lease = command
            costs.append(lease_cost(store, lease))
        elif code == EXPIRE:
            _, limit = command
            due = filter(None, store.lease_table.deadlines.due_in_order(store.cluster_time_ms))
            costs += [lease_cost(store, lease) for lease in islice(due, limit)]
    return DeleteCost(*map(sum, zip(*costs, strict=True)))


def _range_cost(store: Store, start: bytes, end: bytes) -> DeleteCost:
    keys = 1 if end == start + b"\0" else store.count_latest(start, end)
    if keys <= FEW_KEYS:
        return DeleteCost(keys, keys * key_bytes(start))
    # The first keys of a prefix are often unlike the others, so the sample is spread over the blocks of the engine.
    edges = store.records.overlay.base.edges if isinstance(store.records, OverlayRecords) else []
    inner = edges[bisect_right(edges, start) : bisect_left(edges, end) if end else None]
    places = [start, *inner[:: len(inner) // _SAMPLE_KEYS + 1]]
    limit = max(_SAMPLE_KEYS // len(places), 1)
    sample = [
        key_bytes(key, len(value) if len(value) < LARGE_VALUE_BYTES else 0)
        for place in places
        for key, (value, *_) in store.page(place, end, limit, max_bytes=limit * LARGE_VALUE_BYTES)[0]
    ]
    return DeleteCost(keys, keys * sum(sample) // len(sample) if sample else keys * key_bytes(start))
