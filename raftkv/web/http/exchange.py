"""A request and its response, as the routes see them, and the headers that all responses share.

Independent of how the request was read and how the response is sent.
"""

import re
from collections.abc import Callable, Mapping
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec
from twisted.logger import Logger

from raftkv.access.caller_access import Access
from raftkv.interfaces import INode, Leadership
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.http.response_body import StreamedResponse

Headers = tuple[tuple[bytes, bytes], ...]

NO_STORE: Final = (b"Cache-Control", b"no-store")  #: forbids caches to reuse a response
JSON_TYPE: Final[Headers] = ((b"Content-Type", b"application/json"),)
JSON: Final[Headers] = (*JSON_TYPE, NO_STORE)  #: headers of most responses, errors included
#: Encodes a list of documents, each with a newline. Every response ends with one, so that a terminal stays readable.
json_lines: Final = msgspec.json.Encoder().encode_lines

READING_METHODS: Final = frozenset({b"GET", b"HEAD", b"OPTIONS"})  #: methods that change nothing (RFC 9110, 9.2.1)
REASONS: Final = {status.value: status.phrase.encode("ascii") for status in HTTPStatus}
STATUS_LINES: Final = {status: b"HTTP/1.1 %d %s\r\n" % (status, reason) for status, reason in REASONS.items()}
BODILESS: Final = frozenset({204, 304})  #: statuses without a body (RFC 9110, 6.4.1); sent without a length too

_CONTROLS: Final = re.compile(rb"[\x00-\x1f\x7f]")


class HttpResponse(NamedTuple):
    """A complete response. A named tuple, since a frozen dataclass takes four times as long to create.

    :ivar headers: in sending order, without ``Content-Length`` and those of :class:`CommonHeaders`.
    :ivar body: empty if the status forbids one. For HEAD it is the body of the GET, of which only the length is sent.
    """

    status: int
    headers: Headers
    body: bytes


def json_response(document: object, status: int = 200) -> HttpResponse:
    """Return a response with a JSON document, which no cache may keep."""
    return HttpResponse(status, JSON, json_lines([document]))


class ExchangeObserver:
    """Is notified of the end of a request; this base class ignores it."""

    def answered(self, exchange: Exchange, response: HttpResponse) -> None:
        """The response is about to be sent, unless the client has disconnected."""

    def streaming(self, exchange: Exchange, response: StreamedResponse) -> StreamedResponse:
        """A stream is about to begin; return the response to send."""
        return response

    def abandoned(self, exchange: Exchange) -> None:
        """The client has disconnected before the response."""


_UNOBSERVED: Final = ExchangeObserver()


