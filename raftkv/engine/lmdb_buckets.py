"""The content of an LMDB database: buckets of records, and an undo log. Each has a checksum, since LMDB has none.

A **bucket** has all records of a small range, and the bounds of that range. So it also proves that a key is missing,
and a damaged page cannot hide one. The **place** of a key is its beginning, since LMDB's keys end at 511 bytes.

Each transaction is a **step**, and adds the values that it replaces to the undo log. With these, the records after an
earlier step can still be read.

=========================== =========================================================================================
key in LMDB                 value
=========================== =========================================================================================
``b``, step, number         a piece of the values that this step has replaced
``n``                       the number of steps
``r``, beginning of a key   the bucket up to this place: the place after which it begins, and its values by key
``s``                       the last bucket
=========================== =========================================================================================
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile
from typing import Any, Final

import lmdb
from msgpack import Packer, packb, unpackb

from raftkv.checksums import extend

Change = tuple[bytes, bytes | None]

BUCKET_BYTES: Final = 640  #: of keys and values in a new bucket; it is split at twice this size
STEP_BYTES: Final = 32 * 1024 * 1024  #: of changed pages, which LMDB keeps in memory until the step ends
_PLACE_BYTES: Final = 510
_PAGE_BYTES: Final = 4096
_PIECE_BYTES: Final = 4080  # fills one page; longer values need adjacent free pages, which become rare
_UNDO: Final = b"b"
_STEPS: Final = b"n"
_BEFORE_FIRST: Final = b"q"
_LAST: Final = b"s"
_RESIDUE: Final = 0x48674BC7  # the CRC-32C of any bytes that end with their own


def place_of(key: bytes) -> bytes:
    """Return the key in LMDB at or after which the bucket of a key is."""
    return b"r" + key[:_PLACE_BYTES]


def _sealed(key: bytes, packed: bytes) -> bytes:
    return packed + extend(0, key + packed).to_bytes(4, "little")


def _content(key: bytes, sealed: bytes) -> Any:
    if extend(0, key + sealed) != _RESIDUE:
        raise lmdb.CorruptedError("checksum mismatch")
    return unpackb(sealed[:-4])


def find_bucket(cursor: Any, place: bytes) -> tuple[bytes, bytes, dict[bytes, bytes]]:
    """Return the bounds and the records of the bucket for a place. Only the upper bound belongs to it."""
    cursor.set_range(place)
    upper, sealed = cursor.item()
    content = _content(upper, sealed)
    if not place <= upper or not content[0] < place:
        raise lmdb.CorruptedError("a range of keys is missing")
    return content[0], upper, content[1]


def bucket_items(cursor: Any, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    """Yield the records of a range in order. Others may use the cursor meanwhile."""
    first, last = place_of(start), _LAST if end is None else place_of(end)
    place = last if reverse else first
    while first <= place <= last:
        lower, upper, records = find_bucket(cursor, place)
        if lower < first or upper >= last:
            records = {key: value for key, value in records.items() if start <= key and (end is None or key < end)}
        yield from reversed(records.items()) if reverse else records.items()
        place = lower if reverse else _place_after(upper)


def _place_after(place: bytes) -> bytes:
    if len(place) <= _PLACE_BYTES:
        return place + b"\x00"
    stem = place.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])


def count_steps(transaction: Any) -> int:
    """Return the number of steps that a database has had."""
    return int(_content(_STEPS, transaction.get(_STEPS, b"")))


def replaced_since(transaction: Any, steps: int) -> dict[bytes, bytes | None]:
    """Return the keys that have changed after so many steps, with their values at that time."""
    if count_steps(transaction) < steps:
        raise lmdb.CorruptedError("the last transactions are missing")
    replaced: dict[bytes, bytes | None] = {}
    for step in reversed(range(steps, count_steps(transaction))):
        replaced |= _content(_undo_key(step), b"".join(_undo_pieces(transaction.cursor(), _undo_key(step))))
    return replaced


def _undo_key(step: int) -> bytes:
    return _UNDO + step.to_bytes(8)


def _undo_pieces(cursor: Any, prefix: bytes) -> list[bytes]:
    cursor.set_range(prefix)
    return [piece for _, piece in takewhile(lambda item: item[0].startswith(prefix), cursor)]


class BucketWriter:
    """Writes one step.

    :param step: the number of earlier steps; 0 for an empty database.
    """

    def __init__(self, transaction: Any, step: int) -> None:
        self._cursor = transaction.cursor()
        self._step = step
        self._pack = Packer().pack
        self._replaced: dict[bytes, bytes | None] = {}
        if not step:
            self._add(_BEFORE_FIRST, _LAST, {})
        elif count_steps(transaction) != step:
            raise lmdb.LockError("another process writes to the database")
        transaction.put(_STEPS, _sealed(_STEPS, packb(step + 1)))

    def change(self, changes: Iterator[Change]) -> bool:
        """Write changes, which are in order, until the step is large enough; return whether more may be left."""
        replaced, size_bytes, has_new_keys = self._replaced, 0, False
        lower = upper = b""
        records: dict[bytes, bytes] = {}
        stored = 0  # changes in the buckets before this one
        for key, value in changes:
            if (place := place_of(key)) > upper:
                if len(replaced) > stored:
                    self._replace(lower, upper, dict(sorted(records.items())) if has_new_keys else records)
                    size_bytes += _PAGE_BYTES
                lower, upper, records = find_bucket(self._cursor, place)
                stored, has_new_keys = len(replaced), False
            old = records.get(key)
            if value == old:
                continue  # the repetition of a failed commit needs no space for what that has written
            replaced[key] = old
            if value is None:
                del records[key]
            else:
                records[key] = value
                size_bytes += len(key) + len(value)
            if old is None:
                has_new_keys = True
            else:
                size_bytes += len(old)
            if size_bytes >= STEP_BYTES:
                break
        if len(replaced) > stored:
            self._replace(lower, upper, dict(sorted(records.items())))
        return size_bytes >= STEP_BYTES

    def log_undo(self, first_kept_step: int) -> None:
        """Add the replaced values to the undo log, and remove the steps that no table needs."""
        cursor, key = self._cursor, _undo_key(self._step)
        while cursor.first() and cursor.key() < _undo_key(first_kept_step):
            cursor.delete()
        sealed = _sealed(key, packb(self._replaced))
        for offset in range(0, len(sealed), _PIECE_BYTES):
            cursor.put(key + offset.to_bytes(8), sealed[offset : offset + _PIECE_BYTES])

    def _replace(self, lower: bytes, upper: bytes, records: dict[bytes, bytes]) -> None:
        """Replace the bucket at the cursor. An empty one leaves its range to the next one."""
        if not records and upper != _LAST:
            self._cursor.delete()
            _, upper, records = find_bucket(self._cursor, _place_after(upper))
        packed = self._pack((lower, records))
        if len(packed) >= 2 * BUCKET_BYTES and len(records) > 1:
            self._cursor.delete()
            self._split(lower, upper, records)
        elif self._cursor.replace(upper, _sealed(upper, packed)) is None:
            raise lmdb.CorruptedError("the keys are out of order")

    def _split(self, lower: bytes, upper: bytes, records: dict[bytes, bytes]) -> None:
        part: dict[bytes, bytes] = {}
        size_bytes, previous = 0, b""
        for key, value in records.items():
            size_bytes += len(key) + len(value)
            if size_bytes > BUCKET_BYTES and part and (bound := place_of(previous)) != place_of(key):
                self._add(lower, bound, part, is_last=upper == _LAST)
                lower, part, size_bytes = bound, {}, len(key) + len(value)
            part[key], previous = value, key
        self._add(lower, upper, part, is_last=upper == _LAST)

    def _add(self, lower: bytes, upper: bytes, records: dict[bytes, bytes], *, is_last: bool = False) -> None:
        # Appending fills the pages, while inserting leaves them half empty.
        if not self._cursor.put(upper, _sealed(upper, self._pack((lower, records))), overwrite=False, append=is_last):
            raise lmdb.CorruptedError("the keys are out of order")
