"""HPACK (RFC 7541): a decoder with limits, and an encoder that needs no state.

Go's clients add a new ``grpc-timeout`` to the table with each call, so no two header blocks are equal and a cache of
blocks does not help. The ``hpack`` library would then take more time than all the rest of a request.
"""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from operator import length_hint
from typing import Final

from raftkv.web.http2.http2_frames import Http2Code, Http2Error

MAX_TABLE_BYTES: Final = 4096
MAX_FIELDS: Final = 128  #: in one header block

_FIELD_OVERHEAD_BYTES: Final = 32
_RESIZE_BYTES: Final = 8  # at the start of a block; enough for the two changes of the table size that are allowed

# Appendix A, as name=value, with + for a space.
_STATIC_FIELDS: Final = b"""
    :authority :method=GET :method=POST :path=/ :path=/index.html :scheme=http :scheme=https :status=200 :status=204
    :status=206 :status=304 :status=400 :status=404 :status=500 accept-charset accept-encoding=gzip,+deflate
    accept-language accept-ranges accept access-control-allow-origin age allow authorization cache-control
    content-disposition content-encoding content-language content-length content-location content-range content-type
    cookie date etag expect expires from host if-match if-modified-since if-none-match if-range if-unmodified-since
    last-modified link location max-forwards proxy-authenticate proxy-authorization range referer refresh
    retry-after server set-cookie strict-transport-security transfer-encoding user-agent vary via www-authenticate
"""
_INDEXED: Final = 128  # the bit of an indexed field. Entries begin after it, so that such a byte is their position.
_STATIC_TABLE: Final = [(b"", b"")] * (_INDEXED + 1) + [
    (name, value.replace(b"+", b" ")) for name, _, value in (field.partition(b"=") for field in _STATIC_FIELDS.split())
]
_NEWEST: Final = len(_STATIC_TABLE)  # position of the newest dynamic entry

# Appendix B: the number of bits for each byte. The code is canonical, so these determine it.
_CODE_LENGTHS: Final = """
    13 23 28 28 28 28 28 28 28 24 30 28 28 30 28 28 28 28 28 28 28 28 30 28 28 28 28 28 28 28 28 28 6 10 10 12 13 6
    8 11 10 10 8 11 8 6 6 6 5 5 5 6 6 6 6 6 6 6 7 8 15 6 12 10 13 6 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 7 8 7
    8 13 19 13 14 6 15 5 6 5 6 5 6 6 6 5 7 7 6 6 6 5 6 7 6 5 5 6 7 7 7 7 7 15 11 14 13 28 20 22 20 20 22 22 22 23 22
    23 23 23 23 23 24 23 24 24 22 23 24 23 23 23 23 21 22 23 22 23 23 24 22 21 20 22 22 23 23 21 23 22 22 24 21 22
    23 23 21 21 22 21 23 22 23 23 20 22 22 22 23 22 22 23 26 26 20 19 22 23 22 25 26 26 26 27 27 26 24 25 19 21 26
    27 27 26 27 24 21 21 26 26 28 27 27 27 20 24 20 21 22 21 21 23 22 22 25 25 24 24 26 23 26 27 26 26 27 27 27 27
    27 28 27 27 27 27 27 26
"""


def _malformed(reason: str) -> Http2Error:
    return Http2Error(Http2Code.COMPRESSION_ERROR, f"malformed header block: {reason}")


class _HuffmanSteps(dict[int, tuple[int, bytes]]):
    """Maps ``state | next byte`` to the next state and the decoded bytes. Each of the 65,536 steps is computed at need.

    A state is the bits of an incomplete code after a leading 1, shifted left by 8.
    """

    def __init__(self) -> None:
        self._symbols: dict[int, int] = {}
        code, previous_length = 1, 0
        for length, symbol in sorted((int(text), symbol) for symbol, text in enumerate(_CODE_LENGTHS.split())):
            code <<= length - previous_length
            self._symbols[code] = symbol
            code, previous_length = code + 1, length
        self._end_of_string = code

    def __missing__(self, key: int) -> tuple[int, bytes]:
        code, decoded = key >> 8, bytearray()
        for shift in range(7, -1, -1):
            code = code << 1 | key >> shift & 1
            if code == self._end_of_string:
                raise _malformed("a string contains the code EOS")
            if code in self._symbols:
                decoded.append(self._symbols[code])
                code = 1
        step = self[key] = (code << 8, bytes(decoded))
        return step


_STEPS: Final = _HuffmanSteps()
_FINAL_STATES: Final = frozenset(((2 << ones) - 1) << 8 for ones in range(8))  # padding is up to seven ones


def _read_long_integer(rest: Iterator[int], value: int) -> int:
    """Continue an integer that fills its prefix."""
    for shift in (0, 7, 14, 21, 28):
        byte = next(rest)
        value += (byte & 127) << shift
        if byte < 128:
            return value
    raise _malformed("an integer is too long")


