"""Keeps the encoded records of pages that are read repeatedly. It is not part of the state.

Writes do not touch the cache. A page belongs to one revision of one history. Before it serves another revision, the
keys that the history names in between are read again. Rights are checked before the cache is reached, and pages are
found by their stored keys, which begin with the namespace.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice
from typing import Final, NamedTuple

from raftkv.kvstore import ranges
from raftkv.kvstore.history import History
from raftkv.kvstore.ranges import Item
from raftkv.kvstore.records import Records

PAGE_RECORDS: Final = 1000  #: in a new page, which takes two or three milliseconds; updates may double it
PAGE_BYTES: Final = 512 * 1024  #: likewise for its keys and values; a single value can be larger
PAGE_LOOKS: Final = 2000  #: keys to examine for a page, if most did not exist at the revision
CACHE_SHARE: Final = 1 / 16  #: of the port's limit

_CHANGES_PER_RECORD: Final = 4  # so many changes are examined in less time than a record is read and encoded
_RECORD_BYTES: Final = 100  # memory of a record's two objects, without their content
_PAGE_BYTES: Final = 600  # likewise of a page


class Encoding(NamedTuple):
    """How records are sent.

    :ivar encode: returns the bytes for each record; they must depend on nothing else.
    :ivar prefix_bytes: length of the namespace's prefix, which clients do not see.
    """

    encode: Callable[[list[Item]], list[bytes]]
    keys_only: bool = False
    prefix_bytes: int = 0

    def page(self, items: list[Item], following: bytes | None, folders: Sequence[bytes] = ()) -> EncodedPage:
        """Return the page with some records."""
        if skipped := self.prefix_bytes:
            items, following = [(key[skipped:], record) for key, record in items], following and following[skipped:]
        if self.keys_only:
            items = [(key, (b"", *record[1:])) for key, record in items]
        records = self.encode(items)
        return EncodedPage([key for key, _ in items], records, sum(map(len, records)), following, folders)


@dataclass(slots=True)
class EncodedPage:
    """A :class:`~raftkv.kvstore.read_results.RangePage` for a response. The next use of its cache may change it.

    :ivar size_bytes: of the encoded records.
    """

    keys: list[bytes]
    records: list[bytes]
    size_bytes: int
    next: bytes | None
    folders: Sequence[bytes] = ()

    def beginning(self, limit: int, max_bytes: int) -> EncodedPage:
        """Return the first ``limit`` records of a page in ascending order, or fewer if they reach ``max_bytes``."""
        if self.size_bytes > max_bytes:
            limit = min(limit, bisect_left(list(accumulate(map(len, self.records))), max_bytes) + 1)
        if limit >= len(self.keys):
            return self
        records = self.records[:limit]
        return EncodedPage(self.keys[:limit], records, sum(map(len, records)), self.keys[limit])

    def replace(self, key: bytes, records: list[bytes]) -> int:
        """Give a key one record or none; return by how many keys the page has grown."""
        start = bisect_left(self.keys, key)
        stop = start + (self.keys[start : start + 1] == [key])
        self.size_bytes += sum(map(len, records)) - sum(map(len, self.records[start:stop]))
        self.keys[start:stop], self.records[start:stop] = [key] * len(records), records
        return len(records) - (stop - start)


@dataclass(slots=True)
class _Entry:
    page: EncodedPage | None = None  # none after the first read, since most pages of a long listing have no second
    revision: int = 0
    limit: int = 0  # with which the page was read
    key_bytes: int = 0
    memory_bytes: int = 0


class PageCache:
    """The pages of one port; the least recently used ones are discarded.

    :param limit_bytes: returns the port's memory for responses.
    :param used_bytes: returns how much of it responses use. The cache has at most the rest, see :meth:`trim`.
    :ivar size_bytes: its memory.
    """

    def __init__(self, limit_bytes: Callable[[], int], used_bytes: Callable[[], int]) -> None:
        self.size_bytes = 0
        self._limit_bytes = limit_bytes
        self._used_bytes = used_bytes
        self._history: History | None = None
        self._entries: OrderedDict[tuple[bytes, bytes, Encoding], _Entry] = OrderedDict()

    def page(
        self, records: Records, start: bytes, end: bytes, limit: int, revision: int, encoding: Encoding, max_bytes: int
    ) -> EncodedPage:
        """Return the first records of a range; see :meth:`raftkv.kvstore.store.Store.encoded_page`.

        :param revision: one that can be read; 0 only for a store without any.
        """
        if records.history is not self._history:
            self._history = records.history
            self.clear()
        known = self._entries.pop((start, end, encoding), None)
        entry = known or _Entry()
        self.size_bytes -= entry.memory_bytes
        page, step_limit = entry.page, min(limit, PAGE_RECORDS)
        if (
            page is None
            or (entry.limit < step_limit and page.next is not None)
            or not _update(entry, page, records, start, end, revision, encoding)
        ):
            found = ranges.page(
                records,
                start,
                end or None,
                step_limit,
                revision=revision if records.is_open or revision < records.revision else 0,
                max_bytes=min(max_bytes, PAGE_BYTES),
                max_looks=PAGE_LOOKS,
                keys_only=encoding.keys_only,
            )
            page = encoding.page(found.items, found.next)
            is_kept = known is not None and revision > 0 and page.size_bytes <= 2 * PAGE_BYTES
            entry = _Entry(page, revision, step_limit, sum(map(len, page.keys))) if is_kept else _Entry()
        entry.memory_bytes = _PAGE_BYTES + len(start) + len(end)
        if entry.page is not None:
            entry.memory_bytes += page.size_bytes + entry.key_bytes + len(page.next or b"")
            entry.memory_bytes += _RECORD_BYTES * len(page.keys)
        self._entries[start, end, encoding] = entry
        self.size_bytes += entry.memory_bytes
        self.trim()
        return page.beginning(limit, max_bytes)

    def clear(self) -> None:
        """Discard all pages."""
        self.size_bytes = 0
        self._entries.clear()

    def trim(self) -> None:
        """Discard what exceeds the cache's room; to be called when responses have taken more memory."""
        if self.size_bytes:
            limit_bytes = self._limit_bytes()
            room_bytes = min(CACHE_SHARE * limit_bytes, max(limit_bytes - self._used_bytes(), 0))
            while self.size_bytes > room_bytes:
                self.size_bytes -= self._entries.popitem(last=False)[1].memory_bytes


