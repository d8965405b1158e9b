"""Lets the waiters of one client take turns to follow the queue of a semaphore, and pass on their copy of it.

The turns only save requests and events. The cluster's queue decides who holds a slot, so a waiter may always follow it
out of turn.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Generic, Protocol, TypeVar

from raftkv.client.runtime import Flag


class _Closable(Protocol):
    def close(self) -> None: ...


C = TypeVar("C", bound=_Closable)


class Waiter(Generic[C]):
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
    """The waiters of one client, for each semaphore."""

    def __init__(self) -> None:
        self._waiters: dict[str, list[Waiter[Any]]] = {}

    @contextmanager
    def joined(self, name: str, revision: int) -> Iterator[Waiter[Any]]:
        """Be a waiter during a block. The order is that of the revisions, since responses can overtake each other."""
        waiter: Waiter[Any] = Waiter(revision)
        waiters = self._waiters.setdefault(name, [])
        insort(waiters, waiter, key=lambda each: each.revision)
        if waiters[0] is waiter:
            waiter.turn.set()
        try:
            yield waiter
        finally:
            waiters.remove(waiter)
            if not waiters:
                del self._waiters[name]
            elif not (successor := waiters[0]).turn.is_set:
                if successor.copy is None:
                    successor.copy, waiter.copy = waiter.copy, None
                successor.turn.set()
            waiter.discard_copy()
