"""HTTP/1.1 connections for all flavours.

It reuses connections, limits the size of responses, and tracks whether a server may have received a request. The
flavours connect and provide a :class:`Pipe`.
"""

import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, Protocol
from urllib.parse import urlsplit

from raftkv.client.operations.answers import MAX_ANSWER_BYTES, Answer
from raftkv.client.routing.addresses import UNIX_SCHEME, path_of_socket
from raftkv.client.routing.route import NOT_VERIFIED
from raftkv.client.sending.http_call import HANDSHAKE_HEADER, HISTORY_HEADER, WAIT_CHECK, WAIT_HEADER, HTTPRequest
from raftkv.client.sending.runtime import ExchangeFailed, ResponseTooLarge
from raftkv.common.dialing.host_names import NEW_OWNER, Dialing
from raftkv.common.dialing.response_parser import MAX_HEAD_BYTES, MalformedHttp, ResponseParser
from raftkv.common.tls import ClientTls, is_plain_server

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_UNAVAILABLE: Final = 503


class Pipe(Protocol):
    """A connection of a flavour. Its methods raise :exc:`OSError` when it is lost."""

    async def write(self, data: bytes) -> None:
        """Send all of these bytes."""
        ...

    async def read(self) -> bytes:
        """Wait for some bytes; empty at the end."""
        ...

    def is_quiet(self) -> bool:
        """Return whether the connection is open and has no unread data."""
        ...

    def close(self) -> None:
        """Close it; at any time, from any thread."""
        ...


class Origin(NamedTuple):
    """The server of a connection. The host of a UNIX socket is its path."""

    scheme: str
    host: str
    port: int


@dataclass(slots=True)
class Progress:
    """The progress of a request.

    :ivar is_sent: whether a server may have received it.
    :ivar dialing: the attempt to open its TCP connection, while that lasts.
    :ivar handshake_factor: the limit of its TLS handshake, as a multiple of ``connect_timeout``.
    """

    is_sent: bool = False
    dialing: Dialing | None = None
    handshake_factor: float = 1.0

    @property
    def step(self) -> str:
        """The reason to report if the time ends now."""
        return self.dialing.step if self.dialing else "no response in time"


