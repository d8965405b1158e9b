"""Watches as a browser's EventSource uses them: it gives up for good on any status but 200."""

from raftkv.config import Limits
from raftkv.errors import Fenced, NoLeader, RaftKVError, RequestTimeout
from raftkv.kvstore.commands import compact, put
from raftkv.web.event_stream import PATIENCE_SECONDS
from tests.unit.web.api_test_case import ApiServer, parse_responses, request, unchunked
from tests.unit.web.stream_test_case import StreamTestCase, progress

EVENT_SOURCE = ("Accept: text/event-stream", "Cache-Control: no-cache")


class EventSourceTests(StreamTestCase):
    """A stream that cannot begin yet."""

    limits = Limits(max_watchers=1)

    def refuse(self, error: RaftKVError | None) -> None:
        """Make both nodes refuse reads and watches; ``None`` ends that."""
        self.each(lambda server: setattr(server.key_value, "refusal", error))

    def wait(self, seconds: float) -> None:
        """Let time pass in steps of a second."""
        self.each(lambda server: server.clock.pump([1.0] * round(seconds)))

    def test_waits_for_a_leader(self) -> None:
        """Without a leader the stream opens and waits, and begins as soon as there is one."""
        self.write(put(b"a", b"1"))
        for error in (NoLeader(), Fenced(), RequestTimeout("no answer in time", "not_applied")):
            self.each(ApiServer.hang_up)
            self.each(ApiServer.connect)
            self.refuse(error)
            self.assertEqual(self.open("/v1/watch?key=a", *EVENT_SOURCE), "")
            self.wait(5)
            self.assertEqual(self.told(), "")
            self.refuse(None)
            self.wait(1)
            self.assertEqual(self.told(), progress(1))
        self.write(put(b"a", b"2"))
        self.assertIn("id: 2", self.told())

    def test_resumes_where_it_was(self) -> None:
        """A stream that resumes during an election later sends the events since then."""
        self.write(put(b"a", b"1"), put(b"a", b"2"), put(b"a", b"3"))
        self.refuse(NoLeader())
        self.assertEqual(self.open("/v1/watch?key=a", *EVENT_SOURCE, "Last-Event-ID: 1"), "")
        self.refuse(None)
        self.wait(1)
        self.assertEqual([line for line in self.told().split("\n") if line[:2] == "id"], ["id: 1", "id: 2", "id: 3"])

    def test_waits_for_a_place(self) -> None:
        """Past the limit of watches, too, the stream opens and waits."""
        self.open("/v1/watch")
        first = [(server, server.connection) for server in self.servers]
        self.each(ApiServer.connect)
        self.assertEqual(self.open("/v1/watch", *EVENT_SOURCE), "")
        second = [server.connection for server in self.servers]
        for server, connection in first:
            server.connection = connection
            server.hang_up()
        self.wait(1)
        self.assertEqual(self.told(), progress(0))
        for server, other in zip(self.servers, second, strict=True):
            server.connection = other

    def test_patience(self) -> None:
        """After a while the stream ends: the browser comes back by itself, and a balancer may send it elsewhere."""
        self.refuse(NoLeader())
        self.open("/v1/watch", *EVENT_SOURCE)
        self.wait(PATIENCE_SECONDS - 1)
        self.assertEqual(self.told(), "")
        self.wait(2)
        self.assertEqual(self.told_last(), "")

    def test_client_goes(self) -> None:
        """If a client disconnects while its stream waits, no timer is left."""
        self.refuse(NoLeader())
        self.open("/v1/watch", *EVENT_SOURCE)
        self.each(ApiServer.hang_up)
        self.each(lambda server: self.assertEqual(server.clock.getDelayedCalls(), []))

    def test_server_stops(self) -> None:
        """A stopping server ends streams that wait, and those that come while it stops, as whole answers."""
        self.refuse(NoLeader())
        self.open("/v1/watch", *EVENT_SOURCE)
        connections = [server.connection for server in self.servers]
        self.each(ApiServer.connect)
        stopped = [server.site.drain() for server in self.servers]
        for server, connection in zip(self.servers, connections, strict=True):
            self.assertTrue(connection._tcp.value().endswith(b"0\r\n\r\n"))
            server.transport.clear()
        _, _, rest = self.send(request("GET", "/v1/watch", *EVENT_SOURCE)).partition(b"\r\n\r\n")
        self.assertEqual(unchunked(rest), (b"", True))
        self.check_that_nothing_is_left()
        for done in stopped:
            self.successResultOf(done)

    def test_errors_for_other_clients(self) -> None:
        """A client that asks for signs of life, as raftkv's own do, gets the error and can ask another node."""
        self.refuse(NoLeader())
        for query, *headers in (("", "Accept: */*"), ("?progress=5", "Accept: text/event-stream")):
            self.assert_refused(self.ask("GET", f"/v1/watch{query}", *headers), 503, "no_leader")
        self.assertEqual(self.ask("GET", "/v1/watch?poll=1", *EVENT_SOURCE).status, 503)
        self.assertEqual(self.ask("GET", "/v1/watch?key=", *EVENT_SOURCE).status, 400)

    def test_a_browser_may_ask_for_progress(self) -> None:
        """An EventSource is recognised by what browsers add, also if it asks for signs of life."""
        self.refuse(NoLeader())
        self.assertEqual(self.open("/v1/watch?progress=5", *EVENT_SOURCE), "")

    def test_compacted(self) -> None:
        """After a compaction the page gets one event. Its reconnection gets 204, which stops browsers."""
        self.write(*[put(b"a", b"")] * 5, compact(4))
        told = self.open("/v1/watch?key=a&from_revision=2", *EVENT_SOURCE)
        self.assertEqual(told, 'event: compacted\nid: compacted\ndata: {"compact_revision":4}\n\n')
        (answer,) = parse_responses(
            self.send(request("GET", "/v1/watch?key=a&from_revision=2", *EVENT_SOURCE, "Last-Event-ID: compacted"))
        )
        self.assertEqual((answer.status, answer.body), (204, b""))
        self.assertEqual(self.ask("GET", "/v1/elections/e/observe", "Last-Event-ID: compacted").status, 204)
