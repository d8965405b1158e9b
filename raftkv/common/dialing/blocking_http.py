"""One HTTP/1.1 request on a connected socket, with a deadline for the whole response.

``http.client`` limits the time of each read, so a response that arrives byte by byte would never end.
"""

import math
import re
import socket
import time
from collections.abc import Mapping

from raftkv.common.dialing.response_parser import Head, MalformedHttp, ResponseParser

_READ_BYTES = 256 * 1024
_REQUEST_LINE = re.compile(r"[A-Z]+ [!-~]+ HTTP/1\.1")
_HEADER_LINE = re.compile(r"[!-9;-~]+: [^\0\n-\r\ud800-\udfff]*")


class ResponseTooLarge(Exception):
    """The response exceeds the caller's limit."""


def encode_request(method: str, target: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """:raises MalformedHttp: the target or a header has a character that it must not have."""
    first, lines = f"{method} {target} HTTP/1.1", [*map(": ".join, headers.items())]
    if not _REQUEST_LINE.fullmatch(first) or not all(map(_HEADER_LINE.fullmatch, lines)):
        raise MalformedHttp("the request is malformed")
    return "\r\n".join([first, *lines, "", ""]).encode() + body


def exchange(
    connection: socket.socket, request: bytes, deadline: float, *, max_bytes: float = math.inf
) -> tuple[Head, bytes]:
    """Send a request; return the head and the body of its response.

    :param deadline: on the clock of :func:`time.monotonic`.
    :raises OSError: the connection has failed, or the time is over.
    :raises MalformedHttp: the response is malformed or incomplete.
    """
    connection.sendall(request)
    parser, size_bytes = ResponseParser(), 0
    while (head := parser.head) is None or not parser.is_complete:
        if (left_seconds := deadline - time.monotonic()) <= 0:
            raise TimeoutError
        connection.settimeout(left_seconds)
        received = connection.recv(_READ_BYTES)
        size_bytes += len(received)
        if size_bytes > max_bytes:
            raise ResponseTooLarge
        parser.feed(received)
    return head._replace(keeps_alive=parser.is_reusable), b"".join(parser.parts)
