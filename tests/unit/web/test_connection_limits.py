"""Limits on the memory and reactor time that one client can use; through both servers (B70)."""

from twisted.logger import LogEvent, globalLogPublisher

from raftkv.web.http.http_connection import MAX_KLEIN_REQUESTS
from raftkv.web.http.http_server import SWEEP_SECONDS
from raftkv.web.json_documents import MAX_STRUCTURE_BYTES
from tests import marks
from tests.unit.web.api_test_case import GET_STATUS, ApiServer, ApiTestCase, parse_responses, request

KIB = 1024
MIB = 1024 * KIB
GET_RAW = request("GET", "/v1/kv/a", "Accept: application/octet-stream")


class UnreadAnswerTests(ApiTestCase):
    """Clients that ask and do not read."""

    def setUp(self) -> None:
        super().setUp()
        self.configure(max_unread_bytes=3 * MIB)
        self.put_a_mebibyte()

    def put_a_mebibyte(self) -> None:
        self.send(request("PUT", "/v1/kv/a", body=b"\x01" * MIB))

    def connect_with_little_room(self) -> None:
        self.each(lambda server: server.connect(room_bytes=64 * KIB))

    def test_pipelined_answers_are_made_as_they_are_read(self) -> None:
        """A few bytes that ask for a gigabyte get one answer at a time, each once the one before has been read."""
        self.connect_with_little_room()
        received = self.send(GET_RAW * 1000)
        for _ in range(3):
            (answer,) = parse_responses(received)
            self.assertEqual(len(answer.body), MIB)
            self.each(lambda server: server.connection.resumeProducing())
            received = self.received()

    def test_who_has_not_read_for_longest_is_dropped(self) -> None:
        """Unread responses have a common limit. Past it, the connection that has not read for longest is dropped."""
        events: list[str] = []

        def observe(event: LogEvent) -> None:
            events.append(event.get("log_format") or "")

        globalLogPublisher.addObserver(observe)
        self.addCleanup(globalLogPublisher.removeObserver, observe)
        transports = []
        for _ in range(4):
            self.connect_with_little_room()
            self.send(GET_RAW)
            transports.append([server.transport for server in self.servers])
        for server in range(2):
            # Each answer has a head, so that three of them are already too much.
            self.assertEqual([row[server].aborted for row in transports], [True, True, False, False])
        self.each(lambda server: server.clock.advance(SWEEP_SECONDS))
        self.assertEqual(sum("dropped {count}" in event for event in events), 2)

    @marks.long
    def test_what_was_read_counts_no_more(self) -> None:
        """Clients that read keep being served, however much it is."""
        for _ in range(10):
            self.connect_with_little_room()
            self.send(GET_RAW)
            self.each(lambda server: server.connection.resumeProducing())
            self.each(lambda server: self.assertFalse(server.transport.aborted))
            self.each(lambda server: self.assertEqual(server.site.unread.total_bytes, 0))

    def test_who_has_gone_counts_no_more(self) -> None:
        """Answers to a client that has gone are forgotten."""
        self.connect_with_little_room()
        self.send(GET_RAW)
        self.each(lambda server: self.assertGreater(server.site.unread.total_bytes, MIB))
        self.each(ApiServer.hang_up)
        self.each(lambda server: self.assertEqual(server.site.unread.total_bytes, 0))


