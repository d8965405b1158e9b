"""Estimates the memory that the state in a snapshot will take, without loading it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgpack

from raftkv.kvstore.snapshot_chunks import AUTHORS, CHUNK_NUMBERS, HISTORY, LEASES, RECORDS, SESSIONS, TICKETS

# Of the Python objects of one item, besides its bytes in the snapshot; by the kind of its chunk.
_ITEM_BYTES: Final = {RECORDS: 230, HISTORY: 65, LEASES: 350, TICKETS: 550, SESSIONS: 500, AUTHORS: 150}
_PREVIOUS_RECORD_BYTES: Final = 200


def most_memory_bytes(*, raw_bytes: int, chunks: int) -> int:
    """Return an upper bound of :func:`memory_bytes`."""
    return raw_bytes + chunks * CHUNK_NUMBERS * max(_ITEM_BYTES.values())


def memory_bytes(chunks: Iterable[bytes]) -> int:
    """Return the approximate memory of the restored state; 0 if a chunk is malformed, which its restore reports."""
    try:
        return sum(map(_chunk_bytes, chunks))
    except (ValueError, TypeError, LookupError):
        return 0


def _chunk_bytes(chunk: bytes) -> int:
    kind, *_, items = msgpack.unpackb(chunk, use_list=False, max_array_len=CHUNK_NUMBERS)
    size_bytes = len(chunk) + (_ITEM_BYTES[kind] * len(items) if kind in _ITEM_BYTES else 0)
    if kind == HISTORY:
        size_bytes += _PREVIOUS_RECORD_BYTES * sum([tuple in map(type, change) for change in items])
    return size_bytes
