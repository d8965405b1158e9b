"""A short path for the two most frequent requests: GET and PUT of ``/v1/kv/{key}`` without any option.

It makes the same calls of the store as :mod:`raftkv.web.key_routes`, and sends the same bytes, but creates no exchange.
That module serves requests that are invalid, have other headers than the usual ones, or come from a new caller.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import orjson

from raftkv.access.caller_access import Access
from raftkv.access.credentials import Credentials
from raftkv.errors import BadRequest, KeyNotFound, RaftKVError
from raftkv.interfaces import Consistency, Result
from raftkv.kvstore.callers import DEFAULT_NAMESPACE
from raftkv.kvstore.commands import OK, plain_put
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.host_check import is_from_browser
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import JSON, JSON_TYPE, LINE, STATUS_LINES, Exchange, Headers, HttpResponse, header_lines
from raftkv.web.http.response_body import StreamedResponse
from raftkv.web.http_api import Api
from raftkv.web.json_documents import record_document
from raftkv.web.key_routes import KEY_ROUTE, REVALIDATED
from raftkv.web.request_credentials import credentials_of
from raftkv.web.request_parameters import CONSISTENCIES, percent_decoded, wants_raw_bytes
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
    )
)
_PERCENT: Final = ord("%")
_OK: Final = STATUS_LINES[200] + b"%b"
_LENGTH: Final = b"Content-Length: %d\r\n"
_READ_HEAD: Final = _OK + header_lines((*JSON_TYPE, (b"ETag", b'"%d"'), *REVALIDATED)) + b"%b" + _LENGTH
_WRITTEN_HEAD: Final = _OK + header_lines(JSON) + _LENGTH


_Request = tuple[bytes, str, float]  # the key as bytes and as text, and the time of arrival


class PlainKeys:
    """Serves the plain requests of one connection, one at a time, after Klein has dispatched one to their route.

    :param send_success: takes the head, without ``Connection`` and the empty line, and the body.
    :param respond: takes any other response.
    """

    __slots__ = ("_api", "_credentials", "_headers", "_match", "_peer", "_pending", "_respond", "_send_success")

    def __init__(
        self,
        api: Api,
        peer: ConnectionFacts,
        send_success: Callable[[bytes, bytes], None],
        respond: Callable[[HttpResponse | StreamedResponse], None],
    ) -> None:
        self._api = api
        self._match = re.compile(rb"%b([^?]++)(.*)" % api.app.prefix_of(KEY_ROUTE)).match
        self._send_success = send_success
        self._respond = respond
        self._pending: _Request | None = None  # so that a late or second callback cannot answer the next request
        self._peer = peer
        self._headers: Mapping[bytes, bytes] | None = None
        self._credentials: Credentials | None = None  # in these headers; None if they are not plain

    def serve(self, method: bytes, target: bytes, headers: Mapping[bytes, bytes], body: bytes) -> bool:
        """Serve a request and return true; or return false, without any effect."""
        if headers is not self._headers:
            is_plain = (
                headers.keys() <= _PLAIN_HEADERS and not is_from_browser(headers) and not wants_raw_bytes(headers)
            )
            self._headers, self._credentials = headers, credentials_of(headers) if is_plain else None
        if self._credentials is None or (found := self._match(target)) is None:
            return False
        api, (key, query), is_read = self._api, found.groups(), method == b"GET"
        if is_read:
            if body or query not in _QUERIES:
                return False
        elif method != b"PUT" or query or len(body) > api.limits.max_value_bytes:
            return False
        try:
            key = percent_decoded("key", key) if _PERCENT in key else key
            text = key.decode()
        except (BadRequest, UnicodeDecodeError):
            return False
        if len(key) > api.limits.max_key_bytes:
            return False
        access = api.authorizer.readmit(self._peer, self._credentials, DEFAULT_NAMESPACE)
        if access is None:
            return False
        request = self._pending = key, text, api.seconds()
        try:
            if is_read:
                consistency = _QUERIES[query]
                access.read(consistency, partial(self._readable, request, access, consistency))
            else:
                access.write((plain_put(key, body),), partial(self._written, request))
        except Exception as error:
            self._fail(request, method, error)
        return True

    def abandon(self) -> None:
        """Send no response, since the client has disconnected."""
        self._pending = None

    def _readable(self, request: _Request, access: Access, consistency: Consistency, error: RaftKVError | None) -> None:
        api, (key, _, started) = self._api, request
        staleness: Headers = ()
        try:
            if error is not None:
                raise error
            if consistency == "stale":
                staleness = staleness_header(access.staleness())
            record = access.state().get(key, 0)
            if record is None:
                raise KeyNotFound(key)
            body = orjson.dumps(record_document(key, record), None, LINE)
            api.metrics.record(KEY_ROUTE, b"GET", 200, api.seconds() - started)
            if request is self._pending:
                self._pending = None
                age = b"%b: %b\r\n" % staleness[0] if staleness else b""
                self._send_success(_READ_HEAD % (api.common_headers.lines(200), record[2], age, len(body)), body)
        except Exception as problem:
            self._fail(request, b"GET", problem, staleness)

    def _written(self, request: _Request, outcome: Sequence[Result] | RaftKVError) -> None:
        api, (key, text, started) = self._api, request
        try:
            if isinstance(outcome, RaftKVError):
                raise outcome
            (result,) = outcome
            if result[0] != OK:
                raise_refusal(plain_put(key, b""), result)
            body = orjson.dumps({"key": text, "revision": result[1]}, None, LINE)
            api.metrics.record(KEY_ROUTE, b"PUT", 200, api.seconds() - started)
            if request is self._pending:
                self._pending = None
                self._send_success(_WRITTEN_HEAD % (api.common_headers.lines(200), len(body)), body)
        except Exception as problem:
            self._fail(request, b"PUT", problem)

    def _fail(self, request: _Request, method: bytes, error: Exception, headers: Headers = ()) -> None:
        exchange = Exchange(method, b"", b"", {}, b"", request[2], self._respond, self._peer)
        exchange.route = KEY_ROUTE
        exchange.observed_by(self._api.metrics.observe)
        if request is self._pending:
            self._pending = None
        else:
            exchange.abandon()
        fail(exchange, error, headers)
