"""Internal errors, disconnecting clients, and the log; on both servers."""

import json
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from raftkv.errors import InvariantViolation, StorageError
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.http.exchange import JSON, Exchange, HttpResponse
from raftkv.web.http.http_connection import HttpConnection
from tests.unit.web.api_test_case import GET_STATUS, ApiServer, ApiTestCase, request

GET = b"GET /get?key=a HTTP/1.1\r\nHost: x\r\n\r\n"


def broken(error: BaseException) -> Callable[..., Any]:
    """Return a function that raises."""

    def fail(*arguments: object, **more: object) -> None:
        raise error

    return fail


class InternalErrorTests(ApiTestCase):
    """Internal errors."""

    def test_store_that_raises(self) -> None:
        """A fault in the store is 500 without its details, which are in the log; the connection lives on."""
        for name in ("barrier", "get"):
            self.each(lambda server, name=name: setattr(server.key_value, name, broken(KeyError("our secret"))))
            refused = self.ask("GET", "/get?key=a")
            self.assert_refused(refused, 500, "internal")
            self.assertNotIn(b"secret", refused.body)
            self.assertEqual(refused.error["outcome"], "not_applied")
            self.assertEqual(len(self.flushLoggedErrors(KeyError)), 2)
        self.assertIn(b"200 OK", self.send(GET_STATUS))

    def test_write_that_raises(self) -> None:
        """A fault in a write leaves its outcome unknown."""
        self.each(lambda server: setattr(server.key_value, "write", broken(KeyError("x"))))
        self.assertEqual(self.ask("PUT", "/v1/kv/a", body=b"x").error["outcome"], "unknown")
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 2)

    def test_strange_results(self) -> None:
        """A result of the wrong shape is a fault like any other."""
        self.each(lambda server: setattr(server.key_value, "results", []))
        self.assert_refused(self.ask("PUT", "/v1/kv/a", body=b"x"), 500, "internal")
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 2)

    def test_node_that_raises(self) -> None:
        """A fault in the node is one request's matter too."""
        self.each(lambda server: setattr(server.node, "status", broken(KeyError("x"))))
        for path in ("/v1/status", "/metrics"):
            self.assert_refused(self.ask("GET", path), 500, "internal")
        for server in self.servers:
            server.node.cluster_result = Deferred()
            server.node.cluster_result.errback(KeyError("x"))
        self.assert_refused(self.ask("GET", "/v1/cluster"), 500, "internal")
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 6)

    def test_fault_outside_of_any_route(self) -> None:
        """A fault before a route is found is 500 in JSON as well, not Twisted's page with a traceback."""
        self.each(lambda server: setattr(server.api, "refuse", broken(KeyError("x"))))
        self.each(lambda server: setattr(server.site.resource, "render", broken(KeyError("secret"))))
        refused = self.ask("GET", "/nope")
        self.assert_refused(refused, 500, "internal")
        self.assertNotIn(b"secret", refused.body)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 2)
        self.each(lambda server: self.assertTrue(server.transport.disconnecting))

    def test_what_stops_a_node_goes_on(self) -> None:
        """An error that stops the node is answered, logged, and passed on to the caller."""
        for error in (InvariantViolation("two leaders"), StorageError("fdatasync", "log", "EIO")):
            self.each(ApiServer.connect)
            self.each(lambda server: setattr(server.key_value, "holds", True))
            self.send(GET)
            for server in self.servers:
                server.key_value.state = broken(error)  # type: ignore[method-assign]
                with self.assertRaises(type(error)):
                    server.key_value.let_through()
            self.assertIn(b"500 Internal Server Error", self.received())
            self.assertEqual(len(self.flushLoggedErrors(type(error))), 2)

    def test_violation_seen_by_a_request(self) -> None:
        """A status that the state machine cannot have answered stops the node."""
        self.each(lambda server: setattr(server.key_value, "holds", True))
        self.send(request("PUT", "/v1/kv/a", body=b"x"))
        for server in self.servers:
            server.key_value.results = [(99,)]
            with self.assertRaises(InvariantViolation):
                server.key_value.let_through()
        self.assertIn(b"500 Internal Server Error", self.received())
        self.assertEqual(len(self.flushLoggedErrors(InvariantViolation)), 2)


