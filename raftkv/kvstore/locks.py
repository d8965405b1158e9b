"""The locks of the store: for each, its holder and the queue of waiting clients.

Each request for a lock gets a ticket with an increasing number. The smallest ticket of a lock holds it, so the order is
that of the log. :mod:`~raftkv.kvstore.lease_commands` executes the commands. A ticket is a tuple that is replaced as a
whole, so a snapshot needs only a copy of the dictionary.
"""

from collections.abc import Container, Iterable, Iterator
from itertools import chain
from typing import Any, Final, NamedTuple

from raftkv.kvstore import digest
from raftkv.kvstore.leases import Deadlines
from raftkv.kvstore.namespaces import NamespaceUsage
from raftkv.kvstore.ordered_keys import OrderedKeys

_NO_VALUE: Final = (b"",)


class Ticket(NamedTuple):
    """The holder of a lock, or a client that waits for it.

    :ivar name: of the lock.
    :ivar token: the revision at which the lock was acquired; 0 while waiting.
    :ivar lease: the lease of the lock; 0 while waiting for one that does not exist yet.
    :ivar ttl_ms: time to live of the lease that will be created.
    :ivar deadline_ms: cluster time at which the wait ends; 0 for a holder.
    :ivar key: set when the lock is acquired, and deleted when it is released; ``b""`` for none.
    :ivar value: the value of this key; ``b""`` for a holder.
    :ivar label: names the client; ``b""`` for none.
    """

    name: bytes
    token: int
    lease: int
    ttl_ms: int
    deadline_ms: int
    key: bytes
    value: bytes
    label: bytes = b""

    def stored(self) -> tuple[Any, ...]:
        """Return the fields for snapshots and the digest. Without a label, they are those of feature level 0."""
        return self if self.label else self[:-1]


PackedTicket = tuple[Any, ...]  #: its number, then :meth:`Ticket.stored`


