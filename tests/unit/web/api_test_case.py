"""Test cases that send each request to two servers, with and without the direct path, and compare the responses."""

import json
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.errors import RaftKVError
from raftkv.kvstore.commands import pack_batch
from raftkv.raft.messages import Entry, EntryKind
from raftkv.server.watching import Watches
from raftkv.web.http.http_connection import HttpConnection
from tests.support.fake_node import FakeNode, ports_of

WALL_SECONDS = 1_700_000_000.0
HOST = b"Host: localhost:8080\r\n"
GET_STATUS = b"GET /v1/status HTTP/1.1\r\nHost: x\r\n\r\n"


@dataclass(frozen=True, kw_only=True)
class Response:
    """One answer, taken apart."""

    status: int
    reason: bytes
    headers: dict[bytes, bytes]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def error(self) -> dict[str, Any]:
        error: dict[str, Any] = self.json()["error"]
        return error


def parse_responses(data: bytes, methods: list[bytes] | None = None) -> list[Response]:
    """Split the data that a connection has sent into responses.

    :param methods: of the requests, if there is a HEAD among them.
    """
    responses = []
    while data:
        head, separator, data = data.partition(b"\r\n\r\n")
        if not separator:
            raise AssertionError(f"half a head: {head!r}")
        status_line, *lines = head.split(b"\r\n")
        version, status, reason = status_line.split(b" ", 2)
        if version != b"HTTP/1.1":
            raise AssertionError(f"not HTTP/1.1: {status_line!r}")
        headers = dict(line.split(b": ", 1) for line in lines)
        if len(headers) != len(lines):
            raise AssertionError(f"a header came twice: {lines!r}")
        has_body = not (methods and len(methods) > len(responses) and methods[len(responses)] == b"HEAD")
        length = int(headers.get(b"Content-Length", b"0")) if has_body else 0
        if length and headers[b"Content-Type"] == b"application/json" and data[:length].count(b"\n") != 1:
            raise AssertionError(f"not one line that ends: {data[:length]!r}")
        responses.append(Response(status=int(status), reason=reason, headers=headers, body=data[:length]))
        data = data[length:]
    return responses


class Transport(StringTransport):
    """A connection in memory that records how it ended.

    :ivar writes: what each ``write`` was given.
    :ivar bufferSize: how much it takes before its producer has to pause, as Twisted's transports call it; a test
        resumes it.
    """

    def __init__(self, room_bytes: int = 2**62) -> None:
        super().__init__()
        self.writes: list[bytes] = []
        self.bufferSize = room_bytes
        self.aborted = False

    def write(self, data: bytes) -> None:
        self.writes.append(data)
        super().write(data)
        if len(self.value()) > self.bufferSize and self.producer is not None:
            self.producer.pauseProducing()

    def abortConnection(self) -> None:
        self.aborted = True
        self.disconnecting = True


class ApiServer:
    """One node's HTTP server, with one connection at a time open to it."""

    def __init__(self, *, uses_direct_path: bool, limits: Limits, access_log: bool = False) -> None:
        self.clock = Clock()
        self.key_value = self.node = FakeNode()
        self.backups = self.node.backups
        self.ports = ports_of(
            self.node, self.clock, wall_seconds=lambda: WALL_SECONDS, limits=limits, http_access_log=access_log
        )
        self.api, self.site = self.ports.api, self.ports.site
        self.site.uses_direct_path = uses_direct_path
        self.connect()

    def connect(self, room_bytes: int = 2**62) -> None:
        """Open another connection."""
        self.transport = Transport(room_bytes)
        self.connection: HttpConnection = self.site.buildProtocol(None)
        self.connection.makeConnection(self.transport)

    def received(self) -> bytes:
        """Return the data since the last call."""
        data = self.transport.value()
        self.transport.clear()
        return data

    def hang_up(self) -> None:
        """Have the client close the connection."""
        from twisted.internet.error import ConnectionDone
        from twisted.python.failure import Failure

        self.connection.connectionLost(Failure(ConnectionDone()))


