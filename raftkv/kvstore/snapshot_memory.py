"""Estimates the memory that the state in a snapshot will take, without loading it."""

from collections.abc import Iterable, Iterator
from typing import Final

import msgpack

from raftkv.kvstore.revision_slots import LARGE_VALUE_BYTES
from raftkv.kvstore.snapshot_chunks import (
    AUTHORS,
    CHUNK_NUMBERS,
    HISTORY,
    LEASES,
    RECORDS,
    SESSIONS,
    TICKETS,
    SnapshotHeader,
)

# Of the Python objects of one item, besides its bytes in the snapshot; by the kind of its chunk.
_ITEM_BYTES: Final = {RECORDS: 230, HISTORY: 65, LEASES: 350, TICKETS: 550, SESSIONS: 500, AUTHORS: 150}
_PREVIOUS_RECORD_BYTES: Final = 200
_LEASED_KEY_BYTES: Final = 100


def most_memory_bytes(*, raw_bytes: int, chunks: int) -> int:
    """Return an upper bound of :func:`memory_bytes`."""
    return raw_bytes + chunks * CHUNK_NUMBERS * max(_ITEM_BYTES.values())


def memory_bytes(chunks: Iterable[bytes], *, has_engine: bool = False) -> int:
    """Return the approximate memory of the restored state; 0 if a chunk is malformed, which its restore reports."""
    try:
        return sum(_with_engine(iter(chunks)) if has_engine else map(_chunk_bytes, chunks))
    except ValueError, TypeError, LookupError:
        return 0


def _with_engine(chunks: Iterator[bytes]) -> Iterator[int]:
    """Count only the records that the history has, without large values, and the keys of leases."""
    oldest = SnapshotHeader.unpacked(msgpack.unpackb(next(chunks, b""), use_list=False)).compact_revision
    for chunk in chunks:
        content = msgpack.unpackb(chunk, use_list=False, max_array_len=CHUNK_NUMBERS)
        if content[0] == RECORDS:
            for key, (value, _, modified, _, lease) in zip(*content[2:], strict=True):
                if modified >= oldest:
                    yield _PREVIOUS_RECORD_BYTES + len(value) * (len(value) < LARGE_VALUE_BYTES)
                if lease:
                    yield _LEASED_KEY_BYTES + len(key)
        elif content[0] == HISTORY:
            sizes = [len(part[0]) for change in content[-1] for part in change if type(part) is tuple]
            yield _chunk_bytes(chunk) - sum([size for size in sizes if size >= LARGE_VALUE_BYTES])
        else:
            yield _chunk_bytes(chunk)


def _chunk_bytes(chunk: bytes) -> int:
    kind, *_, items = msgpack.unpackb(chunk, use_list=False, max_array_len=CHUNK_NUMBERS)
    size_bytes = len(chunk) + (_ITEM_BYTES[kind] * len(items) if kind in _ITEM_BYTES else 0)
    if kind == HISTORY:
        size_bytes += _PREVIOUS_RECORD_BYTES * sum([tuple in map(type, change) for change in items])
    return size_bytes
