"""The values that reads of the store return. Each is the state of one moment."""

from typing import NamedTuple

from raftkv.kvstore.digest import Record


class RangePage(NamedTuple):
    """A part of a range.

    :ivar items: keys and records, in the requested order.
    :ivar folders: the common first parts of keys, up to and including the delimiter after the prefix; empty without a
        delimiter. A folder stands for all its keys, and counts towards the limit like an item.
    :ivar next: where the next page starts: its ``start`` or, in reverse order, its ``end``; ``None`` for the last page.
    """

    items: list[tuple[bytes, Record]]
    folders: list[bytes]
    next: bytes | None


class Change(NamedTuple):
    """The change of one key at one revision.

    :ivar record: the new record; ``None`` if the key was deleted.
    :ivar previous: the previous record; ``None`` if the key did not exist.
    """

    key: bytes
    record: Record | None
    previous: Record | None


class LeaseView(NamedTuple):
    """A lease.

    :ivar lease: its number, from 1.
    :ivar ttl_ms: its time to live after a keepalive.
    :ivar deadline_ms: cluster time at which it expires.
    :ivar keys: number of keys that are deleted with it.
    """

    lease: int
    ttl_ms: int
    deadline_ms: int
    keys: int


class LockView(NamedTuple):
    """A held lock.

    :ivar token: the revision at which it was acquired; it increases with each holder.
    :ivar lease: the lock is released when this lease ends.
    :ivar ticket: of the holder.
    :ivar waiting: number of waiting tickets.
    :ivar label: of the holder; ``b""`` for none.
    """

    name: bytes
    token: int
    lease: int
    ticket: int
    waiting: int
    label: bytes = b""


class TicketView(NamedTuple):
    """A holder of a lock, or a client that waits for it.

    :ivar token: 0 while it waits.
    :ivar lease: the lease of the lock; 0 while it waits and the lease does not exist yet.
    :ivar deadline_ms: cluster time at which the wait ends; 0 for a holder.
    """

    ticket: int
    name: bytes
    token: int
    lease: int
    deadline_ms: int
