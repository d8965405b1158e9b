"""Refuses deletes of more keys than the memory of a node with a storage engine can take.

A delete moves each key from the disk into the history and the overlay. Once it is in the log, it would exhaust every
node, and again at each start. So the leader decides before the log, by its own memory.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from raftkv.errors import LimitReached
from raftkv.interfaces import Command
from raftkv.kvstore import Store
from raftkv.kvstore.commands import DELETE_RANGE, TXN, innermost
from raftkv.kvstore.overlay import BaseUnreadable
from raftkv.server.requests.shared_limits import stored_commands
from raftkv.server.requests.write_batches import PendingWrite
from raftkv.server.requests.write_costs import is_repeat
from raftkv.transport.memory_account import SHORTAGE

_FEW_KEYS: Final = 1000  # are never refused
_KEY_BYTES: Final = 900  # of the objects for a deleted key, in the node and in the process of its commit
_KEY_COPIES: Final = 3
_SAMPLE_KEYS: Final = 64
_SAMPLE_BYTES: Final = 64 * 1024


class _Range(NamedTuple):
    keys: int
    start: bytes
    end: bytes


def delete_refusal(store: Store, write: PendingWrite, room_bytes: int) -> LimitReached | BaseUnreadable | None:
    """Return the error for an authorized write whose deletes need more than so much memory."""
    if all(innermost(command)[0] not in (TXN, DELETE_RANGE) for command in write.proposed):
        return None
    try:
        commands = [innermost(each) for _, each in stored_commands(store, write) if not is_repeat(store, each)]
        ranges = _deleted(store, commands)
        if (keys := _total(ranges)) <= _FEW_KEYS:
            return None
        key_bytes = _bytes_per_key(store, max(ranges))
    except BaseUnreadable as error:
        return error
    if keys * key_bytes <= room_bytes:
        return None
    return LimitReached(
        f"with a storage engine, deleting {keys} keys at once exceeds {SHORTAGE}; "
        f"delete at most {max(room_bytes // key_bytes, _FEW_KEYS)} at a time, and compact after each delete"
    )


def _deleted(store: Store, operations: Iterable[Command]) -> list[_Range]:
    """Return the ranges that operations delete; of a transaction, those of the branch with more keys."""
    ranges: list[_Range] = []
    for operation in operations:
        if operation[0] == TXN:
            _, _, _, success, failure, *_ = operation
            ranges += max(_deleted(store, success), _deleted(store, failure), key=_total)
        elif operation[0] == DELETE_RANGE:
            _, _, start, end, *_ = operation
            if end != start + b"\0":
                ranges.append(_Range(store.count_latest(start, end), start, end))
    return ranges


def _total(ranges: Iterable[_Range]) -> int:
    return sum([each.keys for each in set(ranges)])


def _bytes_per_key(store: Store, deleted: _Range) -> int:
    """Estimate the memory of a deleted key from the first ones of a range. Large values stay on disk."""
    items, _, _ = store.page(deleted.start, deleted.end, _SAMPLE_KEYS, max_bytes=_SAMPLE_BYTES)
    key_bytes = sum([len(key) for key, _ in items])
    value_bytes = sum([len(record[0]) for _, record in items if len(record[0]) < store.records.large_bytes])
    return _KEY_BYTES + (_KEY_COPIES * key_bytes + value_bytes) // max(len(items), 1)