class DisconnectTests(ApiTestCase):
    """Clients that go away before their answer."""

    def test_answer_that_nobody_waits_for(self) -> None:
        """A client that goes away breaks nothing: its write happens, its answer goes nowhere."""
        for data in (request("PUT", "/v1/kv/a", body=b"x"), GET, request("DELETE", "/delete?key=a")):
            self.each(ApiServer.connect)
            self.each(lambda server: setattr(server.key_value, "holds", True))
            self.send(data + GET)
            self.each(ApiServer.hang_up)
            self.each(lambda server: server.key_value.let_through())
            self.assertEqual(self.received(), b"")
        self.assertEqual(len(self.direct.key_value.commands), 2)

    def test_klein(self) -> None:
        """The same holds for what only Klein serves."""
        results = []
        for server in self.servers:
            server.node.cluster_result = Deferred()
            results.append(server.node.cluster_result)
        self.send(b"GET /v1/cluster HTTP/1.1\r\nHost: x\r\n\r\n")
        self.each(ApiServer.hang_up)
        for result in results:
            result.callback({"members": []})
        self.assertEqual(self.received(), b"")
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_half_a_request(self) -> None:
        """A client may go away at any byte of its request."""
        data = request("PUT", "/v1/kv/a", "Transfer-Encoding: chunked") + b"1\r\nx\r\n0\r\n\r\n"
        for length in range(len(data)):
            self.each(ApiServer.connect)
            self.send(data[:length])
            self.each(ApiServer.hang_up)
        self.each(lambda server: self.assertEqual(server.key_value.commands, []))


class ExchangeTests(ApiTestCase):
    """One request, one answer."""

    def test_only_the_first_answer_counts(self) -> None:
        """A second answer is dropped and logged: the client would take it for that to its next request."""
        sent: list[HttpResponse] = []
        events: list[Any] = []
        self.patch(Exchange, "_log", Logger(observer=events.append))
        exchange = Exchange(b"GET", b"/", b"", {}, b"", 0.0, sent.append, ConnectionFacts())
        first = HttpResponse(200, JSON, b"1")
        exchange.answer(first)
        exchange.answer(HttpResponse(200, JSON, b"2"))
        self.assertEqual(sent, [first])
        self.assertEqual([event["log_level"].name for event in events], ["error"])
        self.assertTrue(exchange.is_answered)


class AccessLogTests(ApiTestCase):
    """``httpAccessLog``."""

    def test_off_and_on(self) -> None:
        """The access log is the same on both servers, can be switched off, and never has headers (B71)."""
        for is_on in (False, True):
            self.configure(access_log=is_on)
            logged: list[list[Any]] = []
            for server in self.servers:
                events: list[Any] = []
                self.patch(HttpConnection, "_log", Logger(observer=events.append))
                server.connection.dataReceived(
                    b"GET /get?key=a HTTP/1.1\r\nHost: x\r\nAuthorization: secret\r\n\r\n" + GET_STATUS + b"bad\r\n\r\n"
                )
                logged.append([event["log_format"].format(**event) for event in events])
            self.assertEqual(logged[0], logged[1])
            self.received()
            if not is_on:
                self.assertEqual(logged[0], [])
        first, second, third = logged[0]
        self.assertIn("GET /get?key=a 404", first)
        self.assertIn("GET /v1/status 200", second)
        self.assertIn(" 400 ", third)
        self.assertNotIn("secret", json.dumps(logged))

    def test_one_line_for_each_request(self) -> None:
        """The target of a request can neither end a line of the log nor control a terminal."""
        self.configure(access_log=True)
        events: list[Any] = []
        self.patch(HttpConnection, "_log", Logger(observer=events.append))
        for character in ("\x85", "\u2028", "\x9b", "é"):
            self.ask("GET", f"/v1/kv/{character}".encode())
        for event in events:
            self.assertRegex(event["log_format"].format(**event), r"\A[ -~]+\Z")
