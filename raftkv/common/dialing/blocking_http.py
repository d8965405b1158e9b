"""One HTTP/1.1 request on a connected socket, with a deadline for the whole response.

``http.client`` limits the time of each read, so a response that arrives byte by byte would never end.
"""

from __future__ import annotations

import math
import socket
import time

import h11

_READ_BYTES = 256 * 1024


class ResponseTooLarge(Exception):
    """The response exceeds the caller's limit."""


def exchange(
    connection: socket.socket, request: h11.Request, body: bytes, deadline: float, *, max_bytes: float = math.inf
) -> tuple[h11.Response, bytes]:
    """Send a request; return the head and the body of its response.

    :param deadline: on the clock of :func:`time.monotonic`.
    :raises OSError: the connection has failed, or the time is over.
    :raises h11.ProtocolError: the response is malformed or incomplete.
    """
    parser = h11.Connection(h11.CLIENT)
    connection.sendall(parser.send(request) + parser.send(h11.Data(data=body)) + parser.send(h11.EndOfMessage()))
    parts, size_bytes = [], 0
    while not isinstance(event := parser.next_event(), h11.EndOfMessage):
        if isinstance(event, h11.Response):
            head = event
        elif isinstance(event, h11.Data):
            parts.append(event.data)
        elif not isinstance(event, h11.InformationalResponse):
            if (left_seconds := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            connection.settimeout(left_seconds)
            received = connection.recv(_READ_BYTES)
            size_bytes += len(received)
            if size_bytes > max_bytes:
                raise ResponseTooLarge
            parser.receive_data(received)
    return head, b"".join(parts)