class Connections:
    """Sends requests, and reuses connections.

    :param dial: opens a connection, and sets :attr:`Progress.dialing`; raises :exc:`OSError` if it fails.
    :param max_idle: the maximum number of idle connections to each server.
    :param tls: that ``dial`` uses; it explains refused certificates.
    """

    def __init__(
        self,
        dial: Callable[[Origin, Progress], Awaitable[Pipe]],
        *,
        max_idle: int,
        max_answer_bytes: int = MAX_ANSWER_BYTES,
        tls: ClientTls | None = None,
    ) -> None:
        self._tls = tls
        self._dial = dial
        self._max_idle = max_idle
        self._max_answer_bytes = max_answer_bytes
        self._idle: dict[Origin, list[_Connection]] = {}
        self._for_checks: dict[Origin, _Connection] = {}
        self._is_closed = False
        self._responses = 0
        self._history = ""  # of the server that was connected last

    async def exchange(self, send: HTTPRequest, progress: Progress) -> Answer:
        """Send a request and read the whole response. If it is cancelled, its connection is closed.

        :raises ExchangeFailed: there was no complete response.
        """
        server, target = split_url(send.url)
        origin = origin_of(server)
        data = _request(send, server, target)
        if purpose := send.headers.get(WAIT_HEADER):
            await self._reserve_for_checks(origin, send, progress)
        reused = self._for_checks.pop(origin, None) if purpose == WAIT_CHECK else self._take_idle(origin)
        connection = reused or await self._fresh(origin, send, progress)
        responses_before = self._responses
        try:
            if (history := send.headers.get(HISTORY_HEADER, connection.expected)) and history != connection.history:
                await connection.verify(server, history)
            answer = await connection.exchange(data, progress, self._max_answer_bytes)
        except BaseException as error:
            connection.fail()
            if not isinstance(error, GeneratorExit):  # which comes from the garbage collector, in any thread
                self._close_unused(origin, responses_before)
            self._raise_refusal(error.__cause__)
            raise
        if not connection.last_response or answer.status == _UNAVAILABLE:
            self._note_server(connection, answer.status, answer.headers)
        connection.last_response = self._responses = self._responses + 1
        if purpose == WAIT_CHECK and self._max_idle and connection.is_reusable and not self._is_closed:
            if younger := self._for_checks.get(origin):  # reserved during this check
                younger.pipe.close()
            self._for_checks[origin] = connection
        else:
            self._keep_idle(origin, connection)
        return answer

    async def open(self, send: HTTPRequest, progress: Progress) -> WireStream:
        """Send a request on a separate connection, and read only the headers of the response.

        :raises ExchangeFailed: there was no response.
        """
        server, target = split_url(send.url)
        data = _request(send, server, target)
        connection = await self._fresh(origin_of(server), send, progress)
        try:
            if history := send.headers.get(HISTORY_HEADER, connection.expected):
                await connection.verify(server, history)
            stream = await connection.open(data, progress)
        except BaseException as error:
            connection.fail()
            self._raise_refusal(error.__cause__)
            raise
        self._note_server(connection, stream.status, stream.headers)
        return stream

    def close(self) -> None:
        """Close all idle connections, and keep none from now on."""
        self._is_closed = True
        idle, self._idle = self._idle, {}
        reserved, self._for_checks = self._for_checks, {}
        for connections in (*idle.values(), reserved.values()):
            for connection in connections:
                connection.pipe.close()

    async def _reserve_for_checks(self, origin: Origin, send: HTTPRequest, progress: Progress) -> None:
        """Reserve the longest idle connection, or a new one, for health checks, unless one is reserved already.

        A firewall that forgets the connection of a waiting request also forgets this one, so the next check fails. A
        check on a newer connection would succeed, and the request would wait in vain.
        """
        idle = self._idle.get(origin)
        while connection := self._for_checks.pop(origin, None) or (idle.pop(0) if idle else None):
            if connection.pipe.is_quiet():
                self._for_checks[origin] = connection
                return
            connection.pipe.close()
        if self._max_idle:
            connection = await self._fresh(origin, send, progress)
            if self._is_closed or self._for_checks.setdefault(origin, connection) is not connection:
                self._keep_idle(origin, connection)  # for the request itself

    def _keep_idle(self, origin: Origin, connection: _Connection) -> None:
        idle = self._idle.setdefault(origin, [])
        if connection.is_reusable and not self._is_closed and len(idle) < self._max_idle:
            idle.append(connection)
        else:
            connection.pipe.close()

    def _close_unused(self, origin: Origin, responses_before: int) -> None:
        """Close the idle connections that had no response since a failed request began.

        A firewall or a load balancer that has forgotten one connection has forgotten them all, and each would cost an
        attempt.
        """
        idle = self._idle.get(origin)
        while idle and idle[0].last_response <= responses_before:
            idle.pop(0).pipe.close()

    def _take_idle(self, origin: Origin) -> _Connection | None:
        idle = self._idle.get(origin)
        while idle:
            # The one that was used last, so that the others can time out.
            connection = idle.pop()
            if connection.pipe.is_quiet() and not (connection.dialing and connection.dialing.has_moved):
                return connection
            connection.pipe.close()
        return None

    async def _fresh(self, origin: Origin, send: HTTPRequest, progress: Progress) -> _Connection:
        progress.handshake_factor = float(send.headers.get(HANDSHAKE_HEADER, 1))
        try:
            pipe = await self._dial(origin, progress)
        except BaseException as error:
            if progress.dialing:
                progress.dialing.avoid()  # a short attempt may have ended before the turn of the other addresses
            if not isinstance(error, OSError):
                raise
            self._raise_refusal(error)
            raise ExchangeFailed(_reason(error), maybe_received=False) from error
        dialing, progress.dialing = progress.dialing, None
        return _Connection(
            pipe, dialing, (dialing.cluster or self._history) if dialing and dialing.is_remembered else ""
        )

    def _note_server(self, connection: _Connection, status: int, headers: Mapping[str, str]) -> None:
        """Remember the cluster at a host name. Leave a node that cannot serve, if the name has other addresses."""
        history = headers.get("x-raft-history", "")
        self._history = history or self._history
        if dialing := connection.dialing:
            dialing.found(history)
            if status == _UNAVAILABLE and dialing.address_count > 1:
                dialing.avoid()
                connection.is_reusable = False

    def _raise_refusal(self, error: BaseException | None) -> None:
        if self._tls is not None and (reason := self._tls.refusal(error)):
            raise ExchangeFailed(reason, maybe_received=False, is_refusal=True) from error


