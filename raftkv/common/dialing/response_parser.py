"""Parses one HTTP/1.1 response with httptools, without I/O, and limits the sizes that httptools does not."""

import math
import re
from collections.abc import Mapping
from functools import lru_cache, partial
from types import MappingProxyType, SimpleNamespace
from typing import Final, NamedTuple

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

MAX_HEAD_BYTES: Final = 64 * 1024  #: also of the chunk extensions and trailers between two pieces of a body
_SHORT_HEAD_BYTES: Final = 1024

#: No caller uses this header. Without it, the heads of most responses to reads are equal, and are parsed once.
_ETAG_LINE: Final = re.compile(rb'\r\nETag: "[0-9a-z-]+"(?=\r\n)')
#: Prepares a parser for chunks. With ``close``, it reports any data after their end.
_BEFORE_CHUNKS: Final = b"HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"


class MalformedHttp(Exception):
    """A message is malformed or incomplete. The text quotes nothing of it."""


class Head(NamedTuple):
    """The head of a response.

    :ivar headers: by name in lower case; the last value if a header is repeated. Immutable, since equal heads are
        one object for the whole process.
    :ivar body_bytes: ``None`` for chunks; infinite if the body ends with the connection.
    """

    status: int
    headers: Mapping[str, str]
    body_bytes: float | None
    keeps_alive: bool


class ResponseParser:
    """Parses the response to any request but ``HEAD``.

    :ivar head: ``None`` until it has arrived. Informational responses are skipped.
    :ivar parts: the pieces of the body. The caller may remove them.
    :ivar size_bytes: of the body; for chunks, or without a length, of the part that has arrived.
    :ivar is_reusable: whether the response is complete, and its connection can take another request.
    """

    head: Head | None = None
    size_bytes = 0
    is_complete = is_reusable = False
    _start = b""  # of an incomplete head
    _received_bytes = 0  # of a body without chunks
    _framing_bytes = 0  # since the last piece of the body
    _chunks: HttpResponseParser | None = None

    def __init__(self) -> None:
        self.parts: list[bytes] = []

    def feed(self, data: bytes) -> None:
        """Parse the next bytes; empty at the end of the connection.

        :raises MalformedHttp: :attr:`parts` has the body up to the error.
        """
        if not data:
            if self.head is None or self.head.body_bytes != math.inf:
                raise MalformedHttp("the connection was closed before the end of the response")
            self.is_complete = True
            return
        try:
            while (head := self.head) is None:
                data, self._start = self._start + data, b""
                end = data.find(b"\r\n\r\n", 0, MAX_HEAD_BYTES - self._framing_bytes) + 4
                if end < 4:
                    if len(data) + self._framing_bytes >= MAX_HEAD_BYTES:
                        raise ValueError("its head is too large")
                    HttpResponseParser(None).feed_data(data[:_SHORT_HEAD_BYTES])  # do not wait for another protocol
                    self._start = data
                    return
                head = (_cached_head if end < _SHORT_HEAD_BYTES else _parse_head)(_ETAG_LINE.sub(b"", data[:end]))
                data = data[end:]
                if head.status < 200:
                    self._framing_bytes += end
                else:
                    self.head = head
            if (length := head.body_bytes) is None:
                self._feed_chunks(data, head)
                return
        except (HttpParserError, HttpParserUpgrade, ValueError) as error:
            raise MalformedHttp(f"malformed HTTP response: {error}") from None
        missing = length - self._received_bytes
        self._received_bytes += len(data)
        self.size_bytes = self._received_bytes if length == math.inf else int(length)
        self.parts.append(data if len(data) <= missing else data[: int(missing)])
        self.is_complete = len(data) >= missing
        self.is_reusable = head.keeps_alive and len(data) == missing  # more would count as the next response

    def _feed_chunks(self, data: bytes, head: Head) -> None:
        if self._chunks is None:
            # Methods of this object as callbacks would make a reference cycle.
            self._ends: list[None] = []
            callbacks = SimpleNamespace(on_body=self.parts.append, on_message_complete=partial(self._ends.append, None))
            self._chunks = HttpResponseParser(callbacks)
            self._chunks.feed_data(_BEFORE_CHUNKS)
        known = len(self.parts)
        try:
            self._chunks.feed_data(data)
            self.is_reusable = head.keeps_alive and bool(self._ends)
        except HttpParserError:
            if not self._ends:
                raise
        self.is_complete = bool(self._ends)
        body_bytes = sum(map(len, self.parts[known:]))
        self.size_bytes += body_bytes
        self._framing_bytes = 0 if body_bytes else self._framing_bytes + len(data)
        if self._framing_bytes > MAX_HEAD_BYTES:
            raise ValueError("its chunk extensions or trailers are too large")


def _parse_head(head: bytes) -> Head:
    fields: list[tuple[str, str]] = []

    def on_header(name: bytes, value: bytes) -> None:
        fields.append((name.decode().lower(), value.decode("utf-8", "replace").rstrip(" \t")))

    parser = HttpResponseParser(SimpleNamespace(on_header=on_header))
    parser.feed_data(head)
    status, headers = parser.get_status_code(), MappingProxyType(dict(fields))
    codings = [value.lower() for name, value in fields if name == "transfer-encoding"]
    if not head.startswith(b"HTTP/1.") or status < 100 or status == 101 or codings not in ([], ["chunked"]):
        raise ValueError("unexpected protocol, status or transfer coding")
    length = int(headers["content-length"]) if "content-length" in headers else None if codings else math.inf
    closes = any(name == "connection" and "close" in value.lower() for name, value in fields)
    return Head(status, headers, 0 if status in (204, 304) else length, head.startswith(b"HTTP/1.1") and not closes)


_cached_head: Final = lru_cache(_parse_head)  # most responses within a second have the same
