"""The short path for plain requests, compared with Klein's, and the batches of connections."""

from collections.abc import Callable
from random import Random
from typing import Any
from unittest import mock

from twisted.internet.protocol import connectionDone

from raftkv.config import Limits
from raftkv.errors import LeaseNotFound, NoLeader, OutcomeUnknown, SequenceReused
from raftkv.kvstore.commands import QUOTA_EXCEEDED, grant, in_session, put
from raftkv.web import http_api
from raftkv.web.http import http_server
from tests import marks
from tests.unit.web.api_test_case import ApiServer, ApiTestCase, Transport, parse_responses, request

GET, PUT = request("GET", "/v1/kv/a"), request("PUT", "/v1/kv/a", body=b"1")
KEYS = (b"a", b"b/c", b"b%2Fc", b"leased", b"%", b"%ff", b"\xff", "é".encode(), b'"\\', b"k" * 8, b"k" * 9, b"a#+", b"")
QUERIES = (b"?", b"?consistency=stale", b"?consistency=lease", b"?consistency=x", b"?revision=1", b"?ttl=5")
HEADERS = (
    *("Accept: application/octet-stream", "Accept: */*", 'If-Match: "1"', "If-None-Match: *", "X-Lock: l=1"),
    *("Origin: http://other", "Content-Encoding: gzip", "Content-Range: x", "X-Client-Id: c", "Authorization: x"),
)
RAW = "Accept: application/octet-stream"
SESSIONS = (*(("X-Client-Id: c", f"X-Request-Seq: {number}") for number in (0, 1, 2, "x")), ("X-Request-Seq: 3",))


