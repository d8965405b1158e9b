"""Connects to the first node that answers, and sends it a simple request.

This does not import the client library, which takes several times as long as the request. A response that needs more
than to be printed is left to the library: the caller sends the request again with it.
"""

import math
import os
import socket
import time
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from typing import TYPE_CHECKING

from raftkv.cli.connection_settings import ConnectionSettings
from raftkv.cli.failures import refuse_on_windows
from raftkv.common.dialing.host_names import NO_HANDSHAKE, PATIENCE_SECONDS, Dialing
from raftkv.common.dialing.socket_race import SocketRace, first_writable, wait_for_lookup

if TYPE_CHECKING:
    from http.client import HTTPConnection

_CONNECT_SECONDS = 3.0  # to wait for connections that are neither accepted nor refused
_TLS = "TLS: "  # begins the reason of a failed handshake
_MAX_PATH_BYTES = 107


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
        if self.url.startswith("https:"):
            from raftkv.common.discovery.certificate_names import certificate_name
            from raftkv.common.tls import ssl_problem

            tls, name = self._settings.tls(), certificate_name(*_host_and_port(self.url))
            self._connected.settimeout(_CONNECT_SECONDS)
            try:
                self._connected = tls.context().wrap_socket(self._connected, server_hostname=name)
            except TimeoutError:
                return NO_HANDSHAKE
            except OSError as error:
                return _TLS + (tls.refusal(error) or ssl_problem(error))
        return ""

    def http_connection(self, timeout_seconds: float) -> HTTPConnection:
        """Return the connection for a request whose response is read in pieces."""
        from http.client import HTTPConnection

        connection = HTTPConnection(_authority(self.url))
        self._connected.settimeout(timeout_seconds)
        connection.sock, connection.auto_open = self._connected, 0  # it would connect again without TLS
        return connection

    @property
    def is_closed(self) -> bool:
        """Whether the connection is closed."""
        return self._connected.fileno() < 0

    def close(self) -> None:
        """Close the connection."""
        self._connected.close()

    def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"", *, timeout_seconds: float
    ) -> tuple[int, bytes] | None:
        """Send one request like :meth:`exchange`, and close the connection."""
        with closing(self):
            return self.exchange(method, target, headers, body, timeout_seconds=timeout_seconds)

    def exchange(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes = b"", *, timeout_seconds: float
    ) -> tuple[int, bytes] | None:
        """Send one request. The connection is closed if it cannot take another one.

        :return: the status and the body; ``None`` without a complete response of a node.
        """
        from raftkv.common.dialing.blocking_http import encode_request, exchange
        from raftkv.common.dialing.response_parser import MalformedHttp

        fields = {"Host": _authority(self.url), **self._settings.headers, **headers}
        if body or method != "GET":
            fields["Content-Length"] = str(len(body))
        try:
            request = encode_request(method, target, fields, body)
            self._connected.settimeout(timeout_seconds)
            head, data = exchange(self._connected, request, time.monotonic() + timeout_seconds)
        except OSError, MalformedHttp:
            self.close()
            return None
        is_complete = head.body_bytes != math.inf  # a body that ends only with its connection may be incomplete
        if not head.keeps_alive:
            self.close()
        is_of_node = "x-raft-node" in head.headers  # and not of another server, or a proxy
        return (head.status, data) if is_complete and is_of_node else None


def connect(
    urls: Sequence[str], settings: ConnectionSettings, *, patience_seconds: float, lookup_seconds: float = 10.0
) -> Node:
    """Connect to the first node that accepts a connection, in the order of the addresses.

    :param patience_seconds: how long to try again while all nodes refuse connections.
    :param lookup_seconds: how long to wait for the lookups of host names.
    :raises NoNodeAnswers: there is none.
    """
    deadline, lookup_deadline = time.monotonic() + patience_seconds, time.monotonic() + lookup_seconds
    while True:
        reasons: dict[str, str] = {}
        node = _connect_once(urls, settings, reasons, max(patience_seconds, _CONNECT_SECONDS), lookup_deadline)
        if node is not None:
            return node
        if time.monotonic() > deadline:
            raise NoNodeAnswers(reasons)
        time.sleep(0.1)


def _connect_once(
    urls: Sequence[str],
    settings: ConnectionSettings,
    reasons: dict[str, str],
    limit_seconds: float,
    lookup_deadline: float,
) -> Node | None:
    """Try each address once. The next URL begins while the lookup or the connection of the last one is pending.

    :param reasons: receives the reason of each failure, by URL.
    """
    waiting = deque(dict.fromkeys(urls))
    dialings: dict[str, Dialing] = {}
    races: dict[str, SocketRace] = {}
    with ExitStack() as attempts:
        while waiting or races:
            url = waiting.popleft() if waiting else ""
            if url.startswith("unix:"):
                if connected := _connect_unix(url, reasons):
                    return Node(url, connected, settings)
            elif url:
                dialing = dialings.setdefault(url, Dialing(*_host_and_port(url)))
                wait_for_lookup(dialing, PATIENCE_SECONDS)
                if dialing.is_looking_up and not dialing.untried and time.monotonic() < lookup_deadline:
                    waiting.append(url)
                else:
                    races[url] = SocketRace(dialing, limit_seconds)
                    attempts.callback(races[url].close)
            if node := _next_node(races, settings, reasons):
                return node
    return None


def _next_node(races: dict[str, SocketRace], settings: ConnectionSettings, reasons: dict[str, str]) -> Node | None:
    """Wait a moment for a connection, and remove the races that have failed."""
    for url, race in list(races.items()):
        try:
            if not (race.pending and first_writable(race.pending, 0)):  # or a stalled handshake would use up its time
                race.advance()
        except OSError as error:
            reasons.setdefault(url, error.strerror or str(error))
            del races[url]
    urls = {each: url for url, race in races.items() for each in race.pending}
    if not urls or not (writable := first_writable(urls, PATIENCE_SECONDS)):
        return None
    node = Node(urls[writable], writable, settings)
    if races[node.url].finish(writable):
        if not (reason := node._complete()):
            return node
        node.close()
        reasons[node.url] = reason
    return _next_node(races, settings, reasons)


def _connect_unix(url: str, reasons: dict[str, str]) -> socket.socket | None:
    refuse_on_windows("a control socket")
    if len(os.fsencode(path := url.removeprefix("unix:"))) > _MAX_PATH_BYTES:
        reasons[url] = "the path is too long for a socket; use a relative one"
        return None
    connecting = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connecting.setblocking(False)
    if not (number := connecting.connect_ex(path)):
        return connecting
    connecting.close()
    reasons[url] = os.strerror(number)
    return None


def _authority(url: str) -> str:
    """Return ``host[:port]`` of a URL that has been checked. The import of ``urllib`` takes longer than a request."""
    return "localhost" if url.startswith("unix:") else url.split("/")[2]


def _host_and_port(url: str) -> tuple[str, int]:
    authority = _authority(url)
    host, _, port = authority[1:].partition("]") if authority.startswith("[") else authority.partition(":")
    name, percent, zone = host.partition("%")
    return name.lower() + percent + zone, int(port.removeprefix(":") or (443 if url.startswith("https:") else 80))