class Exchange:
    """One request, which gets exactly one response: by :meth:`answer` or :meth:`stream`, now or later.

    :ivar path: as sent: neither decoded nor normalised, without the query. Routes get it without ``/ns/NAME``.
    :ivar query: as sent: everything after the first ``?``.
    :ivar headers: names in lower case; the values of a repeated header are joined by ``", "``.
    :ivar peer: the other side of the connection.
    :ivar access: the store as the client may use it; set when the request is admitted.
    :ivar route: template of the route, for the metrics.
    :ivar started: when the request had arrived, on the reactor's clock.
    :ivar size_bytes: of the body, which may be freed before the response.
    :ivar subject: its key, command or message of etcd's API, for the log of slow requests; ``None`` if it is not set.
    :ivar is_reported: whether it is in that log.
    """

    __slots__ = (
        *("_abandoned", "_observer", "_send", "access", "body", "headers", "method", "path", "peer", "query"),
        *("is_reported", "route", "size_bytes", "started", "subject"),
    )

    access: Access
    _log: Logger = Logger()

    def __init__(
        self,
        method: bytes,
        path: bytes,
        query: bytes,
        headers: Mapping[bytes, bytes],
        body: bytes,
        started: float,
        send: Callable[[HttpResponse | StreamedResponse], None],
        peer: ConnectionFacts,
    ) -> None:
        # Positional arguments: keywords would take a tenth of the time of a small request.
        self.method = method
        self.path = path
        self.query = query
        self.headers = headers
        self.body = body
        self.started = started
        self.peer = peer
        self.route = "other"
        self.size_bytes = len(body)
        self.subject: object = None
        self.is_reported = False
        self._send: Callable[[HttpResponse | StreamedResponse], None] | None = send
        self._observer: ExchangeObserver | None = _UNOBSERVED  # None: answered
        self._abandoned: Callable[[], object] | None = None

    @property
    def is_write(self) -> bool:
        """Whether the method may change something."""
        return self.method not in READING_METHODS

    @property
    def is_answered(self) -> bool:
        """Whether there was a response, even if the client had disconnected before."""
        return self._observer is None

    def has_left(self) -> bool:
        """Return whether the client has disconnected while it waits for the response."""
        return self._send is None and not self.is_answered

    def observed_by(self, observer: ExchangeObserver) -> None:
        """Have an observer notified of the end of this request."""
        self._observer = observer

    def answer(self, response: HttpResponse) -> None:
        """Send the response, unless the client has disconnected.

        A second response is an internal error. It is logged and dropped: the client would take it for the response to
        its next request.
        """
        observer, self._observer = self._observer, None
        if observer is None:
            self._log.error("{route} was answered twice; the second answer is dropped", route=self.route)
            return
        observer.answered(self, response)
        send, self._send, self._abandoned = self._send, None, None
        if send is not None:
            send(response)

    def stream(self, streamed: StreamedResponse) -> None:
        """Send a response whose body is written in pieces; used instead of :meth:`answer`.

        The source is notified at once if the client has disconnected or the request was already answered.
        """
        observer, self._observer = self._observer, None
        send, self._send, self._abandoned = self._send, None, None
        if observer is None:
            self._log.error("{route} was answered twice; the second answer is dropped", route=self.route)
        else:
            streamed = observer.streaming(self, streamed)
            if send is not None:
                send(streamed)
                return
        streamed.source.gone()

    def when_abandoned(self, call: Callable[[], object]) -> None:
        """Have ``call`` called if the client disconnects before the response; at once if it already has."""
        if self._observer is None:
            return
        if self._send is None:
            call()
        else:
            self._abandoned = call

    def abandon(self) -> None:
        """Handle the disconnection of the client."""
        self._send = None
        abandoned, self._abandoned = self._abandoned, None
        if self._observer is not None:
            self._observer.abandoned(self)
            if abandoned is not None:
                abandoned()


def header_lines(headers: Headers) -> bytes:
    """Return headers in the form in which they are sent."""
    return b"\r\n".join(map(b": ".join, headers)) + b"\r\n" if headers else b""


class CommonHeaders:
    """The headers of every response: ``Server``, ``Date``, and the node's view of its leader.

    They are cached until the second or the leadership changes. ``Server`` does not name the version, which would only
    help to find servers with known vulnerabilities.
    """

    def __init__(self, node: INode, wall_seconds: Callable[[], float]) -> None:
        """
        :param wall_seconds: returns Unix time, for ``Date``.
        """
        self._node = node
        self._wall_seconds = wall_seconds
        self._second = -1.0
        self._leadership: Leadership | None = None
        self._pairs: Headers = ()
        self._lines = b""

    def pairs(self, status: int) -> Headers:
        """Return names and values. A client that has to log in learns nothing about the cluster from them."""
        self._update(self._node.leadership())
        if status == 401:
            return tuple((name, b"" if name.startswith(b"X-Raft-") else value) for name, value in self._pairs)
        return self._pairs

    def lines(self, status: int) -> bytes:
        """Return them in the form in which they are sent."""
        leadership = self._node.leadership()
        if leadership is not self._leadership or not 0.0 <= self._wall_seconds() - self._second < 1.0:
            self._update(leadership)
        return header_lines(self.pairs(status)) if status == 401 else self._lines

    def _update(self, leadership: Leadership) -> None:
        second = self._wall_seconds() // 1.0
        if second == self._second and (leadership is self._leadership or leadership == self._leadership):
            return
        self._second = second
        self._leadership = leadership
        self._pairs = (
            (b"Server", b"raftkv"),
            (b"Date", formatdate(second, usegmt=True).encode("ascii")),
            (b"X-Raft-Node", _one_line(leadership.node_id)),
            (b"X-Raft-Term", b"%d" % leadership.term),
            (b"X-Raft-Leader", _one_line(leadership.leader_http_addr)),
            *([(b"X-Raft-History", _one_line(leadership.history_id))] if leadership.history_id else []),
            *([(b"X-Raft-Members", leadership.members_id.encode())] if leadership.members_id else []),
        )
        self._lines = header_lines(self._pairs)


def _one_line(text: str) -> bytes:
    """Return text of a peer as a header value, which must not contain the end of a line."""
    return _CONTROLS.sub(b"?", text.encode("utf-8", "replace"))