def _read_string(rest: Iterator[int]) -> bytes:
    first = next(rest)
    length = first & 127
    if length == 127:
        length = _read_long_integer(rest, length)
    if length > length_hint(rest):
        raise _malformed("a string is longer than the block")
    if first < 128:
        return bytes(islice(rest, length))
    state, parts = 256, []
    for byte in islice(rest, length):
        state, part = _STEPS[state | byte]
        parts.append(part)
    if state not in _FINAL_STATES:
        raise _malformed("a string has invalid padding")
    return b"".join(parts)


def _size_of(field: tuple[bytes, bytes]) -> int:
    return len(field[0]) + len(field[1]) + _FIELD_OVERHEAD_BYTES


class HeaderDecoder:
    """Decodes the header blocks of one connection, in their order.

    :param max_bytes: of the decoded fields of a block. Each counts as 32 bytes in addition to its name and value.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._table = _STATIC_TABLE.copy()  # followed by the dynamic table
        self._sizes: deque[int] = deque()  # of the dynamic entries, oldest first
        self._capacity_bytes = self._free_bytes = MAX_TABLE_BYTES
        self._largest_bytes = 64  # no field so far is larger, so the sizes in a short block need not be added up

    def decode(self, block: bytes) -> dict[bytes, bytes]:
        """Return the fields of a block; for a repeated name, the last value.

        :raises Http2Error: the block is malformed or too large. The decoder cannot be used afterwards.
        """
        table, rest = self._table, iter(block)
        fields: list[tuple[bytes, bytes]] = []
        try:
            for first in rest:
                if first > _INDEXED:
                    fields.append(table[first if first < 255 else _read_long_integer(rest, first)])
                elif len(fields) > MAX_FIELDS:
                    break
                elif first >> 5 != 1 and first != _INDEXED:
                    fields.append(self._read_literal(rest, first))
                elif first != _INDEXED and not fields and len(block) - length_hint(rest) <= _RESIZE_BYTES:
                    self._resize(_read_long_integer(rest, 31) if first == 63 else first & 31)
                else:
                    raise _malformed("index 0, or a misplaced change of the table size")
        except IndexError, StopIteration:
            raise _malformed("it ends within a field, or an index is not in the table") from None
        count, limit = len(fields), self._max_bytes
        if count > MAX_FIELDS or (count * self._largest_bytes > limit and sum(map(_size_of, fields)) > limit):
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"headers exceed {MAX_FIELDS} fields or {limit} bytes")
        return dict(fields)

    def _read_literal(self, rest: Iterator[int], first: int) -> tuple[bytes, bytes]:
        mask = 63 if first >= 64 else 15
        index = first & mask
        if index == mask:
            index = _read_long_integer(rest, index)
        field = (self._table[_INDEXED + index][0] if index else _read_string(rest), _read_string(rest))
        size_bytes = _size_of(field)
        if size_bytes > self._largest_bytes:
            self._largest_bytes = size_bytes
        if first >= 64:
            self._table.insert(_NEWEST, field)
            self._sizes.append(size_bytes)
            self._evict(size_bytes)
        return field

    def _resize(self, capacity_bytes: int) -> None:
        if capacity_bytes > MAX_TABLE_BYTES:
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"the header table exceeds {MAX_TABLE_BYTES} bytes")
        self._evict(self._capacity_bytes - capacity_bytes)
        self._capacity_bytes = capacity_bytes

    def _evict(self, needed_bytes: int) -> None:
        free_bytes = self._free_bytes - needed_bytes
        while free_bytes < 0:
            del self._table[-1]
            free_bytes += self._sizes.popleft()
        self._free_bytes = free_bytes


def _encode_string(text: bytes) -> bytes:
    prefix = bytearray([min(len(text), 127)])
    rest = len(text) - 127
    while rest >= 128:
        prefix.append(rest & 127 | 128)
        rest >>= 7
    if rest >= 0:
        prefix.append(rest)
    return bytes(prefix) + text


def encode_fields(*fields: tuple[bytes, bytes]) -> bytes:
    """Return a header block that is valid on every connection, since it does not use the dynamic table."""
    return b"".join(b"\x00" + _encode_string(name) + _encode_string(value) for name, value in fields)


def encode_response_head(status: int, content_type: bytes) -> bytes:
    """Return the header block that begins a response. More fields may be appended.

    It sets the size of the table to 0, which satisfies any ``SETTINGS_HEADER_TABLE_SIZE`` of the client.
    """
    encoded_status = b"\x88" if status == 200 else b"\x08\x03%d" % status
    return b"\x20" + encoded_status + b"\x0f\x10" + _encode_string(content_type)
