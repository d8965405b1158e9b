"""Limits the places that one client takes in the queue of a semaphore, and lets its waiters take turns to follow it.

Both only save requests and events. The cluster's queue decides who holds a slot, so a waiter may always follow it
out of turn.
"""

from bisect import insort
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Protocol
from weakref import WeakValueDictionary

from raftkv.client.sending.runtime import Flag

_MAX_JOINS: Final = 32  # at a time; the keepalives and releases of holders would wait behind more


class _Closable(Protocol):
    def close(self) -> None: ...


class Waiter[C: _Closable]:
    """A caller with a key in the queue.

    :ivar revision: at which its key was created.
    :ivar turn: set when its client has no older waiter.
    :ivar copy: of the queue; its own, or that of the previous waiter.
    """

    def __init__(self, revision: int) -> None:
        self.revision = revision
        self.turn = Flag()
        self.copy: C | None = None

    def discard_copy(self) -> None:
        """Close the copy, so that the queue has to be read again."""
        copy, self.copy = self.copy, None
        if copy is not None:
            copy.close()


class SemaphoreWaiters:
    """The callers of one client that want a slot of one semaphore. Holders do not count.

    :ivar is_full: set while no further caller is admitted, since earlier ones wait for a slot.
    :ivar admissions: how many callers were admitted so far.
    """

    def __init__(self, limit: int) -> None:
        self.is_full = Flag()
        self.admissions = 0
        self._max_places = max(_MAX_JOINS, limit)  # enough for all slots that can become free at once
        self._places = 0
        self._unadmitted: OrderedDict[Flag, None] = OrderedDict()
        self._waiters: list[Waiter[Any]] = []

    @contextmanager
    def admission(self) -> Iterator[Flag]:
        """Return a flag that is set, in order of arrival, when the caller may take a place during the block."""
        admitted = Flag()
        self._unadmitted[admitted] = None
        try:
            self._admit()
            yield admitted
        finally:
            self._unadmitted.pop(admitted, None)
            self._places -= admitted.is_set
            self._admit()

    def _admit(self) -> None:
        if self._unadmitted and self._places < min(self._max_places, len(self._waiters) + _MAX_JOINS):
            self._places += 1
            self.admissions += 1
            self._unadmitted.popitem(last=False)[0].set()
        if self._waiters and self._places == self._max_places:
            self.is_full.set()
        elif self.is_full.is_set:
            self.is_full = Flag()

    @contextmanager
    def joined(self, revision: int) -> Iterator[Waiter[Any]]:
        """Be a waiter during a block. The order is that of the revisions, since responses can overtake each other."""
        waiter: Waiter[Any] = Waiter(revision)
        waiters = self._waiters
        insort(waiters, waiter, key=lambda each: each.revision)
        if waiters[0] is waiter:
            waiter.turn.set()
        self._admit()
        try:
            yield waiter
        finally:
            waiters.remove(waiter)
            self._admit()
            if waiters and not (successor := waiters[0]).turn.is_set:
                if successor.copy is None:
                    successor.copy, waiter.copy = waiter.copy, None
                successor.turn.set()
            waiter.discard_copy()


class Semaphores:
    """The semaphores for which callers of one client wait. Each is forgotten with its last caller."""

    def __init__(self) -> None:
        self._waiters: WeakValueDictionary[tuple[str, int], SemaphoreWaiters] = WeakValueDictionary()

    def waiters(self, name: str, limit: int) -> SemaphoreWaiters:
        """Return the callers that wait for a slot of a semaphore, and have given this limit."""
        return self._waiters.setdefault((name, limit), SemaphoreWaiters(limit))