def _update(
    entry: _Entry, page: EncodedPage, records: Records, start: bytes, end: bytes, revision: int, encoding: Encoding
) -> bool:
    """Bring a page to a later or earlier revision. Return ``False`` if it has to be read again instead."""
    if revision == entry.revision:
        return True
    since, max_changes = min(revision, entry.revision), _CHANGES_PER_RECORD * len(page.keys)
    if not since or records.history.first_revision > since or records.history.changes_known_after(since) > max_changes:
        return False
    slots = list(islice(records.history.slots_after(since), max_changes + 1))
    following = page.next and start[: encoding.prefix_bytes] + page.next
    stop = end if following is None else following + b"\0"
    changed = {key for key, _, _ in slots if start <= key and (key < stop or not stop)}
    if len(slots) > max_changes or len(changed) > len(page.keys) // 2 or (changed and records.reads_much):
        return False
    for key in changed:
        record = records.get_at(key, revision)
        if key != following:
            shown = key[encoding.prefix_bytes :]
            encoded = encoding.page([(key, record)], None).records if record else []
            entry.key_bytes += len(shown) * page.replace(shown, encoded)
        elif record is None:
            return False  # it is unknown whether more keys follow
        if page.size_bytes > 2 * PAGE_BYTES:
            return False
    entry.revision = revision
    return len(page.keys) <= 2 * PAGE_RECORDS
