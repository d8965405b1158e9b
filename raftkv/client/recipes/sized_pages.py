"""Reads a range whose page size the user has left open: chooses the size of each page from the previous one.

The node ends a page at a budget of bytes, unless it has folders. If a page is too large for a response, a proxy or an
attempt's time, its call asks for one record instead; see :attr:`raftkv.client.operations.Operation.short_target`.
``docs/decisions/clients.md`` has the reasons for these rules.
"""

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from raftkv.client.model import Page
from raftkv.client.operations.key_operations import PAGE_BYTES
from raftkv.client.operations.wire_types import WirePage
from raftkv.client.recipes.iteration import Iteration
from raftkv.client.results import Record, UnexpectedAnswer
from raftkv.client.sending.runtime import Runtime

type ReadPage = Callable[[int, str | None], Awaitable[Page]]  #: given the limit, and the previous page's ``next``

_LARGEST_PAGE: Final = 4000  #: records, whose decoding holds an event loop for about 10 ms
_QUICK_SHARE: Final = 0.1  # of the time for a second attempt
_SENDING_SECONDS: Final = 0.001  # until each flavour has sent a request on an open connection
_SLOW_READER_SECONDS: Final = 0.1  # since the last page; a reader that never waits holds its event loop as long


def next_limit(length: int, size_bytes: int, *, usual: int, grows: bool) -> int:
    """Return the limit after a page with so many items: at most twice as many, and fewer if they are large.

    :param grows: whether it may exceed both ``usual`` and ``length``.
    """
    largest = _LARGEST_PAGE if grows else max(usual, length)
    return max(1, min(largest, 2 * length, length * PAGE_BYTES // (1 + size_bytes)))


async def read_all(
    read: Callable[[int, str | None], Awaitable[tuple[WirePage, int]]],
    runtime: Runtime,
    retry_seconds: Callable[[], float],
    *,
    usual: int,
    grows: bool,
) -> tuple[dict[str, Record], int]:
    """Return all records of a range, and their revision. Those of a page are made while the node reads the next one.

    A timer does that, so the only request is the one that the caller awaits, and it ends with the caller.

    :param read: also returns the size of the response. For the other parameters, see :class:`SizedPages`.
    """
    records: dict[str, Record] = {}
    pages: list[WirePage] = []  # whose records are missing
    timers: list[Callable[[], object]] = []

    def add_records() -> None:
        while pages:
            records.update({(record := each.to_record()).key: record for each in pages[0].kvs})
            del pages[0]

    def add_early() -> None:
        timers.clear()
        with suppress(UnexpectedAnswer):  # the page stays, so the caller gets this error
            add_records()

    limit, token = usual, None
    while True:
        asked_at = runtime.now()
        try:
            page, size_bytes = await read(limit, token)
        finally:
            if timers:
                timers.pop()()
        is_quick = runtime.now() - asked_at < _QUICK_SHARE * retry_seconds()
        add_records()
        pages.append(page)
        if page.next is None:
            add_records()
            return records, page.revision
        limit, token = next_limit(len(page.kvs), size_bytes, usual=usual, grows=grows and is_quick), page.next
        timers.append(runtime.call_later(_SENDING_SECONDS, add_early))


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
        self._grows = grows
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
        length = len(page.records) + len(page.folders)
        size_bytes = sum([len(record.key) + len(record.value) for record in page.records])
        self._limit = next_limit(length, size_bytes, usual=usual, grows=self._grows and is_quick)
        for start in range(0, len(page.records) or 1, usual):
            self._parts.append(replace(page, records=page.records[start : start + usual]))