class Locks:
    """All tickets, by lock and by lease, and their sum in the digest.

    :ivar weight: sum over the tickets of :func:`raftkv.kvstore.digest.numbered_weight`.
    :ivar deadlines: finds the waiting tickets that are due.
    :ivar changed: tickets that acquired their lock or ended, until a reader takes this list.
    :ivar reserved: the keys that waiting tickets will set.
    :ivar usage: the tickets, and the size of their names.
    """

    __slots__ = (
        "__weakref__",
        "_by_lease",
        "_by_name",
        "_by_number",
        "_names",
        "changed",
        "deadlines",
        "reserved",
        "usage",
        "weight",
    )

    def __init__(self) -> None:
        self.weight = 0
        self.changed: list[int] = []
        self.reserved = NamespaceUsage()
        self.usage = NamespaceUsage()
        self._by_number: dict[int, Ticket] = {}
        self._by_name: dict[bytes, list[int]] = {}  # ascending; the first one holds the lock
        self._names = OrderedKeys()
        self._by_lease: dict[int, list[int]] = {}  # of tickets that name a lease, ascending
        self.deadlines = Deadlines(self._deadline_of)

    def __len__(self) -> int:
        return len(self._by_number)

    def get(self, number: int) -> Ticket | None:
        """Return a ticket."""
        return self._by_number.get(number)

    def names(self, start: bytes = b"", end: bytes | None = None) -> Iterator[bytes]:
        """Yield the names of the held locks in a range, in order."""
        return chain.from_iterable(self._names.runs(start, end))

    def first(self, name: bytes) -> tuple[int, Ticket] | None:
        """Return the ticket that holds a lock or will hold it; ``None`` if there is none."""
        queue = self._by_name.get(name)
        return None if queue is None else (queue[0], self._by_number[queue[0]])

    def queued(self, name: bytes) -> int:
        """Return the number of tickets for a lock."""
        return len(self._by_name.get(name, ()))

    def waiter_labels(self, name: bytes, limit: int) -> list[bytes]:
        """Return the labels of the first waiting tickets of a lock, in the order in which they will acquire it."""
        return [self._by_number[number].label for number in self._by_name.get(name, ())[1 : 1 + limit]]

    @property
    def leases(self) -> Container[int]:
        """The leases that tickets use; always up to date."""
        return self._by_lease.keys()

    def of_lease(self, lease: int) -> list[int]:
        """Return the tickets that use a lease, in order."""
        return list(self._by_lease.get(lease, ()))

    # -- changes -------------------------------------------------------------------------------------------------

    def add(self, number: int, ticket: Ticket) -> None:
        """Add a ticket to the end of its queue. Its number must be greater than all existing ones.

        :raises TypeError: a field has the wrong type.
        """
        self.weight += digest.numbered_weight(number, ticket.stored())
        self._by_number[number] = ticket
        if ticket.name not in self._by_name:
            self._names.add(ticket.name)
        self._by_name.setdefault(ticket.name, []).append(number)
        self.usage.change(ticket.name, None, _NO_VALUE)
        if ticket.lease:
            self._by_lease.setdefault(ticket.lease, []).append(number)
        if ticket.key and not ticket.token:
            self.reserved.change(ticket.key, None, (ticket.value,))
        if ticket.deadline_ms:
            self.deadlines.add(ticket.deadline_ms, number, len(self._by_number))

    def take(self, number: int, *, token: int, lease: int) -> None:
        """Make the first ticket of a queue the holder of its lock."""
        ticket = self._by_number[number]
        self._replace(number, ticket._replace(token=token, lease=lease, deadline_ms=0, value=b""))
        self._release_space(ticket)
        if not ticket.lease:
            self._by_lease.setdefault(lease, []).append(number)
        self.changed.append(number)

    def remove(self, number: int) -> Ticket:
        """Remove a ticket, wherever it is in its queue, and return it."""
        ticket = self._by_number.pop(number)
        self._release_space(ticket)
        self.weight -= digest.numbered_weight(number, ticket.stored())
        _drop(self._by_name, ticket.name, number)
        if ticket.name not in self._by_name:
            self._names.remove(ticket.name)
        self.usage.change(ticket.name, _NO_VALUE, None)
        if ticket.lease:
            _drop(self._by_lease, ticket.lease, number)
        self.changed.append(number)
        return ticket

    def drop_labels(self) -> None:
        """Remove the labels of all tickets."""
        for number, ticket in self._by_number.items():
            if ticket.label:
                self._replace(number, ticket._replace(label=b""))

    def _replace(self, number: int, ticket: Ticket) -> None:
        self.weight -= digest.numbered_weight(number, self._by_number[number].stored())
        self.weight += digest.numbered_weight(number, ticket.stored())
        self._by_number[number] = ticket

    def _release_space(self, ticket: Ticket) -> None:
        if ticket.key and not ticket.token:
            self.reserved.change(ticket.key, (ticket.value,), None)

    # -- snapshots -----------------------------------------------------------------------------------------------

    def capture(self) -> Iterator[PackedTicket]:
        """Yield all current tickets by number, even if writes follow before they are read."""
        captured = self._by_number.copy()
        return ((number, *captured[number].stored()) for number in sorted(captured))

    def restore(self, packed: Iterable[PackedTicket]) -> None:
        """Add tickets of a snapshot.

        :raises ValueError: they are not in the order of their numbers.
        :raises TypeError: a value has the wrong type.
        """
        for number, *fields in packed:
            if number <= 0 or number <= next(reversed(self._by_number), 0):
                raise ValueError(f"ticket {number} is out of order")
            self.add(number, Ticket(*fields))

    def discard(self, limit: int) -> bool:
        """Free about ``limit`` tickets of a state that is no longer used; return whether more are left."""
        for _ in range(min(limit, len(self._by_number))):
            self._by_number.popitem()
        return bool(self._by_number)

    def _deadline_of(self, number: int) -> int | None:
        ticket = self._by_number.get(number)
        return None if ticket is None or ticket.token else ticket.deadline_ms


def _drop[Key](queues: dict[Key, list[int]], key: Key, number: int) -> None:
    queue = queues[key]
    queue.remove(number)
    if not queue:
        del queues[key]
