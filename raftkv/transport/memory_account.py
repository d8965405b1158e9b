"""The one account for all memory that requests hold, on all ports and in workers.

Its size follows the memory that the node has left. The holders keep their own counters and their limits from the
configuration, and ask the account besides. ``docs/decisions/full-memory.md`` has the reasons.
"""

import itertools
import sys
from collections.abc import Callable
from typing import Final, NamedTuple

MEMORY_SETTING: Final = "limits.maxMemoryBytes"
SHORTAGE: Final = f"what is left of {MEMORY_SETTING}"  #: for messages
PLENTY_BYTES: Final = 1024**3  #: of an account whose shares exceed the default limits of the ports
SMALL_BYTES: Final = 4096  #: of a request that passes larger ones

_FEW_CONNECTIONS: Final = 2000  # are accepted even without room, for operators, members and health checks
_SMALL_FACTOR: Final = 4  # by which small requests may exceed their share
_LEAST_SMALL_BYTES: Final = 64 * 1024  # so that deletes pass even if the limit is far too low


class _Holder(NamedTuple):
    held_bytes: Callable[[], int]
    release: Callable[[], None] | None
    is_cache: bool
    oldest: Callable[[], int]


class Share:
    """The part of the account for one kind of memory, so that too much of it does not stop the other kinds.

    :ivar buffer_numbers: ascending, for the order of eviction across holders.
    """

    def __init__(self) -> None:
        self.size_bytes = sys.maxsize
        self.buffer_numbers = itertools.count()
        self._holders: list[_Holder] = []

    def count(
        self,
        held_bytes: Callable[[], int],
        release: Callable[[], None] | None = None,
        *,
        is_cache: bool = False,
        oldest: Callable[[], int] = lambda: 0,
    ) -> None:
        """Add a holder of memory.

        :param release: frees some of that memory at once; ``None`` if it has to end by itself.
        :param oldest: returns the number of the buffer that it would release.
        """
        self._holders.append(_Holder(held_bytes, release, is_cache, oldest))

    def held_bytes(self) -> int:
        """Return the total of all holders."""
        return sum([holder.held_bytes() for holder in self._holders])

    def used_bytes(self) -> int:
        """Return the same without the caches, for which nothing has to wait."""
        return sum([holder.held_bytes() for holder in self._holders if not holder.is_cache])

    def bound(self, setting_bytes: int, setting: str) -> tuple[int, str]:
        """Return the lower of this share and a setting, with its name for messages."""
        return (setting_bytes, setting) if setting_bytes <= self.size_bytes else (self.size_bytes, SHORTAGE)

    def admits(self, size_bytes: int, *, is_counted: bool) -> bool:
        """Return whether the other requests leave room for one. So a request of any valid size passes alone.

        :param is_counted: whether a holder has it in its total already.
        """
        others_bytes = self.held_bytes() - (size_bytes if is_counted else 0)
        if size_bytes > SMALL_BYTES:
            return others_bytes <= self.size_bytes
        return others_bytes <= max(_SMALL_FACTOR * self.size_bytes, _LEAST_SMALL_BYTES)

    def make_room(self, size_bytes: int = 0) -> None:
        """Release memory until a size fits: caches first, and then the oldest buffers."""
        while self.held_bytes() + size_bytes > self.size_bytes:
            holders = [holder for holder in self._holders if holder.release and holder.held_bytes()]
            first = min(holders, key=lambda holder: (not holder.is_cache, holder.oldest()), default=None)
            if first is None or first.release is None:
                return
            first.release()


class MemoryAccount:
    """Has no limit until :meth:`resize` gives it one.

    :ivar responses: those that are collected, encoded or unread; also events and cached pages.
    :ivar requests: those that arrive, or wait for their turn.
    :ivar writes: those that wait to be applied.
    :ivar is_short: whether it has less than :data:`PLENTY_BYTES`.
    :ivar is_exhausted: whether the node's other memory leaves it nothing but its least size.
    """

    def __init__(self) -> None:
        self.responses, self.requests, self.writes = Share(), Share(), Share()
        self.size_bytes = sys.maxsize
        self.is_short = self.is_exhausted = False

    def held_bytes(self) -> int:
        """Return the total of all shares."""
        return self.responses.held_bytes() + self.requests.held_bytes() + self.writes.held_bytes()

    def admits_connection(self, open_count: int) -> bool:
        """Return whether there is memory for a client's connection beside so many. With TLS, one takes up to 54 KiB."""
        return not self.is_exhausted or open_count < _FEW_CONNECTIONS

    def resize(self, size_bytes: int, *, has_workers: bool = False) -> None:
        """Set how much requests may hold together, including what they hold now. It releases nothing.

        :param has_workers: then a response takes its memory twice: in the node's allocator, and in a worker's buffer.
        """
        self.size_bytes = size_bytes
        self.responses.size_bytes = size_bytes * 3 // (8 if has_workers else 4)
        self.requests.size_bytes = self.writes.size_bytes = size_bytes // 8
        self.is_short = size_bytes < PLENTY_BYTES
