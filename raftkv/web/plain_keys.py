"""A short path for the two most frequent requests: GET and PUT of ``/v1/kv/{key}`` without any option but a session.

It makes the same calls of the store as :mod:`raftkv.web.key_routes`, and sends the same bytes, but creates no exchange.
That module serves requests that are invalid, have other headers than the usual ones, or come from a new caller.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

from raftkv.access.caller_access import Access
from raftkv.access.credentials import Credentials
from raftkv.access.overload import overload_error
from raftkv.errors import KeyNotFound, RaftKVError
from raftkv.interfaces import Command, Consistency, Result
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.command_checks import checked_key, checked_value
from raftkv.kvstore.commands import OK, in_session, plain_put
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.combined_puts import AfterEvents, CombinedPuts
from raftkv.web.host_check import is_from_browser
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import (
    JSON,
    JSON_TYPE,
    STATUS_LINES,
    Exchange,
    Headers,
    HttpResponse,
    header_lines,
    json_lines,
)
from raftkv.web.http.response_body import StreamedResponse
from raftkv.web.http_api import Api
from raftkv.web.json_documents import record_document
from raftkv.web.key_routes import KEY_ROUTE, RAW_HEADERS, REVALIDATED
from raftkv.web.request_credentials import credentials_of, split_namespace
from raftkv.web.request_parameters import CONSISTENCIES, percent_decoded, session_of, wants_raw_bytes
from raftkv.web.store_access import raise_refusal, staleness_header

_QUERIES: Final[Mapping[bytes, Consistency]] = {
    b"": "linearizable",
    **{b"?consistency=" + name.encode(): name for name in CONSISTENCIES},
}
#: Lists the allowed headers instead of the others, so that a new header of the route is never ignored here.
_PLAIN_HEADERS: Final = frozenset(
    (
        *(b"host", b"user-agent", b"accept", b"accept-encoding", b"authorization", b"connection", b"content-length"),
        *(b"content-type", b"forwarded", b"x-forwarded-for", b"x-forwarded-proto", b"x-real-ip"),
        *(b"x-client-id", b"x-request-seq"),
    )
)
_PERCENT: Final = ord("%")
_OK: Final = STATUS_LINES[200] + b"%b"
_LENGTH: Final = b"Content-Length: %d\r\n"
_READ_HEAD: Final = _OK + header_lines((*JSON_TYPE, (b"ETag", b'"%d"'), *REVALIDATED)) + b"%b" + _LENGTH
_RAW_HEAD: Final = _OK + header_lines((*RAW_HEADERS, (b"ETag", b'"%d-raw"'), *REVALIDATED)) + b"%b" + _LENGTH
_WRITTEN_HEAD: Final = _OK + header_lines(JSON) + _LENGTH


#: Its connection, the key as bytes and as text, the time of arrival, the caller, the size of the body.
_Request = tuple["PlainKeys", bytes, str, float, Access, int]


class PlainPuts(CombinedPuts[_Request]):
    """Writes the plain puts of all connections, and responds to them."""

    def __init__(self, api: Api, after_events: AfterEvents) -> None:
        super().__init__(api.limits, after_events, self._written)
        self._api = api

    def _written(self, puts: Sequence[tuple[_Request, Command]], outcome: Sequence[Result] | Exception) -> None:
        if isinstance(outcome, Exception):
            for request, _ in puts:
                request[0].fail(request, b"PUT", outcome)
            return
        api = self._api
        now, lines, record = api.seconds(), api.common_headers.lines(200), api.metrics.record
        slow_before = now - api.limits.slow_request_seconds
        for (request, command), result in zip(puts, outcome, strict=True):
            connection, key, text, started, access, size_bytes = request
            try:
                if result[0] != OK:
                    raise_refusal(command, result)
                body = json_lines([{"key": text, "revision": result[1]}])
                record(KEY_ROUTE, b"PUT", 200, now - started)
                if started < slow_before:
                    access.report_slow(f"PUT {KEY_ROUTE}", key, 200, size_bytes + len(body), now - started)
                if request is connection.pending:
                    connection.pending = None
                    connection.send_success(_WRITTEN_HEAD % (lines, len(body)), body)
            except Exception as problem:
                connection.fail(request, b"PUT", problem)


class PlainKeys:
    """Serves the plain requests of one connection, one at a time, after Klein has dispatched one to their route.

    :param send_success: takes the head, without ``Connection`` and the empty line, and the body.
    :param respond: takes any other response.
    :ivar pending: the present request, so that a late or second callback cannot answer the next one.
    """

    __slots__ = (
        *("_api", "_credentials", "_headers", "_is_foreign", "_is_raw", "_match", "_peer", "_puts", "_respond"),
        *("pending", "send_success"),
    )

    def __init__(
        self,
        api: Api,
        puts: PlainPuts,
        peer: ConnectionFacts,
        send_success: Callable[[bytes, bytes], None],
        respond: Callable[[HttpResponse | StreamedResponse], None],
    ) -> None:
        self._api = api
        self._puts = puts
        self._match = re.compile(rb"%b([^?]++)(.*)" % api.app.prefix_of(KEY_ROUTE)).match
        self.send_success = send_success
        self._respond = respond
        self.pending: _Request | None = None
        self._peer = peer
        self._headers: Mapping[bytes, bytes] | None = None
        self._credentials: Credentials | None = None  # in these headers; None if they are not plain
        self._is_raw = False  # whether they ask for a value without JSON
        self._is_foreign = False  # their Host

    def serve(self, method: bytes, target: bytes, headers: Mapping[bytes, bytes], body: bytes) -> bool:
        """Serve a request and return true; or return false, without any effect."""
        if headers is not self._headers:
            is_plain = _PLAIN_HEADERS.issuperset(headers) and not is_from_browser(headers)
            self._headers, self._credentials = headers, credentials_of(headers) if is_plain else None
            self._is_raw = is_plain and b"accept" in headers and wants_raw_bytes(headers)
            host, hosts = headers.get(b"host", b""), self._api.hosts
            self._is_foreign = host not in hosts.own and hosts.is_foreign(self._peer, host)
        namespace, found = DEFAULT_NAMESPACE, self._match(target)
        if found is None:
            namespace, target = split_namespace(target)
            found = self._match(target)
        if self._credentials is None or found is None:
            return False
        if self._is_foreign and not self._api.hosts.serves_program(has_credentials=bool(self._credentials.token)):
            return False
        api, (key, query), is_read = self._api, found.groups(), method == b"GET"
        if is_read:
            if body or query not in _QUERIES:
                return False
        elif method != b"PUT" or query:
            return False
        try:
            key = checked_key(percent_decoded("key", key) if _PERCENT in key else key, api.limits)
            if not is_read:
                checked_value(body, api.limits)
            text = key.decode()
            session = session_of(headers) if b"x-client-id" in headers or b"x-request-seq" in headers else None
        except RaftKVError, UnicodeDecodeError:
            return False
        access = api.authorizer.readmit(self._peer, self._credentials, namespace)
        if access is None:
            return False
        request = self.pending = self, key, text, api.seconds(), access, len(body)
        try:
            if api.refuses():
                self.fail(request, method, overload_error())
            elif is_read:
                consistency = _QUERIES[query]
                access.read(consistency, partial(self._readable, request, consistency))
            else:
                command = plain_put(key, body)
                self._puts.add(access, request, in_session(*session, command) if session else command, len(body))
        except Exception as error:
            self.fail(request, method, error)
        return True

    def abandon(self) -> None:
        """Send no response, since the client has disconnected."""
        self.pending = None

    def _readable(self, request: _Request, consistency: Consistency, error: RaftKVError | None) -> None:
        api, (_, key, _, started, access, _) = self._api, request
        staleness: Headers = ()
        try:
            if error is not None:
                raise error
            if consistency == "stale":
                staleness = staleness_header(access.staleness())
            record = access.get(key)
            if record is None:
                raise KeyNotFound(key)
            is_raw = self._is_raw
            body = record[0] if is_raw else json_lines([record_document(key, record)])
            seconds = api.seconds() - started
            api.metrics.record(KEY_ROUTE, b"GET", 200, seconds)
            if seconds > api.limits.slow_request_seconds:
                access.report_slow(f"GET {KEY_ROUTE}", key, 200, len(body), seconds)
            if request is self.pending:
                self.pending = None
                age = b"%b: %b\r\n" % staleness[0] if staleness else b""
                head = _RAW_HEAD if is_raw else _READ_HEAD
                self.send_success(head % (api.common_headers.lines(200), record[2], age, len(body)), body)
        except Exception as problem:
            self.fail(request, b"GET", problem, staleness)

    def fail(self, request: _Request, method: bytes, error: Exception, headers: Headers = ()) -> None:
        """Respond to a request with an error."""
        _, key, _, started, access, size_bytes = request
        exchange = Exchange(method, b"", b"", {}, b"", started, self._respond, self._peer)
        exchange.route, exchange.subject, exchange.access, exchange.size_bytes = KEY_ROUTE, key, access, size_bytes
        exchange.observed_by(self._api.observer)
        if request is self.pending:
            self.pending = None
        else:
            exchange.abandon()
        fail(exchange, error, headers)
