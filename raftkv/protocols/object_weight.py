"""Estimates the memory that the unpacker holds for a partial message, from the headers of its msgpack values.

The size of a message does not bound it: two bytes of nested maps take 200 as Python objects, and the header of an
array reserves the space for elements that may never arrive. msgpack has no limit for the total.
"""

from typing import Final, NamedTuple

_VALUE_BYTES: Final = 32  # a small object, or the place of one in its array
_MAP_BYTES: Final = 200


class _Format(NamedTuple):
    """A type of msgpack. Its length is the number of bytes, elements or pairs.

    :ivar fixed_bytes: the first byte, and everything after it that does not depend on the length.
    :ivar length_bytes: how many bytes after the first one have the length; 0 if ``length`` is part of the first.
    :ivar unit_bytes: what follows the header, for each unit of the length.
    :ivar weight: memory in bytes, besides those of the message; ``unit_weight`` is added for each unit of the length.
    """

    fixed_bytes: int = 1
    length_bytes: int = 0
    length: int = 0
    unit_bytes: int = 0
    weight: int = 0
    unit_weight: int = 0


def _formats() -> list[_Format]:
    """Return the format for each first byte. Extensions are missing, since the unpacker refuses them."""
    formats = [_Format()] * 256
    for first, size_bytes in zip(range(0xCA, 0xD4), (4, 8, 1, 2, 4, 8, 1, 2, 4, 8), strict=True):  # numbers
        formats[first] = _Format(1 + size_bytes)
    for kind, short, long in (
        (_Format(weight=_MAP_BYTES, unit_weight=2 * _VALUE_BYTES), range(0x80, 0x90), {0xDE: 2, 0xDF: 4}),
        (_Format(weight=_VALUE_BYTES, unit_weight=_VALUE_BYTES), range(0x90, 0xA0), {0xDC: 2, 0xDD: 4}),
        # One emoji makes Python use four bytes for each character of a text.
        (_Format(unit_bytes=1, unit_weight=3), range(0xA0, 0xC0), {0xD9: 1, 0xDA: 2, 0xDB: 4}),
        (_Format(unit_bytes=1), range(0), {0xC4: 1, 0xC5: 2, 0xC6: 4}),
    ):
        for length, first in enumerate(short):
            formats[first] = kind._replace(length=length)
        for first, length_bytes in long.items():
            formats[first] = kind._replace(fixed_bytes=1 + length_bytes, length_bytes=length_bytes)
    return formats


_FORMATS: Final = [tuple(each) for each in _formats()]  # plain tuples are unpacked faster


class ObjectWeight:
    """Adds up the objects of one message, which arrives in pieces.

    :ivar size_bytes: their memory so far, besides the bytes of the message.
    """

    __slots__ = ("_header", "_skipped_bytes", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = 0
        self._skipped_bytes = 0  # of the next piece, which belong to a value that has been counted
        self._header = b""  # an incomplete one

    def add(self, data: bytes | memoryview, start: int = 0) -> None:
        """Count the next piece, which begins at ``start``."""
        if self._header:
            data, start, self._header = self._header + data[start:], 0, b""
        position, end, size_bytes = start + self._skipped_bytes, len(data), self.size_bytes
        while position < end:
            fixed_bytes, length_bytes, length, unit_bytes, weight, unit_weight = _FORMATS[data[position]]
            if length_bytes:
                if position + fixed_bytes > end:
                    self._header, position = bytes(data[position:]), end
                    break
                length = int.from_bytes(data[position + 1 : position + fixed_bytes])
            position += fixed_bytes + length * unit_bytes
            size_bytes += weight + length * unit_weight
        self._skipped_bytes, self.size_bytes = position - end, size_bytes
