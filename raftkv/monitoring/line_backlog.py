"""The lines that wait for a slow destination, for the process's log and for the audit file. Their owners write them."""

from collections import Counter
from collections.abc import Hashable
from typing import Final

_RESERVE_BYTES: Final = 64 * 1024


class LineBacklog[Source: Hashable, Line]:
    """A bounded queue that drops and counts lines instead of making their author wait.

    :param max_bytes: each source of lines has a small reserve on top of it, so that a flood displaces only itself.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._lines: list[Line] = []
        self._size_bytes = 0
        self._bytes_by_source: Counter[Source] = Counter()
        self._dropped: Counter[Source] = Counter()

    def __bool__(self) -> bool:
        return bool(self._lines)

    def is_full(self) -> bool:
        """Return whether only the reserves are left."""
        return self._size_bytes > self._max_bytes

    def add(self, source: Source, line: Line, size_bytes: int) -> bool:
        """Append a line; return ``False`` if it was dropped."""
        if self.is_full() and self._bytes_by_source[source] > _RESERVE_BYTES:
            self._dropped[source] += 1
            return False
        self._lines.append(line)
        self._size_bytes += size_bytes
        self._bytes_by_source[source] += size_bytes
        return True

    def take(self) -> tuple[list[Line], Counter[Source]]:
        """Remove and return all lines in order, and the number of dropped lines of each source."""
        lines, self._lines = self._lines, []
        dropped, self._dropped = self._dropped, Counter()
        self._size_bytes = 0
        self._bytes_by_source.clear()
        return lines, dropped
