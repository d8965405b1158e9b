"""The content of an LMDB database: buckets of records, and an undo log. Each has a checksum, since LMDB has none.

A **bucket** has all records of a small range, and the bounds of that range. So it also proves that a key is missing,
and a damaged page cannot hide one. The **place** of a key is its beginning, since LMDB's keys end at 511 bytes.

Each transaction is a **step**, and adds the values that it replaces to the undo log. With these, the records after an
earlier step can still be read.

Copying large deletes to the undo log would need as much space as they free. So their buckets stay, and the table only
has a **hidden range**. A later step removes the buckets without an undo, when all tables hide them.

=========================== =========================================================================================
key in LMDB                 value
=========================== =========================================================================================
``b``, step, number         a piece of the values that this step has replaced
``n``                       the number of steps
``r``, beginning of a key   the bucket up to this place: the place after which it begins, and its values by key
``s``                       the last bucket
=========================== =========================================================================================
"""

from bisect import bisect_right
from collections.abc import Iterator, Mapping
from itertools import takewhile
from typing import Any, Final

import lmdb
from crc32c import crc32c
from msgpack import Packer, packb, unpackb

from raftkv.engine.engine_interface import Change

BUCKET_BYTES: Final = 640  #: of keys and values in a new bucket; it is split at twice this size
_PLACE_BYTES: Final = 510
_PAGE_BYTES: Final = 4096
_PIECE_BYTES: Final = 4080  # fills one page; longer values need adjacent free pages, which become rare
_FREED_BYTES: Final = 64  # of a bucket that is removed after its neighbour, in the key and the list of free pages
_UNDO: Final = b"b"
_STEPS: Final = b"n"
_BEFORE_FIRST: Final = b"q"
_LAST: Final = b"s"
_RESIDUE: Final = 0x48674BC7  # the CRC-32C of any bytes that end with their own


def place_of(key: bytes) -> bytes:
    """Return the key in LMDB at or after which the bucket of a key is."""
    return b"r" + key[:_PLACE_BYTES]


def _sealed(key: bytes, packed: bytes) -> bytes:
    return packed + crc32c(key + packed, 0).to_bytes(4, "little")


def _content(key: bytes, sealed: bytes) -> Any:
    if crc32c(key + sealed, 0) != _RESIDUE:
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


class ReplacedValues(Mapping[bytes, bytes | None]):
    """The keys that have changed after so many steps, with their values at that time. Large values stay on disk.

    :param hidden: keys that are left out.
    """

    def __init__(self, transaction: Any, steps: int, hidden: KeyRanges) -> None:
        if count_steps(transaction) < steps:
            raise lmdb.CorruptedError("the last transactions are missing")
        self._transaction = transaction
        self._values: dict[bytes, bytes | tuple[int, range, int] | None] = {}  # or step, place in its undo, checksum
        for step in reversed(range(steps, count_steps(transaction))):
            sealed = b"".join(_undo_pieces(transaction.cursor(), _undo_key(step)))
            offset = 0
            for key, old in _content(_undo_key(step), sealed).items():
                if old is not None and len(old) > _PIECE_BYTES:
                    offset = sealed.index(old, offset)
                    self._values[key] = (step, range(offset, offset + len(old)), crc32c(old, 0))
                    offset += len(old)
                else:
                    self._values[key] = old
        self._values = {key: self._values[key] for key in sorted(self._values) if not hidden.has(key)}

    def __len__(self) -> int:
        return len(self._values)

    def __iter__(self) -> Iterator[bytes]:
        """Yield the keys in order."""
        return iter(self._values)

    def __contains__(self, key: object) -> bool:
        return key in self._values

    def __getitem__(self, key: bytes) -> bytes | None:
        found = self._values[key]
        if not isinstance(found, tuple):
            return found
        step, place, checksum = found
        skipped = place.start % _PIECE_BYTES
        offsets = range(place.start - skipped, place.stop, _PIECE_BYTES)
        value = b"".join(self._transaction.get(_undo_key(step) + at.to_bytes(8), b"") for at in offsets)
        value = value[skipped : skipped + len(place)]
        if crc32c(value, 0) != checksum:
            raise lmdb.CorruptedError("checksum mismatch")
        return value


def _undo_key(step: int) -> bytes:
    return _UNDO + step.to_bytes(8)


def _undo_pieces(cursor: Any, prefix: bytes) -> list[bytes]:
    cursor.set_range(prefix)
    return [piece for _, piece in takewhile(lambda item: item[0].startswith(prefix), cursor)]


def undo_bytes(transaction: Any) -> int:
    """Return the space of the undo log."""
    keys = transaction.cursor().iternext(values=False)
    return _PAGE_BYTES * sum(1 for _ in takewhile(lambda key: key.startswith(_UNDO), keys))