class UnservedRequestTests(ApiTestCase):
    """The memory for requests that are not served yet."""

    def setUp(self) -> None:
        super().setUp()
        self.configure(max_buffered_body_bytes=1000)

    def test_heads_count(self) -> None:
        """Heads that are not complete count like bodies."""
        self.send(b"GET /" + b"x" * 595)
        self.each(ApiServer.connect)
        (answer,) = parse_responses(self.send(b"GET /" + b"x" * 396))
        self.assert_refused(answer, 429, "overloaded", "limits.maxBufferedBodyBytes", "1000")
        self.each(lambda server: self.assertEqual(server.site._buffered_bytes, 600))

    def test_pipelined_requests_count(self) -> None:
        """Pipelined requests count too. Past the limit, the connection closes after the present response."""
        self.each(lambda server: setattr(server.key_value, "holds", True))
        get = request("GET", "/get?key=a")
        self.send(get + b"x" * 600)
        self.each(ApiServer.connect)
        self.assertEqual(self.send(get + b"y" * 401), b"")
        self.each(lambda server: self.assertEqual(server.site._buffered_bytes, 600))
        self.send(b"z" * 1000)
        self.each(lambda server: server.key_value.let_through())
        (answer,) = parse_responses(self.received())
        self.assertEqual((answer.status, answer.headers[b"Connection"]), (404, b"close"))
        # Closing with unread input would reset the connection, and lose the response.
        self.each(lambda server: self.assertFalse(server.transport.disconnecting))
        self.each(lambda server: server.clock.pump([SWEEP_SECONDS] * 3))
        self.each(lambda server: self.assertTrue(server.transport.disconnecting))

    def test_served_requests_leave_nothing(self) -> None:
        """A connection that waits for its next request holds nothing of the last one."""
        self.configure()
        self.send(request("PUT", "/v1/kv/a", "X-Padding: " + "x" * 2000, body=b"x" * 60_000))
        for server in self.servers:
            connection = server.connection
            self.assertEqual((connection._buffer, connection._body, dict(connection._head.headers)), (b"", None, {}))

    def test_bodies_without_a_meaning_are_not_kept(self) -> None:
        """The body of a read is forgotten while the read waits for its leader."""
        self.configure()
        self.each(lambda server: setattr(server.key_value, "holds", True))
        self.send(request("GET", "/get?key=a", body=b"x" * 100_000))
        exchange = self.direct.connection._exchange
        self.assertEqual(exchange.body if exchange is not None else None, b"")


class TurnTests(ApiTestCase):
    """One connection does not keep the reactor for itself."""

    def test_slow_requests_take_turns(self) -> None:
        """Of many pipelined requests without the fast server a few are served, and the rest after everyone else."""
        self.each(lambda server: server.connection.dataReceived(GET_STATUS * (2 * MAX_KLEIN_REQUESTS + 1)))
        self.assertEqual(len(parse_responses(self.received())), MAX_KLEIN_REQUESTS)
        self.each(lambda server: server.clock.advance(0))
        self.assertEqual(len(parse_responses(self.received())), MAX_KLEIN_REQUESTS + 1)
        self.each(lambda server: self.assertEqual(len(server.transport.writes), 3))
        self.each(lambda server: self.assertEqual(server.site._buffered_bytes, 0))

    def test_turn_of_a_client_that_has_gone(self) -> None:
        """The turn of a client that has disconnected is cancelled."""
        self.each(lambda server: server.connection.dataReceived(GET_STATUS * 100))
        self.each(lambda server: self.assertEqual(len(server.clock.getDelayedCalls()), 2))
        self.each(ApiServer.hang_up)
        self.each(lambda server: self.assertEqual(server.clock.getDelayedCalls(), []))

    @marks.long
    def test_documents_full_of_structure(self) -> None:
        """A document of millions of lists, objects, numbers or names is refused before it is parsed."""
        count = MAX_STRUCTURE_BYTES
        for filling in (b"[]", b"{}", b"1", b'""', b'"\\\\"', b'"a":1', b"  "):
            body = b'{"key":[' + b",".join([filling] * count) + b'],"key":"a","value":"b"}'
            self.assert_refused(self.ask("POST", "/set", body=body), 413, "too_large", str(MAX_STRUCTURE_BYTES))

    def test_large_strings_are_no_structure(self) -> None:
        """However many brackets, quotes and backslashes a value has, it is one value."""
        for piece, value in (("[]{},:1", "[]{},:1"), ('\\"', '"'), ("\\\\", "\\"), ('\\\\\\"[', '\\"[')):
            body = ('{"key":"a","value":"%s"}' % (piece * 100_000)).encode()
            self.ask_json("POST", "/set", body=body)
            self.assertEqual(self.ask_json("GET", "/get?key=a")["value"], value * 100_000)
