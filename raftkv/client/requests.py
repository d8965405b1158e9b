"""The parts of transactions: conditions, operations, and nested transactions."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from raftkv.client.model import LeaseLike

Target = Literal["value", "version", "create_revision", "mod_revision", "lease"]
Comparison = Literal["=", "!=", "<", ">"]


@dataclass(frozen=True, slots=True)
class Compare:
    """A condition on a key: ``Compare("a", "mod_revision", "=", 3)``.

    For a key that does not exist, the numbers are 0 and the value is ``None``, which equals only ``None``.

    :ivar key: ``None`` for a condition on each key of a range.
    :ivar value: a number; for the target ``"value"``, a ``str``, ``bytes`` or ``None``. Values are ordered by their
        bytes, so ``"9"`` is more than ``"50"``.
    :ivar prefix: instead of ``key``: all keys with this prefix; likewise ``start`` and ``end``.
    """

    key: str | bytes | None
    target: Target
    op: Comparison
    value: int | str | bytes | None
    prefix: str | bytes | None = None
    start: str | bytes | None = None
    end: str | bytes | None = None


def exists(key: str | bytes) -> Compare:
    """Return the condition that a key exists."""
    return Compare(key, "version", "!=", 0)


def missing(key: str | bytes) -> Compare:
    """Return the condition that a key does not exist."""
    return Compare(key, "version", "=", 0)


@dataclass(frozen=True, slots=True)
class Put:
    """Set a key. Its result is a :class:`~raftkv.client.Written`.

    :ivar lease: attach the key to this lease.
    """

    key: str | bytes
    value: str | bytes
    lease: LeaseLike | None = None


@dataclass(frozen=True, slots=True)
class Get:
    """Read a key. Its result is a :class:`~raftkv.client.Record`, or ``None``.

    :ivar revision: read the key as of this revision; ``None``: its current state, including this transaction's writes.
    """

    key: str | bytes
    revision: int | None = None


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete a key. Its result is a :class:`~raftkv.client.Deleted`."""

    key: str | bytes


@dataclass(frozen=True, slots=True)
class Increment:
    """Add to a counter. Its result is a :class:`~raftkv.client.Counter`.

    :ivar ttl: if this creates the key, delete it after so many seconds.
    """

    key: str | bytes
    by: int = 1
    ttl: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteRange:
    """Delete a range. Its result is a :class:`~raftkv.client.DeletedRange`.

    :ivar all_keys: in place of the other fields, which cannot be empty instead.
    """

    prefix: str | bytes | None = None
    start: str | bytes | None = None
    end: str | bytes | None = None
    all_keys: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Range:
    """Read a range. Its result is a :class:`~raftkv.client.Page`.

    :ivar limit: the maximum number of keys, up to 1,000; ``None`` is 1,000.
    """

    prefix: str | bytes | None = None
    start: str | bytes | None = None
    end: str | bytes | None = None
    limit: int | None = None
    reverse: bool = False
    keys_only: bool = False
    count_only: bool = False
    revision: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """A transaction, which can be nested in another one. Its result is a :class:`~raftkv.client.TransactionResult`."""

    compare: Sequence[Compare] = ()
    success: Sequence[TransactionOperation] = ()
    failure: Sequence[TransactionOperation] = ()


type TransactionOperation = Put | Get | Delete | Increment | DeleteRange | Range | Transaction
