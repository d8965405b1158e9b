"""The digest of a state: 64 bits that nodes compare to detect different states.

The digest is a sum over the whole state. Writes update it by adding the new values and subtracting the old ones. A sum
does not depend on the order of writes, Python's hash seed, the platform or the version (B40).

- A record adds ``token * weight``. The token depends on its key, the weight on its fields. The weight is linear in the
  revisions, so that an overwrite only needs the difference of two weights.
- A lease or ticket adds its number times a checksum of its fields.
- The feature level, the alarms and the origin of a restored cluster add a product each, which is 0 without them.
- A row of the accounts, or the owner of a lease, adds a checksum of its fields times the number of its table.
- A result of a session adds ``(sequence + SEQUENCE_OFFSET) * crc``. A session adds the sum of its results and of its
  last write time, times the token of its client.

CRC-32C is fast, and sufficient to detect accidental differences; the digest does not protect against forged states.
:mod:`raftkv.kvstore.records` and :mod:`raftkv.kvstore.sessions` compute the most frequent sums inline. The functions
here are their definition, used when a state is restored and in tests.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from operator import mul
from typing import Any, Final

import msgpack
from crc32c import crc32c

from raftkv.kvstore.weak_callbacks import weakly

Record = tuple[bytes, int, int, int, int]  #: value, create_revision, mod_revision, version, lease (0: none)

MODULUS: Final = 2**64 - 59  # the largest prime below 2**64, so that no token except 0 can cancel a difference

# Arbitrary odd 64-bit constants (from the square roots of the first primes).
CREATED: Final = 0x6A09E667F3BCC909
MODIFIED: Final = 0xBB67AE8584CAA73B
VERSION: Final = 0x3C6EF372FE94F82B
LEASE: Final = 0xA54FF53A5F1D36F1
LAST_WRITE: Final = 0x510E527FADE682D1
SESSIONS: Final = 0x9B05688C2B3E6C1F
REVISION: Final = 0x1F83D9ABFB41BD6B
COMPACT_REVISION: Final = 0x5BE0CD19137E2179
NUMBERED: Final = 0xCBBB9D5DC1059ED9
LAST_NUMBER: Final = 0x629A292A367CD507
FEATURE_LEVEL: Final = 0x9159015A3070DD17
ALARMS: Final = 0x152FECD8F70E5939
TABLES: Final = 0x67332667FFC00B31
ORIGIN: Final = 0x8EB44A8768581511

TOKEN_OFFSET: Final = 2**32  # so that no token is 0
SEQUENCE_OFFSET: Final = 2**33  # so that no factor of a sequence number is 0


def token(name: bytes, namespace: int = 0) -> int:
    """Return the factor for a key or a client id.

    :raises TypeError: ``name`` is not bytes.
    """
    crc: int = crc32c(name, namespace)
    return crc + TOKEN_OFFSET


def weight(record: Record) -> int:
    """Return the number for the fields of a record.

    :raises TypeError: a field has the wrong type.
    """
    value, create_revision, mod_revision, version, lease = record
    crc: int = crc32c(value, 0)
    return crc + CREATED * create_revision + MODIFIED * mod_revision + VERSION * version + LEASE * lease


def records_sum(keys: Sequence[bytes], records: Sequence[Record]) -> int:
    """Return the sum of ``token * weight`` of many records. By field, it needs few products of large numbers.

    :raises TypeError: a field has the wrong type; :exc:`ValueError` if a record has more or fewer.
    """
    if not records:
        return 0
    key_checksums = list(map(crc32c, keys))

    def times_tokens(numbers: Sequence[int]) -> int:
        # The plain sum comes first. It refuses a string, which a product would repeat billions of times.
        offsets = TOKEN_OFFSET * sum(numbers)
        if numbers[0] == numbers[-1] and numbers.count(numbers[0]) == len(numbers):
            return offsets + sum(key_checksums) * numbers[0]
        products: int = sum(map(mul, key_checksums, numbers))
        return offsets + products

    values, created, modified, versions, leases = zip(*records, strict=True)
    of_created = times_tokens(created)
    return (
        times_tokens(list(map(crc32c, values)))
        + CREATED * of_created
        + MODIFIED * (of_created if modified == created else times_tokens(modified))
        + VERSION * times_tokens(versions)
        + LEASE * times_tokens(leases)
    )


def answer_weight(sequence: int, kept: bytes) -> int:
    """Return the number for one result in a session.

    :param kept: fingerprint and packed result.
    """
    crc: int = crc32c(kept, 0)
    return (sequence + SEQUENCE_OFFSET) * (crc + TOKEN_OFFSET)


def numbered_weight(number: int, fields: tuple[Any, ...]) -> int:
    """Return the number for a lease or ticket.

    :raises TypeError: msgpack cannot pack the fields.
    """
    return (number + SEQUENCE_OFFSET) * _fields_factor(*fields)


def renewal_weight(number: int, before: tuple[int, ...], after: tuple[int, ...]) -> int:
    """Return the change of a lease's number. Leases that are renewed in the same entry often have equal fields."""
    return (number + SEQUENCE_OFFSET) * (_recent_factor(*after) - _recent_factor(*before))


def _fields_factor(*fields: Any) -> int:
    crc: int = crc32c(msgpack.packb(fields), 0)
    return crc + len(fields) * TOKEN_OFFSET


_recent_factor: Final = lru_cache(maxsize=256, typed=True)(_fields_factor)


class DigestedTable[Key: (str, int), Row: tuple[Any, ...]]:
    """Immutable rows by their first field, and their sum in the digest.

    :param changed: a method of the owner, called with the old and the new row of each change, to update indexes.
    :ivar rows: only for reading. Their order differs between nodes.
    """

    __slots__ = ("_changed", "rows", "weight")

    def __init__(self, changed: Callable[[Row | None, Row | None], None] | None = None) -> None:
        self.rows: dict[Key, Row] = {}
        self.weight = 0
        self._changed = weakly(changed) if changed else None

    def set(self, key: Key, row: Row | None) -> None:
        """Add or replace a row; ``None`` removes it."""
        old = self.rows.pop(key, None)
        if old is not None:
            self.weight -= token(msgpack.packb(old))
        if row is not None:
            self.weight += token(msgpack.packb(row))
            self.rows[key] = row
        if self._changed is not None:
            self._changed(old, row)

    def capture(self) -> Iterator[Row]:
        """Yield the current rows in order, even if changes follow before they are read."""
        captured = self.rows.copy()
        return (captured[key] for key in sorted(captured))


def combine(
    *,
    records_sum: int,
    sessions_sum: int,
    numbered_sum: int,
    last_number: int,
    revision: int,
    compact_revision: int,
    feature_level: int,
    alarms: tuple[tuple[int, int], ...],
    tables_sum: int = 0,
    origin: tuple[Any, ...] | None = None,
) -> str:
    """Return the digest as 16 hex digits."""
    total = records_sum + SESSIONS * sessions_sum + REVISION * revision + COMPACT_REVISION * compact_revision
    total += NUMBERED * numbered_sum + LAST_NUMBER * last_number + FEATURE_LEVEL * feature_level
    total += TABLES * tables_sum
    if alarms:
        total += ALARMS * (crc32c(msgpack.packb(alarms), 0) + TOKEN_OFFSET)
    if origin:
        total += ORIGIN * token(msgpack.packb(origin))
    return f"{total % MODULUS:016x}"