class KeyRanges(list[bytes]):
    """The start and the end of some ranges of keys, in order."""

    def has(self, key: bytes) -> bool:
        """Return whether a key is in one of the ranges."""
        return bisect_right(self, key) % 2 == 1

    def gaps(self, start: bytes, end: bytes | None, *, reverse: bool) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the parts of a range that are outside."""
        first, last = bisect_right(self, start), len(self) if end is None else bisect_right(self, end)
        for at in range(first + first % 2, last + 1, 2)[:: -1 if reverse else 1]:
            yield start if at == first else self[at - 1], end if at == last else self[at]


class Hiding:
    """Decides for all steps of one table which emptied buckets are only hidden.

    :param others: the hidden ranges of each other table of the database.
    :param undo_limit_bytes: so many bytes of emptied buckets are copied to the undo log.
    :ivar ranges: of the new table.
    :ivar may_purge: whether there is space for the pages that change when hidden buckets are removed.
    """

    def __init__(self, others: list[KeyRanges], undo_limit_bytes: int) -> None:
        self.ranges = KeyRanges()
        self.may_purge = True
        self.has_unreachable_keys = all(others)
        self._others = others
        self._undo_left_bytes = undo_limit_bytes
        self._last_upper = b""

    def is_unreachable(self, key: bytes) -> bool:
        """Return whether no table can read the stored value of a key."""
        return all(ranges.has(key) for ranges in self._others)

    def hides(self, lower: bytes, upper: bytes, deleted: dict[bytes, bytes]) -> bool:
        """Return whether to keep a bucket whose records are all deleted, and hide it if so."""
        undo_bytes = sum(len(key) + len(value) for key, value in deleted.items() if not self.is_unreachable(key))
        self._undo_left_bytes -= undo_bytes
        is_affordable = self._undo_left_bytes >= 0 if undo_bytes else self.may_purge
        if is_affordable:
            return False
        if lower == self._last_upper:
            self.ranges.pop()
        else:
            self.ranges.append(min(deleted))
        self.ranges.append(max(deleted) + b"\x00")
        self._last_upper = upper
        return True

    def end_range(self) -> None:
        """Note that a bucket has changed. It may be the hidden one, if the previous step has ended there."""
        self._last_upper = b""


class BucketWriter:
    """Writes one step.

    :param step: the number of earlier steps; 0 for an empty database.
    """

    def __init__(self, transaction: Any, step: int, hiding: Hiding) -> None:
        self._hiding = hiding
        self._cursor = transaction.cursor()
        self._step = step
        self._emptied_upper = b""
        self._pack = Packer().pack
        self._replaced: dict[bytes, bytes | None] = {}
        if not step:
            self._add(_BEFORE_FIRST, _LAST, {})
        elif count_steps(transaction) != step:
            raise lmdb.LockError("another process writes to the database")
        transaction.put(_STEPS, _sealed(_STEPS, packb(step + 1)))

    def change(self, changes: Iterator[Change], limit_bytes: int) -> bool:
        """Write changes, which are in order, until the step has this size; return whether more may be left."""
        size_bytes, has_new_keys = 0, False
        lower = upper = b""
        records: dict[bytes, bytes] = {}
        replaced: dict[bytes, Any] = {}  # in this bucket
        for key, value in changes:
            if (place := place_of(key)) > upper:
                if replaced:
                    records = dict(sorted(records.items())) if has_new_keys else records
                    size_bytes += self._store(lower, upper, records, replaced)
                lower, upper, records = find_bucket(self._cursor, place)
                replaced, has_new_keys = {}, False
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
            if size_bytes >= limit_bytes:
                break
        if replaced:
            self._store(lower, upper, dict(sorted(records.items())), replaced)
        return size_bytes >= limit_bytes

    def _store(self, lower: bytes, upper: bytes, records: dict[bytes, bytes], replaced: dict[bytes, Any]) -> int:
        """Replace or hide the bucket at the cursor; return about how much is written for it, without new values."""
        if not records and self._hiding.hides(lower, upper, replaced):
            return 0
        self._hiding.end_range()
        if self._hiding.has_unreachable_keys:
            replaced = {key: old for key, old in replaced.items() if not self._hiding.is_unreachable(key)}
        self._replaced.update(replaced)
        size_bytes = _PAGE_BYTES if records or lower != self._emptied_upper else _FREED_BYTES
        if records:
            self._replace(lower, upper, records)
        else:
            self._remove(lower, upper)
        for old in replaced.values():
            size_bytes += len(old) if old else 0
        return size_bytes

    def log_undo(self, first_kept_step: int) -> None:
        """Add the replaced values to the undo log, and remove the steps that no table needs."""
        cursor, key = self._cursor, _undo_key(self._step)
        while cursor.first() and cursor.key() < _undo_key(first_kept_step):
            cursor.delete()
        sealed = _sealed(key, packb(self._replaced))
        for offset in range(0, len(sealed), _PIECE_BYTES):
            cursor.put(key + offset.to_bytes(8), sealed[offset : offset + _PIECE_BYTES])

    def _remove(self, lower: bytes, upper: bytes) -> None:
        """Remove the records of the bucket at the cursor. The next bucket takes its range, unless that one is large."""
        cursor, self._emptied_upper = self._cursor, upper
        if lower != _BEFORE_FIRST:
            first, _, records = find_bucket(cursor, lower)
            if not records:
                cursor.delete()
                lower = first
        following: dict[bytes, bytes] = {}
        if upper != _LAST:
            _, next_upper, records = find_bucket(cursor, _place_after(upper))
            if len(cursor.value()) <= _PAGE_BYTES:  # otherwise its copy could need more space than the delete frees
                cursor.set_range(upper)
                cursor.delete()
                upper, following = next_upper, records
        cursor.set_range(upper)
        self._replace(lower, upper, following)

    def _replace(self, lower: bytes, upper: bytes, records: dict[bytes, bytes]) -> None:
        """Replace the bucket at the cursor."""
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
