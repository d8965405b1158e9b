"""Connects to the first node that answers, and sends it a simple request.

This does not import the client library, which takes several times as long as the request. A response that needs more
than to be printed is left to the library: the caller sends the request again with it.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.failures import refuse_on_windows

if TYPE_CHECKING:
    from http.client import HTTPConnection

_NEXT_NODE_SECONDS = 0.25  # after which the next address is tried too, while the connection to the last is pending
_CONNECT_SECONDS = 3.0  # to wait for connections that are neither accepted nor refused
_TLS = "TLS: "  # begins the reason of a failed handshake
_MAX_PATH_BYTES = 107
_IN_PROGRESS = errno.EWOULDBLOCK if sys.platform == "win32" else errno.EINPROGRESS
_READ_BYTES = 256 * 1024


class NoNodeAnswers(Exception):
    """No connection was accepted.

    :ivar reasons: why, by URL.
    """

    def __init__(self, reasons: Mapping[str, str]) -> None:
        super().__init__(reasons)
        self.reasons = reasons
        self.is_tls_failure = any(reason.startswith(_TLS) for reason in reasons.values())


class Node:
    """A node that accepted a connection.

    :ivar url: its address.
    """

    def __init__(self, url: str, connected: socket.socket, settings: ConnectionSettings) -> None:
        self.url = url
        self._connected = connected
        self._settings = settings

    def _complete(self) -> str:
        """Finish connecting, with the handshake of TLS; return why that failed, or nothing."""
        if number := self._connected.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            return _error_text(number)
        if self.url.startswith("https:"):
            from raftkv.discovery.certificate_names import certificate_name
            from raftkv.tls import ssl_problem

            tls, parts = self._settings.tls(), urlsplit(self.url)
            name = certificate_name(parts.hostname or "", parts.port or 443)
            self._connected.settimeout(_CONNECT_SECONDS)
            try:
                self._connected = tls.context().wrap_socket(self._connected, server_hostname=name)
            except TimeoutError:
                return "no response"
            except OSError as error:
                return _TLS + (tls.refusal(error) or ssl_problem(error))
        return ""

    def http_connection(self, timeout_seconds: float) -> HTTPConnection:
        """Return the connection for a request whose response is read in pieces."""
        from http.client import HTTPConnection

        connection = HTTPConnection(urlsplit(self.url).netloc or "localhost")
        self._connected.settimeout(timeout_seconds)
        connection.sock, connection.auto_open = self._connected, 0  # it would connect again without TLS
        return connection

    def close(self) -> None:
        """Close the connection."""
        self._connected.close()

    def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"", *, timeout_seconds: float
    ) -> tuple[int, bytes] | None:
        """Send one request, and close the connection.

        :return: the status and the body; ``None`` without a complete response.
        """
        lines = [
            f"{method} {target} HTTP/1.1",
            f"Host: {urlsplit(self.url).netloc or 'localhost'}",
            "Connection: close",
        ]
        lines += [f"{name}: {value}" for name, value in {**self._settings.headers, **headers}.items()]
        if body or method != "GET":
            lines.append(f"Content-Length: {len(body)}")
        deadline = time.monotonic() + timeout_seconds
        parts = []
        try:
            self._connected.settimeout(timeout_seconds)
            self._connected.sendall("\r\n".join([*lines, "", ""]).encode() + body)
            while part := self._connected.recv(_READ_BYTES):
                parts.append(part)
                self._connected.settimeout(max(0.001, deadline - time.monotonic()))
        except OSError:
            return None
        finally:
            self._connected.close()
        return _parse(b"".join(parts))


def connect(urls: Sequence[str], settings: ConnectionSettings, *, patience_seconds: float) -> Node:
    """Connect to the first node that accepts a connection, in the order of the addresses.

    :param patience_seconds: how long to try again while all nodes refuse connections.
    :raises NoNodeAnswers: there is none.
    """
    deadline = time.monotonic() + patience_seconds
    while True:
        reasons: dict[str, str] = {}
        node = _connect_once(urls, settings, reasons, max(patience_seconds, _CONNECT_SECONDS))
        if node is not None:
            return node
        if time.monotonic() > deadline:
            raise NoNodeAnswers(reasons)
        time.sleep(0.1)


def _connect_once(
    urls: Sequence[str], settings: ConnectionSettings, reasons: dict[str, str], limit_seconds: float
) -> Node | None:
    """Try each address once.

    :param reasons: receives the reason of each failure, by URL.
    """
    deadline = time.monotonic() + limit_seconds
    endpoints = _endpoints(urls, reasons)
    selector = selectors.DefaultSelector()
    pending: dict[int, Node] = {}
    endpoint = next(endpoints, None)
    try:
        while (endpoint is not None or pending) and time.monotonic() < deadline:
            if endpoint is not None:
                url, family, address = endpoint
                connecting = socket.socket(family, socket.SOCK_STREAM)
                connecting.setblocking(False)
                error = connecting.connect_ex(address)
                if error in (0, _IN_PROGRESS):
                    selector.register(connecting, selectors.EVENT_WRITE)
                    pending[connecting.fileno()] = Node(url, connecting, settings)
                else:
                    connecting.close()
                    reasons[url] = _error_text(error)
                endpoint = next(endpoints, None)
            wait_seconds = deadline - time.monotonic() if endpoint is None else _NEXT_NODE_SECONDS
            for ready, _ in selector.select(max(0.0, wait_seconds)) if pending else ():
                selector.unregister(ready.fd)
                node = pending.pop(ready.fd)
                began = time.monotonic()
                if not (reason := node._complete()):
                    return node
                node.close()
                reasons[node.url] = reason
                deadline += time.monotonic() - began  # a stalled handshake must leave time for the other nodes
        reasons.update({node.url: "no response" for node in pending.values()})
        return None
    finally:
        selector.close()
        for node in pending.values():
            node.close()


def _error_text(number: int) -> str:
    """Return the text of a socket's error. On Windows, ``os.strerror`` knows none of them."""
    if sys.platform == "win32":
        from ctypes import FormatError

        return FormatError(number)
    return os.strerror(number)


def _endpoints(urls: Sequence[str], reasons: dict[str, str]) -> Iterator[tuple[str, int, str | tuple[object, ...]]]:
    """Yield the addresses of all nodes; a host name can have several."""
    for url in urls:
        if url.startswith("unix:"):
            refuse_on_windows("a control socket")
            if len(os.fsencode(path := url.removeprefix("unix:"))) > _MAX_PATH_BYTES:
                reasons[url] = "the path is too long for a socket; use a relative one"
            else:
                yield url, socket.AF_UNIX, path
            continue
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
        try:
            found = socket.getaddrinfo(parts.hostname, port, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:  # the latter for a name such as a..b
            reasons[url] = getattr(error, "strerror", None) or str(error)
            continue
        for family, _, _, _, address in found:
            yield url, family, address


def _parse(response: bytes) -> tuple[int, bytes] | None:
    """Return the status and the body of a response, or ``None`` if its length is unknown or wrong."""
    head, _, body = response.partition(b"\r\n\r\n")
    first, *lines = head.split(b"\r\n")
    headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(b":") for line in lines)}
    status = first.split(b" ")[1:2]
    if not status or not status[0].isdigit() or headers.get(b"content-length") != b"%d" % len(body):
        return None
    if b"x-raft-node" not in headers:
        return None  # another server, or a proxy
    return int(status[0]), body