class _Connection:
    """One connection, with one request at a time.

    :ivar expected: the history that its server has to show, since DNS has not confirmed its address; empty for any.
    :ivar is_reusable: whether it can send another request after a response.
    :ivar history: that its server has shown to :meth:`verify`.
    :ivar last_response: the number of its last response, among those of all connections.
    """

    def __init__(self, pipe: Pipe, dialing: Dialing | None, expected: str) -> None:
        self.pipe = pipe
        self.dialing = dialing
        self.expected = expected
        self.is_reusable = True
        self.history = ""
        self.last_response = 0

    def fail(self) -> None:
        """Close it after a request without a response. The next connection prefers another address of its host."""
        self.pipe.close()
        if self.dialing:
            self.dialing.avoid()

    async def verify(self, server: str, history: str) -> None:
        """Check that the server belongs to a cluster, with a request that has no credentials.

        :raises ExchangeFailed: it does not show this history.
        """
        probe = HTTPRequest(method="GET", url=server, headers={}, body=None, timeout_seconds=0)
        try:
            answer = await self.exchange(_request(probe, server, "/health/live"), Progress(), MAX_HEAD_BYTES)
        except ExchangeFailed as failed:
            failed.maybe_received = False  # the caller's request
            raise
        if answer.headers.get("x-raft-history") != history or not self.is_reusable:
            raise ExchangeFailed(NEW_OWNER if self.expected else NOT_VERIFIED, maybe_received=False)
        self.history = history

    async def exchange(self, data: bytes, progress: Progress, max_bytes: int) -> Answer:
        """Send a request, and read the whole response."""
        pipe, parser = self.pipe, ResponseParser()
        progress.is_sent = True
        try:
            await pipe.write(data)
            while (head := parser.head) is None or not parser.is_complete:
                parser.feed(await pipe.read())
                if parser.size_bytes > max_bytes:
                    raise ResponseTooLarge()
        except (OSError, MalformedHttp) as error:
            raise ExchangeFailed(_reason(error), maybe_received=True) from error
        self.is_reusable = parser.is_reusable
        body = b"".join(parser.parts)
        return Answer(status=head.status, headers=head.headers, body=body, may_be_cut=head.body_bytes == math.inf)

    async def open(self, data: bytes, progress: Progress) -> WireStream:
        """Send a request, and read the headers of the response."""
        stream = WireStream(self.pipe)
        progress.is_sent = True
        try:
            await self.pipe.write(data)
        except OSError as error:
            raise ExchangeFailed(_reason(error), maybe_received=True) from error
        await stream.read_head()
        return stream


class WireStream:
    """A response on a separate connection, whose body is read in pieces."""

    def __init__(self, pipe: Pipe) -> None:
        self.status = 0
        self.headers: Mapping[str, str] = {}
        self._pipe = pipe
        self._parser = ResponseParser()
        self._problem = ""  # is reported after the part of the response that precedes it

    async def read_head(self) -> None:
        """Read the status and the headers."""
        while (head := self._parser.head) is None:
            await self._read()
        self.status, self.headers = head.status, head.headers

    async def piece(self) -> bytes:
        """Wait for a piece of the body, and return it with all further chunks that have arrived; empty at the end.

        :raises ExchangeFailed: the connection was lost.
        """
        parser = self._parser
        while not (piece := b"".join(parser.parts)) and not parser.is_complete:
            await self._read()
        parser.parts.clear()
        return piece

    def close(self) -> None:
        """Close the connection."""
        self._pipe.close()

    async def _read(self) -> None:
        if self._problem:
            raise ExchangeFailed(self._problem, maybe_received=True)
        try:
            self._parser.feed(await self._pipe.read())
        except OSError as error:
            raise ExchangeFailed(_reason(error), maybe_received=True) from error
        except MalformedHttp as error:
            self._problem = str(error)


@lru_cache
def origin_of(url: str) -> Origin:
    """Return the server of a URL."""
    parts = urlsplit(url)
    if parts.scheme == UNIX_SCHEME:
        return Origin(UNIX_SCHEME, path_of_socket(parts.netloc), 0)
    return Origin(parts.scheme, parts.hostname or "", parts.port or _DEFAULT_PORTS[parts.scheme])


def split_url(url: str) -> tuple[str, str]:
    """Return the address of the server, such as ``http://host:8080``, and the path with the query."""
    end = url.find("/", url.find("://") + 3)
    return (url, "/") if end < 0 else (url[:end], url[end:])


def _request(send: HTTPRequest, server: str, target: str) -> bytes:
    """Encode a request.

    :raises ExchangeFailed: a header contains the end of a line, or characters that are not ASCII.
    """
    lines = [f"{send.method} {target} HTTP/1.1"]
    if "Host" not in send.headers:
        lines.append(f"Host: {server[server.find('://') + 3 :]}")
    lines += map(": ".join, send.headers.items())
    if send.body is not None or send.method in ("POST", "PUT"):
        lines.append(f"Content-Length: {len(send.body or b'')}")
    lines.append("\r\n")
    head = "\r\n".join(lines)
    if not head.isascii() or head.count("\n") != len(lines) or head.count("\r") != len(lines) or " " in target:
        raise ExchangeFailed("the request is malformed", maybe_received=False)
    return head.encode("ascii") + (send.body or b"")


def _reason(error: Exception) -> str:
    if is_plain_server(error):
        return "it does not speak TLS; for a cluster without TLS, write http:// in addresses, or http+ before a source"
    return str(error) or type(error).__name__
