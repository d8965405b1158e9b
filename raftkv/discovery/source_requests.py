"""Blocking JSON requests to etcd and Consul, limited in time and size. Redirects and proxies are not used."""

from __future__ import annotations

import json
import socket
import ssl
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import h11

from raftkv.discovery.source_model import SourceAccess, SourceFailed, SourceName, join_address

MAX_RESPONSE_BYTES: Final = 1024 * 1024
_MAX_CREDENTIALS: Final = 4096


class SourceRefused(SourceFailed):
    """The source has responded with another status than 200."""


def read_credentials(path: str, kind: str) -> str:
    """Return the content of the token file for a kind of source; empty without a path.

    :raises SourceFailed: it cannot be read, or has another form.
    """
    if not path:
        return ""
    try:
        with open(path, encoding="utf-8-sig", errors="surrogateescape") as file:
            text = file.read(_MAX_CREDENTIALS).strip()
    except OSError as error:
        raise SourceFailed(f"the token file cannot be read: {error.strerror}") from None
    is_right, expected = (":" in text, "user:password") if kind == "etcd" else (text.isascii(), "an ACL token")
    if not (text and text.isprintable() and is_right):
        raise SourceFailed(f"{path}: expected one line with {expected}")
    return text


@contextmanager
def reading_response() -> Iterator[None]:
    """Raise :exc:`SourceFailed` if a response has an unexpected structure."""
    try:
        yield
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        raise SourceFailed("malformed response; is this the address of the source's HTTP API?") from None


def request_json(
    name: SourceName, access: SourceAccess, method: str, path: str, document: object, headers: Mapping[str, str]
) -> Any:
    """Send a request on a new connection; return the JSON of the response, or ``None`` if it has no body.

    :raises SourceFailed: there is no such response.
    """
    body = b"" if document is None else json.dumps(document).encode()
    fields = {"Host": join_address(*name.server), "Connection": "close", "Content-Length": str(len(body)), **headers}
    try:
        status, data = _exchange(name, access, h11.Request(method=method, target=path, headers=[*fields.items()]), body)
    except TimeoutError:
        raise SourceFailed(f"no answer within {access.timeout_seconds:g} s") from None
    except OSError as error:
        raise SourceFailed(error.strerror or str(error)) from None
    except h11.ProtocolError:  # its text may quote a token
        raise SourceFailed("malformed or incomplete HTTP response") from None
    if status != 200:
        raise SourceRefused(f"status {status}: {data[:200].decode(errors='replace').strip()!r}")
    with reading_response():
        return json.loads(data) if data else None


def _exchange(name: SourceName, access: SourceAccess, request: h11.Request, body: bytes) -> tuple[int, bytes]:
    # http.client limits the time of each read, so a response that arrives byte by byte would never end.
    deadline = time.monotonic() + access.timeout_seconds
    parser = h11.Connection(h11.CLIENT)
    with ExitStack() as stack:
        connection = stack.enter_context(socket.create_connection(name.server, access.timeout_seconds))
        if name.is_https:
            context = ssl.create_default_context()
            if access.ca_file:
                context.load_verify_locations(access.ca_file)
            connection = stack.enter_context(context.wrap_socket(connection, server_hostname=name.server[0]))
        connection.sendall(parser.send(request) + parser.send(h11.Data(data=body)) + parser.send(h11.EndOfMessage()))
        status, data, size_bytes = 0, bytearray(), 0
        while not isinstance(event := parser.next_event(), h11.EndOfMessage):
            if isinstance(event, h11.Response):
                status = event.status_code
            elif isinstance(event, h11.Data):
                data += event.data
            elif not isinstance(event, h11.InformationalResponse):
                if (left_seconds := deadline - time.monotonic()) <= 0:
                    raise TimeoutError
                connection.settimeout(left_seconds)
                received = connection.recv(65536)
                size_bytes += len(received)
                if size_bytes > MAX_RESPONSE_BYTES:
                    raise SourceFailed(f"the response is larger than {MAX_RESPONSE_BYTES} bytes")
                parser.receive_data(received)
        return status, bytes(data)
