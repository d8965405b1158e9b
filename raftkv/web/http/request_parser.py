"""Parses HTTP/1.1 requests: request line, headers, and sized or chunked bodies (RFC 9110 and 9112).

Pure functions and decoders without I/O; :mod:`raftkv.web.http.http_connection` feeds them.

The parser is strict wherever a proxy could disagree with it about the end of a request, since that allows request
smuggling: no folded lines, no bare line feeds, no ``Content-Length`` with ``Transfer-Encoding``, no repeated length.

Every regular expression takes linear time: repetitions that could match the same characters as their neighbour are
possessive (``*+``). Otherwise a header with 32 KiB of spaces would block the node for seconds.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from raftkv.errors import BadRequest, TooLarge

MAX_HEADER_LINES: Final = 128  #: a parsed header takes many times its size in memory
MAX_CHUNK_LINE_BYTES: Final = 256  #: size of a chunk with its extensions
MAX_TRAILER_BYTES: Final = 8192  #: all trailer fields of a chunked body, which are ignored
MAX_REMEMBERED_BYTES: Final = 1024  #: of a header block that is kept, or whose lines are, to skip their parsing

_REQUEST_LINE: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) ([!-~\x80-\xff]+) HTTP/1\.([01])")
FIELD_LINE: Final = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]++):[ \t]*+([^\x00-\x08\x0a-\x1f\x7f]*+)")
_HOST: Final = re.compile(rb"[A-Za-z0-9._~!$&'()*+;=%:\[\]-]*+")
_MAX_LENGTH_DIGITS: Final = 18
_CHUNK_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,15})(?:[ \t]*+;[^\x00-\x08\x0a-\x1f\x7f]*+)?")
_ABSOLUTE_FORM: Final = re.compile(rb"https?://([^/?]*+)", re.IGNORECASE)
_CREDENTIALS: Final = re.compile(rb"(authorization|cookie|bearer|basic|rkv_).*", re.IGNORECASE | re.DOTALL)
_CONNECTION_HEADERS: Final = frozenset({b"connection", b"expect", b"transfer-encoding"})


def shown(data: bytes, limit: int = 80) -> str:
    """Return data of a client for an error message: cut to ``limit`` bytes, and escaped if it is not text."""
    cut, more = data[:limit], "…" if len(data) > limit else ""
    try:
        return repr(cut.decode("utf-8")) + more
    except UnicodeDecodeError:
        return repr(cut)[1:] + more


@dataclass(slots=True)  # neither frozen nor with keywords, which would take five times as long
class HeaderBlock:
    """The headers of a request, and the facts that the connection needs to read and answer it.

    :ivar headers: names in lower case; values of a repeated name are joined by ``", "``.
    :ivar content_length: 0 if there is no body, or a chunked one.
    :ivar is_chunked: whether the body is chunked.
    :ivar expects_continue: whether the client waits for ``100 Continue`` before it sends the body.
    :ivar says_close: whether ``Connection`` lists ``close``.
    :ivar says_keep_alive: whether it lists ``keep-alive``, and not ``close``, which overrides it (RFC 9112, 9.3).
    """

    headers: Mapping[bytes, bytes]
    has_host: bool
    content_length: int
    is_chunked: bool = False
    expects_continue: bool = False
    says_close: bool = False
    says_keep_alive: bool = False


def parse_request_line(data: bytes, start: int, end: int) -> tuple[bytes, bytes, bytes, bytes]:
    """Parse the request line ``data[start:end]``.

    :return: the method; path and query as sent, or ``b"*"``; the minor version of HTTP/1; and the host of a target in
        absolute form, which overrides ``Host`` (RFC 9112, 3.2.2), or else ``b""``.
    :raises BadRequest: it is malformed.
    """
    found = _REQUEST_LINE.fullmatch(data, start, end)
    if found is None:
        raise BadRequest(f"request line: expected METHOD /path HTTP/1.1, found {shown(data[start:end])}")
    method, target, minor = found.groups()
    if target[0] == 0x2F:  # "/"
        return method, target, minor, b""
    absolute = _ABSOLUTE_FORM.match(target)
    if absolute is not None:
        authority, rest = absolute[1], target[absolute.end() :]
        if b"@" in authority:
            raise BadRequest("request line: expected one host and port, without user and password")
        if not authority or _HOST.fullmatch(authority) is None:
            raise BadRequest(f"request line: expected one host and port, found {shown(authority)}")
        return method, rest if rest[:1] == b"/" else b"/" + rest, minor, authority
    if target == b"*" and method == b"OPTIONS":
        return method, target, minor, b""
    raise BadRequest(f"request line: expected a path that starts with /, found {shown(target)}")


def parse_headers(block: bytes) -> HeaderBlock:
    """Parse headers.

    :param block: the lines between the request line and the empty line, without the last line end.
    :raises BadRequest: a header is malformed, or the length of the body is ambiguous.
    :raises TooLarge: there are too many lines.
    """
    lines = block.split(b"\r\n", MAX_HEADER_LINES) if block else []
    if len(lines) > MAX_HEADER_LINES:
        raise TooLarge(f"headers: more than {MAX_HEADER_LINES} lines")
    headers = dict(map(_remembered_field if len(block) <= MAX_REMEMBERED_BYTES else _field, lines))
    if len(headers) < len(lines):
        headers = {}
        for name, value in map(_field, lines):
            headers[name] = headers[name] + b", " + value if name in headers else value
        _check_host(headers.get(b"host", b""))
    head = HeaderBlock(headers, b"host" in headers, _content_length(headers))
    if not _CONNECTION_HEADERS.isdisjoint(headers):
        tokens = [token.strip(b" \t") for token in headers.get(b"connection", b"").lower().split(b",")]
        head.is_chunked = b"transfer-encoding" in headers
        head.expects_continue = headers.get(b"expect", b"").lower() == b"100-continue"
        head.says_close = b"close" in tokens
        head.says_keep_alive = b"keep-alive" in tokens and not head.says_close
    return head


def _field(line: bytes) -> tuple[bytes, bytes]:
    """Return the name of a header in lower case, and its value."""
    found = FIELD_LINE.fullmatch(line)
    if found is None:
        quoted = shown(_CREDENTIALS.sub(rb"\1 ***", line))
        raise BadRequest(f"header: expected Name: value on one line, found {quoted}")
    name, value = found[1].lower(), found[2].rstrip(b" \t")
    if name == b"host":
        _check_host(value)
    return name, value


_remembered_field = lru_cache(maxsize=512)(_field)  # most requests differ only in a length or a sequence number


def _check_host(host: bytes) -> None:
    if _HOST.fullmatch(host) is None:
        raise BadRequest(f"Host: expected one host and port, found {shown(host)}")


def _content_length(headers: Mapping[bytes, bytes]) -> int:
    coding = headers.get(b"transfer-encoding")
    length = headers.get(b"content-length")
    if coding is not None:
        if length is not None:
            raise BadRequest("Content-Length: cannot be combined with Transfer-Encoding")
        if coding.lower() != b"chunked":
            raise BadRequest(f"Transfer-Encoding: only chunked is supported, found {shown(coding)}")
        return 0
    if length is None:
        return 0
    if not length.isdigit() or len(length) > _MAX_LENGTH_DIGITS:
        raise BadRequest(f"Content-Length: expected one number, found {shown(length)}")
    return int(length)


def body_too_large(size: int | None, limit: int, setting: str) -> TooLarge:
    """Return the error for a body over its limit.

    :param size: ``None`` if it is unknown, since the body is chunked.
    """
    found = f"{size} bytes" if size is not None else f"more than {limit} bytes"
    return TooLarge(f"body: {found}; {setting} allows {limit}")


class IncomingBody:
    """A body that is being received.

    :ivar data: the bytes so far.
    """

    __slots__ = ("_decoder", "_length", "_limit", "data")

    def __init__(self, length: int | None, limit: tuple[int, str]) -> None:
        """
        :param length: ``None`` for a chunked body.
        :param limit: the maximum length, and the setting that defines it.
        """
        self.data = bytearray()
        self._length = length
        self._limit = limit
        self._decoder = ChunkedDecoder() if length is None else None

    @property
    def missing_bytes(self) -> int:
        """How much is certain to follow; 0 for a chunked body."""
        return 0 if self._length is None else self._length - len(self.data)

    def read(self, data: bytes, position: int) -> tuple[int, bool]:
        """Read the part of the body that is in ``data[position:]``.

        :return: the position after it, and whether the body is complete.
        :raises BadRequest: the chunked coding is malformed.
        :raises TooLarge: a chunked body exceeds its limit. Bodies of known length are checked before they are read.
        """
        if self._decoder is not None:
            position, is_complete = self._decoder.decode(data, position, self.data)
            if len(self.data) > self._limit[0]:
                raise body_too_large(None, *self._limit)
            return position, is_complete
        missing = (self._length or 0) - len(self.data)
        piece = data[position : position + missing]
        self.data += piece
        return position + len(piece), len(piece) == missing


class ChunkedDecoder:
    """Decodes one chunked body. ``_next`` is the state: the method that reads the next part."""

    __slots__ = ("_next", "_remaining", "_trailer_bytes")

    def __init__(self) -> None:
        self._next = self._size
        self._remaining = 0
        self._trailer_bytes = 0

    def decode(self, data: bytes, position: int, body: bytearray) -> tuple[int, bool]:
        """Decode ``data[position:]`` and append the content of the chunks to ``body``.

        :return: the position after the decoded part, and whether the body is complete.
        :raises BadRequest: the chunked coding is malformed.
        """
        while True:
            reached = self._next(data, position, body)
            if reached < 0:
                return -reached - 1, False
            position = reached
            if self._next == self._end:
                return position, True

    # Each state returns the position after its part, or ``-1 - position`` if it needs more data.

    def _size(self, data: bytes, position: int, body: bytearray) -> int:
        end = _line_end(data, position, MAX_CHUNK_LINE_BYTES, "chunk size")
        if end < 0:
            return -position - 1
        found = _CHUNK_SIZE.fullmatch(data, position, end)
        if found is None:
            raise BadRequest(f"chunk size: expected a hexadecimal number, found {shown(data[position:end])}")
        self._remaining = int(found[1], 16)
        self._next = self._data if self._remaining else self._trailer
        return end + 2

    def _data(self, data: bytes, position: int, body: bytearray) -> int:
        piece = data[position : position + self._remaining]
        body += piece
        position += len(piece)
        self._remaining -= len(piece)
        if self._remaining:
            return -position - 1
        self._next = self._data_end
        return position

    def _data_end(self, data: bytes, position: int, body: bytearray) -> int:
        found = data[position : position + 2]
        if not b"\r\n".startswith(found):
            raise BadRequest("chunk: longer than its size")
        if len(found) < 2:
            return -position - 1
        self._next = self._size
        return position + 2

    def _trailer(self, data: bytes, position: int, body: bytearray) -> int:
        end = _line_end(data, position, MAX_TRAILER_BYTES - self._trailer_bytes, "trailers")
        if end < 0:
            return -position - 1
        self._trailer_bytes += end + 2 - position
        if end == position:
            self._next = self._end
        elif FIELD_LINE.fullmatch(data, position, end) is None:
            raise BadRequest(f"trailer: expected Name: value, found {shown(data[position:end])}")
        return end + 2

    def _end(self, data: bytes, position: int, body: bytearray) -> int:
        raise AssertionError("the body is complete")


def _line_end(data: bytes, position: int, limit: int, what: str) -> int:
    """Return the end of the line that starts at ``position``, -1 if more data is needed."""
    end = data.find(b"\r\n", position)
    if (end if end >= 0 else len(data)) - position > limit:
        raise BadRequest(f"{what}: longer than {limit} bytes")
    return end