class ApiTestCase(SynchronousTestCase):
    """Sends each request to a server with the direct path and to one without; the responses must be identical."""

    limits = Limits()
    access_log = False

    def setUp(self) -> None:
        self.servers = self.make_servers(self.limits, self.access_log)
        self.direct, self.klein = self.servers
        self.addCleanup(self.check_that_nothing_is_left)

    def check_that_nothing_is_left(self) -> None:
        """No timer may outlive the connections."""
        for server in self.servers:
            for connection in [*server.site._connections]:
                server.connection = connection
                server.hang_up()
            self.assertEqual(server.clock.getDelayedCalls(), [])
            self.assertEqual(server.site._buffered_bytes, 0)

    def each(self, act: Callable[[ApiServer], object]) -> None:
        """Do something to both."""
        for server in self.servers:
            act(server)

    def configure(self, *, access_log: bool = False, **limits: Any) -> None:
        """Start again with other limits."""
        self.check_that_nothing_is_left()
        self.servers = self.make_servers(replace(self.limits, **limits), access_log)
        self.direct, self.klein = self.servers

    @staticmethod
    def make_servers(limits: Limits, access_log: bool = False) -> list[ApiServer]:
        """Return a server with the direct path, and one that serves everything through Klein."""
        return [
            ApiServer(uses_direct_path=is_direct, limits=limits, access_log=access_log) for is_direct in (True, False)
        ]

    def received(self) -> bytes:
        """Return the data since the last call, which must be the same from both."""
        direct, klein = (server.received() for server in self.servers)
        self.assertEqual(direct, klein)
        return direct

    def send(self, data: bytes) -> bytes:
        """Send bytes on the open connections and return the response, without advancing the clock."""
        self.each(lambda server: server.connection.dataReceived(data))
        self.each(lambda server: server.clock.advance(0))
        return self.received()

    def ask(
        self, method: str, target: str | bytes, *headers: str, body: bytes | None = None, host: bytes = HOST
    ) -> Response:
        """Send one request on new connections and return its answer."""
        self.each(ApiServer.hang_up)
        self.each(ApiServer.connect)
        (response,) = parse_responses(
            self.send(request(method, target, *headers, body=body, host=host)), [method.encode()]
        )
        return response

    def ask_json(self, method: str, target: str | bytes, *headers: str, body: bytes | None = None) -> Any:
        """Return the document of an answer that must be 200."""
        response = self.ask(method, target, *headers, body=body)
        self.assertEqual((response.status, response.body[:0]), (200, b""), response.body)
        return response.json()

    def assert_refused(self, response: Response, status: int, code: str, *words: str) -> None:
        """Check an error: its status, its code, and that the message has these words."""
        self.assertEqual((response.status, response.error["code"]), (status, code), response.body)
        for word in words:
            self.assertIn(word, response.error["message"])


def request(method: str, target: str | bytes, *headers: str, body: bytes | None = None, host: bytes = HOST) -> bytes:
    """Make the bytes of a request."""
    raw_target = target.encode("ascii") if isinstance(target, str) else target
    lines = [method.encode("ascii") + b" " + raw_target + b" HTTP/1.1\r\n", host]
    lines += [header.encode("latin-1") + b"\r\n" for header in headers]
    if body is not None:
        lines.append(b"Content-Length: %d\r\n" % len(body))
    return b"".join([*lines, b"\r\n", body or b""])


class WatchApiTestCase(ApiTestCase):
    """A test whose stores have watches.

    :ivar limits: of the watches.
    """

    limits = Limits()

    def setUp(self) -> None:
        super().setUp()
        self.each(self.add_watches)

    def add_watches(self, server: ApiServer) -> None:
        """Give a server's store its watches."""
        key_value = server.key_value

        def refusal() -> RaftKVError | None:
            return key_value.refusal

        watches = Watches(
            store=lambda: key_value.store,
            barrier=lambda done: key_value.barrier("linearizable", done),
            refusal=refusal,
            has_leader=lambda: True,
            clock=server.clock,
            limits=self.limits,
            at_turn_end=lambda call: False,
        )
        key_value.watches = watches
        key_value.watch = watches.open

    def configure(self, **settings: Any) -> None:
        """Start again with other limits."""
        super().configure(**settings)
        self.each(self.add_watches)

    def write(self, *commands: Any) -> None:
        """Apply commands as one entry on both servers, and deliver the events."""
        for server in self.servers:
            store = server.key_value.store
            index = store.applied_index + 1
            payload = pack_batch(0, 0, commands)
            results = store.apply(index, payload)
            server.key_value.watches.applied(
                Entry(index=index, term=1, kind=EntryKind.COMMANDS, payload=payload), results
            )
        self.each(lambda server: server.clock.advance(0))

    def check_that_nothing_is_left(self) -> None:
        """No watch may outlive its connection."""
        super().check_that_nothing_is_left()
        self.each(lambda server: self.assertEqual(len(server.key_value.watches), 0))


def head_and_rest(data: bytes) -> tuple[bytes, bytes]:
    """Split a response after its headers."""
    head, separator, rest = data.partition(b"\r\n\r\n")
    assert separator, data
    return head, rest


def unchunked(data: bytes) -> tuple[bytes, bool]:
    """Return what chunks hold, and whether the last one has come."""
    body = b""
    while data:
        size, _, data = data.partition(b"\r\n")
        length = int(size, 16)
        body += data[:length]
        assert data[length : length + 2] == b"\r\n", data
        data = data[length + 2 :]
        if not length:
            assert not data, data
            return body, True
    return body, False