class PlainKeyTests(ApiTestCase):
    """Requests after the first one of a connection."""

    limits = Limits(max_key_bytes=8)

    def setUp(self) -> None:
        super().setUp()
        self.send(PUT)

    def test_is_used(self) -> None:
        """Plain requests bypass the routes."""
        with mock.patch.object(self.direct.api, "serve") as serve:
            self.assertEqual([each.status for each in parse_responses(self.send(PUT + GET))], [200, 200])
        serve.assert_not_called()

    def test_python_client(self) -> None:
        """So do a put in a session and a read without JSON, with the responses of the route."""
        in_session = request("PUT", "/v1/kv/a%2Fb", *SESSIONS[1], body=b"\xff")
        reads = [request("GET", f"/v1/kv/a%2Fb{query}", RAW) for query in ("", "?consistency=stale")]
        reused = request("PUT", "/v1/kv/a", *SESSIONS[1], body=b"other")
        with mock.patch.object(self.direct.api, "serve") as serve:
            first, again, *values, refusal = parse_responses(self.send(b"".join((in_session * 2, *reads, reused))))
        serve.assert_not_called()
        self.assertEqual([first.json(), again.json()], [{"key": "a/b", "revision": 2}] * 2)
        self.assertEqual([each.body for each in values], [b"\xff"] * 2)
        self.assertEqual(refusal.error["code"], SequenceReused.code)

    @marks.long
    def test_same_as_the_route(self) -> None:
        """Responses, calls of the store and metrics are those of the route, for any request and outcome."""
        self.each(lambda server: server.key_value.apply(grant(1000), put(b"leased", b"", lease=1)))
        random = Random(1)

        def seldom(usual: Any, *others: Any) -> Any:
            return random.choice(others) if random.random() < 0.25 else usual

        for _ in range(600):
            method = seldom(random.choice(("GET", "PUT")), "HEAD", "DELETE", "POST")
            target = b"/v1/kv/" + random.choice(KEYS) + seldom(b"", *QUERIES)
            refusal, age = seldom(None, NoLeader(), OutcomeUnknown("lost")), seldom(0.0, None, 1.0101)
            results = seldom(None, [(QUOTA_EXCEEDED, "default", "max_keys", 1)])
            for server in self.servers:
                server.key_value.refusal, server.key_value.age, server.key_value.results = refusal, age, results
            headers, body = seldom((), *zip(HEADERS), *SESSIONS), seldom(None, b"v", b"\xff")
            self.assertTrue(self.send(request(method, target, *headers, body=body)))
        ours, theirs = (
            (each.key_value.commands, each.key_value.consistencies, [*each.api.metrics.collect()])
            for each in self.servers
        )
        self.assertEqual(ours, theirs)

    def test_stopping(self) -> None:
        """A stopping server announces that it closes the connection."""
        self.each(lambda server: setattr(server.site, "is_stopping", True))
        self.assertIn(b"Connection: close", self.send(GET))
        self.assertTrue(self.direct.transport.disconnecting)

    def test_late_outcomes(self) -> None:
        """A repeated outcome does not answer the next request, and nothing is sent after a disconnect."""
        server = self.direct
        server.key_value.holds = True
        server.connection.dataReceived(PUT + GET)
        server.key_value.waiting[0]()
        server.key_value.waiting[0]()
        server.hang_up()
        server.key_value.waiting[1]()
        self.assertEqual([each.json() for each in parse_responses(server.received())], [{"key": "a", "revision": 2}])

    def test_internal_error(self) -> None:
        """An error of the program is logged, and answered with 500."""
        self.each(lambda server: setattr(server.key_value, "write", lambda *_, **__: 1 // 0))
        self.assertEqual([each.status for each in parse_responses(self.send(PUT + GET))], [500, 200])
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 2)


class CombinedPutTests(ApiTestCase):
    """Puts that arrive on several connections in one iteration of the reactor."""

    def setUp(self) -> None:
        super().setUp()
        self.calls: list[Callable[[], None]] = []
        for module in (http_api, http_server):
            self.patch(module, "reactor_calls", lambda _: mock.Mock(after_events=self.calls.append))
        self.serve(Limits())

    def serve(self, limits: Limits) -> None:
        self.direct = ApiServer(uses_direct_path=True, limits=limits)
        self.connections = [self.direct.site.buildProtocol(None) for _ in range(3)]
        for each in self.connections:
            each.makeConnection(Transport())
            each.dataReceived(GET)
            each.transport.clear()
        store = self.direct.key_value
        self.write = store.write = mock.Mock(wraps=store.write)

    def put(self, *values: bytes) -> None:
        for each, key, value in zip(self.connections, "abc", values, strict=True):
            each.dataReceived(self.request(key, value))

    def request(self, key: str, value: bytes) -> bytes:
        return request("PUT", f"/v1/kv/{key}", body=value)

    def responses(self) -> list[Any]:
        return [found for each in self.connections for found in parse_responses(each.transport.value())]

    def sizes(self) -> list[int]:
        return [len(call.args[0]) for call in self.write.call_args_list]

    def test_one_write(self) -> None:
        """They share a write, and each gets its own result, also if another client has disconnected."""
        self.put(b"1", b"2", b"3")
        self.connections[1].connectionLost(connectionDone)
        self.calls.pop()()
        self.assertEqual((self.sizes(), self.calls), ([3], []))
        self.assertEqual([[*each.json().values()] for each in self.responses()], [["a", 1], ["c", 3]])

    def test_bounds(self) -> None:
        """A large value is written at once, and a write stays within the limits of an entry and of pending writes."""
        for name in ("max_batch_commands", "max_batch_bytes", "max_pending_writes", "max_pending_bytes"):
            self.serve(Limits(**{name: 1}))
            self.put(b"1", b"2" * 5000, b"3")
            self.assertEqual(self.sizes(), [1])
            self.calls.pop()()
            self.assertEqual(self.sizes(), [1, 1, 1], name)
            self.assertEqual([each.status for each in self.responses()], [200] * 3)

    def test_internal_error(self) -> None:
        """After an error of the program, each put is answered with 500."""
        self.write.side_effect = ZeroDivisionError
        self.put(b"1", b"2", b"3")
        self.calls.pop()()
        self.assertEqual([each.status for each in self.responses()], [500] * 3)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 3)


class CombinedSetTests(CombinedPutTests):
    """The same for ``POST /set``, which Klein dispatches to its handler."""

    def request(self, key: str, value: bytes) -> bytes:
        return request("POST", "/set", body=b'{"key": "%b", "value": "%b"}' % (key.encode(), value))

    def test_own_outcomes(self) -> None:
        """A lease, a session and a refusal concern only their own request."""
        self.direct.key_value.apply(in_session(b"c", 1, put(b"x", b"")))
        with_ttl, with_lease = (b'{"key": "a", "value": "", %b}' % each for each in (b'"ttl": 5', b'"lease": 9'))
        self.connections[0].dataReceived(request("POST", "/set", body=with_lease))
        self.connections[1].dataReceived(request("POST", "/set", *SESSIONS[1], body=with_ttl))
        self.connections[2].dataReceived(request("POST", "/set", body=with_ttl))
        self.calls.pop()()
        missing, reused, written = self.responses()
        self.assertEqual((missing.error["code"], reused.error["code"]), (LeaseNotFound.code, SequenceReused.code))
        self.assertEqual((self.sizes(), written.json()), ([3], {"key": "a", "revision": 2, "lease": 1}))
