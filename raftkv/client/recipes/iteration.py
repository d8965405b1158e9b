"""Iteration over results that arrive in several parts, such as pages and the items of pages."""

from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

from raftkv.client.host.process import Process, this_process
from raftkv.client.sending.call_runner import CallRunner
from raftkv.errors import Conflict


class _HasNext(Protocol):
    @property
    def next(self) -> str | None: ...


class Iteration[T]:
    """Returns one item after the other.

    :ivar at_hand: items that have arrived and were not returned yet. They stay there until the caller has them, so that
        a cancelled call loses none.
    """

    def __init__(self) -> None:
        self.at_hand: deque[T] = deque()
        self._read_in: Process | None = None  # while a reader waits; it does not exist in the child of a fork

    async def exclusively[R](self, runner: CallRunner, read: Callable[[], Awaitable[R]]) -> R:
        """Await a read of the user's program. Two at a time would request the same page, or split one stream.

        :raises Conflict: another thread or task is waiting for an item.
        """
        process = this_process()
        if self._read_in is process:
            await runner.runtime.next_turn()  # in which a reader ends that was just cancelled
            if self._read_in is process:
                raise Conflict("another thread or task is reading this iterator; let one reader pass its items on")
        self._read_in = process
        try:
            return await read()
        finally:
            self._read_in = None

    async def take(self) -> T:
        """Return the next item; see :meth:`fill`."""
        await self.fill()
        return self.at_hand.popleft()

    async def fill(self) -> None:
        """Wait until there is an item in :attr:`at_hand`.

        :raises StopAsyncIteration: there are no more.
        """
        raise NotImplementedError


class PageIteration[P: _HasNext](Iteration[P]):
    """Requests one page after the other, each when it is needed.

    :param ask: requests a page, given ``next`` of the previous one (``None`` for the first).
    """

    def __init__(self, ask: Callable[[str | None], Awaitable[P]]) -> None:
        super().__init__()
        self._ask = ask
        self._next: str | None = None
        self._is_over = False

    async def fill(self) -> None:
        """Wait until there is a page in :attr:`at_hand`.

        :raises StopAsyncIteration: there are no more.
        :raises raftkv.errors.Compacted: the revision of the first page was compacted.
        """
        if self.at_hand:
            return
        if self._is_over:
            raise StopAsyncIteration
        page = await self._ask(self._next)
        self._next = page.next
        self._is_over = page.next is None
        self.at_hand.append(page)


class ItemIteration[T](Iteration[T]):
    """Returns the items of pages.

    :param items: returns the items of one page.
    """

    def __init__[P: _HasNext](self, pages: Iteration[P], items: Callable[[P], Iterable[T]]) -> None:
        super().__init__()
        self._pages: Iteration[Any] = pages
        self._items = items

    async def fill(self) -> None:
        """Wait until there is an item in :attr:`at_hand`; raises what :meth:`PageIteration.fill` raises."""
        while not self.at_hand:
            self.at_hand.extend(self._items(await self._pages.take()))
