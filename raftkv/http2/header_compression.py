"""HPACK (RFC 7541): a decoder with limits, and an encoder that needs no state.

Go's clients add a new ``grpc-timeout`` to the table with each call, so no two header blocks are equal and a cache of
blocks does not help. The ``hpack`` library would then take more time than all the rest of a request.
"""

from __future__ import annotations

from typing import Final

from raftkv.http2.http2_frames import Http2Code, Http2Error

MAX_TABLE_BYTES: Final = 4096
MAX_FIELDS: Final = 128  #: in one header block

_FIELD_OVERHEAD_BYTES: Final = 32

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
_STATIC_TABLE: Final = [
    (name, value.replace(b"+", b" "), len(name) + len(value) + _FIELD_OVERHEAD_BYTES)
    for name, _, value in (field.partition(b"=") for field in _STATIC_FIELDS.split())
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


def _read_long_integer(block: bytes, position: int, value: int) -> tuple[int, int]:
    """Continue an integer that fills its prefix; return it and the next position."""
    for shift in (0, 7, 14, 21, 28):
        byte = block[position]
        position += 1
        value += (byte & 127) << shift
        if byte < 128:
            return value, position
    raise _malformed("an integer is too long")


def _read_string(block: bytes, position: int) -> tuple[bytes, int]:
    first = block[position]
    length = first & 127
    position += 1
    if length == 127:
        length, position = _read_long_integer(block, position, length)
    end = position + length
    if end > len(block):
        raise _malformed("a string is longer than the block")
    if first < 128:
        return block[position:end], end
    state, parts = 256, []
    for byte in block[position:end]:
        state, part = _STEPS[state | byte]
        parts.append(part)
    if state not in _FINAL_STATES:
        raise _malformed("a string has invalid padding")
    return b"".join(parts), end


class HeaderDecoder:
    """Decodes the header blocks of one connection, in their order.

    :param max_bytes: of the decoded fields of a block. Each counts as 32 bytes in addition to its name and value.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._table = _STATIC_TABLE.copy()  # followed by the dynamic table
        self._capacity_bytes = self._free_bytes = MAX_TABLE_BYTES

    def decode(self, block: bytes) -> dict[bytes, bytes]:
        """Return the fields of a block; for a repeated name, the last value.

        :raises Http2Error: the block is malformed or too large. The decoder cannot be used afterwards.
        """
        table = self._table
        fields = {}
        position = total_bytes = 0
        end = len(block)
        try:
            while position < end and block[position] >> 5 == 1 and position < 8:
                position = self._resize(block, position)
            for _ in range(MAX_FIELDS):
                if position == end:
                    break
                first = block[position]
                position += 1
                if first > 128:
                    if first == 255:
                        first, position = _read_long_integer(block, position, first)
                    name, value, size_bytes = table[first - 129]
                else:
                    (name, value, size_bytes), position = self._read_literal(block, position, first)
                fields[name] = value
                total_bytes += size_bytes
        except IndexError:
            raise _malformed("it ends within a field, or an index is not in the table") from None
        if position < end or total_bytes > self._max_bytes:
            reason = f"headers exceed {MAX_FIELDS} fields or {self._max_bytes} bytes"
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, reason)
        return fields

    def _read_literal(self, block: bytes, position: int, first: int) -> tuple[tuple[bytes, bytes, int], int]:
        if first == 128 or first >> 5 == 1:
            raise _malformed("index 0, or a misplaced change of the table size")
        mask = 63 if first >= 64 else 15
        index = first & mask
        if index == mask:
            index, position = _read_long_integer(block, position, index)
        if index:
            name = self._table[index - 1][0]
        else:
            name, position = _read_string(block, position)
        value, position = _read_string(block, position)
        entry = (name, value, len(name) + len(value) + _FIELD_OVERHEAD_BYTES)
        if first >= 64:
            self._table.insert(_NEWEST, entry)
            self._evict(entry[2])
        return entry, position

    def _resize(self, block: bytes, position: int) -> int:
        capacity_bytes, position = block[position] & 31, position + 1
        if capacity_bytes == 31:
            capacity_bytes, position = _read_long_integer(block, position, capacity_bytes)
        if capacity_bytes > MAX_TABLE_BYTES:
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"the header table exceeds {MAX_TABLE_BYTES} bytes")
        self._evict(self._capacity_bytes - capacity_bytes)
        self._capacity_bytes = capacity_bytes
        return position

    def _evict(self, needed_bytes: int) -> None:
        free_bytes = self._free_bytes - needed_bytes
        while free_bytes < 0:
            free_bytes += self._table.pop()[2]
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
