"""Reads a range whose page size the user has left open: chooses the size of each page from the previous one.

The node ends a page at a budget of bytes, unless it has folders. If a page is too large for a response, a proxy or an
attempt's time, its call asks for one record instead; see :attr:`raftkv.client.operations.Operation.short_target`.
``docs/decisions/clients.md`` has the reasons for these rules.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

from raftkv.client.model import Page
from raftkv.client.operations.key_operations import PAGE_BYTES
from raftkv.client.programs.iteration import Iteration

type ReadPage = Callable[[int, str | None], Awaitable[Page]]  #: given the limit, and the previous page's ``next``

_LARGEST_PAGE: Final = 4000  #: records, whose decoding holds an event loop for about 10 ms
_QUICK_SHARE: Final = 0.1  # of the time for a second attempt
_SLOW_READER_SECONDS: Final = 0.1  # since the last page; a reader that never waits holds its event loop as long


def next_limit(page: Page, largest: int) -> int:
    """Return the limit of the page after this one: at most twice its length, and fewer records if they are large."""
    length = len(page.records) + len(page.folders)
    size_bytes = 1 + sum([len(record.key) + len(record.value) for record in page.records])
    return max(1, min(largest, 2 * length, length * PAGE_BYTES // size_bytes))


class SizedPages(Iteration[Page]):
    """Returns the pages of a range, in parts of at most ``usual`` records. Only the last part's ``next`` is valid.

    A slow reader causes a request for each part, so that the nodes keep the revision, which they do for a
    minute after each request.

    :param retry_seconds: returns the time that ``read`` has to ask for one record after a late page.
    :param usual: the largest limit for a slow reader, or on a slow link.
    :param first: the limit of the first page; ``None``: ``usual``.
    :param grows: whether pages may exceed ``usual`` otherwise. Those with folders cannot be split, so they must not.
    """

    def __init__(
        self,
        read: ReadPage,
        now: Callable[[], float],
        retry_seconds: Callable[[], float],
        *,
        usual: int,
        first: int | None = None,
        grows: bool = True,
    ) -> None:
        super().__init__()
        self._read = read
        self._now = now
        self._retry_seconds = retry_seconds
        self._usual = usual
        self._largest = _LARGEST_PAGE if grows else usual
        self._limit = first or usual
        self._parts: deque[Page] = deque()
        self._next: str | None = None
        self._is_over = False
        self._arrived_at = 0.0

    async def fill(self) -> None:
        """Wait until there is a part in :attr:`at_hand`; raises what :meth:`PageIteration.fill` raises."""
        if self.at_hand:
            return
        if not self._is_over:
            if self._now() - self._arrived_at > _SLOW_READER_SECONDS:
                await self._ask(min(self._limit, self._usual))
            elif not self._parts:
                await self._ask(self._limit)
        if not self._parts:
            raise StopAsyncIteration
        self.at_hand.append(self._parts.popleft())

    async def _ask(self, limit: int) -> None:
        asked_at, usual = self._now(), self._usual
        page = await self._read(limit, self._next)
        self._arrived_at, self._next, self._is_over = self._now(), page.next, page.next is None
        is_quick = self._arrived_at - asked_at < _QUICK_SHARE * self._retry_seconds()
        self._limit = next_limit(page, self._largest if is_quick else max(usual, len(page.records)))
        for start in range(0, len(page.records) or 1, usual):
            self._parts.append(replace(page, records=page.records[start : start + usual]))
