"""gRPC on the HTTP port, with ``h2`` as the peer (B107)."""

from random import Random

from twisted.logger import capturedLogs, formatEvent

from raftkv.etcd.etcd_errors import EtcdError
from raftkv.etcd.etcd_messages import MESSAGES
from raftkv.etcd.response_memory import SizedResponse
from raftkv.kvstore import commands
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.http.http_server import FAREWELL_SECONDS
from raftkv.web.http2.http2_frames import MAX_31_BITS, PREFACE
from tests import marks
from tests.unit.web.api_test_case import WatchApiTestCase
from tests.unit.web.grpc_test_case import PUT, RANGE, WATCH, GrpcTestCase, H2Client, message, request_headers


class HandOverTests(GrpcTestCase):
    """From HTTP/1.1 to HTTP/2."""

    def test_byte_by_byte(self) -> None:
        """The preface and a request may arrive in any pieces, with padding, priority and CONTINUATION."""
        client = self.connect(greets=False)
        client.h2.send_headers(1, request_headers(PUT, {"long": "~" * 11000}))
        client.h2.send_headers(3, request_headers(PUT), priority_weight=7)
        for number in (1, 3):
            client.h2.send_data(number, message(PUT, key=b"%d" % number), pad_length=9)
            client.h2.end_stream(number)
        for byte in client.h2.data_to_send():
            client.connection.dataReceived(bytes([byte]))
        self.assertEqual([call.requests[0].key for call in self.calls], [b"1", b"3"])

    def test_only_at_the_start(self) -> None:
        """After a request, the preface is an error: a proxy that shares the connection expects HTTP/1.1."""
        client = self.connect(greets=False)
        client.connection.dataReceived(b"GET /get?key=a HTTP/1.1\r\nHost: localhost\r\n\r\n")
        client.connection.dataReceived(PREFACE)
        self.assertIn(b"HTTP/1.1 400", client.transport.value())

    def test_switched_off(self) -> None:
        """Without etcd's API, the port does not speak HTTP/2."""
        self.server.api.etcd = None
        client = self.connect(greets=False)
        client.connection.dataReceived(PREFACE)
        self.assertIn(b"HTTP/1.1 400", client.transport.value())


class CallTests(GrpcTestCase):
    """Calls with one request."""

    def test_responses_share_a_write(self) -> None:
        """Responses may come in any order, and those of one turn are sent together."""
        streams = [self.client.call(PUT, lease=number) for number in range(3)]
        self.client.transport.writes.clear()
        for call in reversed(self.calls):
            call.reply({"header": {"revision": call.requests[0].lease}})
        self.client.exchange()
        self.assertEqual([stream.responses()[0].header.revision for stream in streams], [0, 1, 2])
        self.assertEqual(len(self.client.transport.writes), 1)

    def test_metadata(self) -> None:
        """Each call has its own token and leader requirement, and the certificate of its connection."""
        client = self.connect(greets=False)
        facts = client.transport.connection_facts = ConnectionFacts(user_names=("dns:a",))
        for headers in ({"token": "a"}, {}, {"hasleader": "true"}, {"authorization": "b"}):
            client.call(PUT, headers)
        self.assertEqual(
            [(call.context.token, call.context.requires_leader, call.context.peer) for call in self.calls],
            [(b"a", False, facts), (b"", False, facts), (b"", True, facts), (b"b", False, facts)],
        )

    def test_error_text(self) -> None:
        """Any text of an error arrives as text; a long one is cut."""
        for text in ("50%41 ü\r\nx: y", "😀" * 9000):
            stream = self.client.call(PUT)
            self.calls[-1].reply(EtcdError(9, text))
            self.client.exchange()
            self.assertEqual(stream.status, (9, text[:500]))

    def test_refused(self) -> None:
        """An invalid call gets its status without reaching the API, and the connection continues."""
        valid = message(PUT, key=b"k")
        for headers, data, http_status, code in [
            ({":path": "/etcdserverpb.KV/Other"}, valid, "200", 12),
            ({"origin": "http://x"}, valid, "200", 7),
            ({"content-type": "application/json"}, valid, "415", 3),
            ({"content-type": "application/grpc-web"}, valid, "415", 3),
            ({":method": "GET"}, b"", "415", 3),
            ({"grpc-encoding": "gzip"}, b"\x01" + valid[1:], "200", 12),
            *(({}, bad, "200", 13) for bad in (b"", valid[:-1], valid * 2, b"\0\0\0\0\x01\xff")),
        ]:
            stream = self.client.send(self.client.open(PUT, headers), data, ends=True)
            self.assertEqual((stream.headers[":status"], stream.status[0]), (http_status, code), (headers, data))
        self.assertEqual(self.calls, [])
        self.assert_serves(self.client)

    def test_method_with_a_fallback(self) -> None:
        """It is refused after its request, since a proxy that is still sending would cancel the call instead.
        Another unknown method is refused at once: its client may wait for a response before it ends the request."""
        path = "/grpc.health.v1.Health/Watch"
        stream = self.client.send(self.client.open(path), message(PUT, key=b"k"))
        self.assertIsNone(stream.status)
        self.assertEqual(self.client.send(stream, b"", ends=True).status[0], 12)
        self.assertEqual(self.client.send(self.client.open(path), bytes(16 * 1024)).status[0], 12)
        self.assertEqual(self.client.send(self.client.open("/other.Service/Chat"), b"\0").status[0], 12)
        self.assertEqual(self.server.site._buffered_bytes, 0)

    def test_deadline(self) -> None:
        """When the client's deadline has passed, the call is cancelled and has status 4."""
        stream = self.client.call(PUT, {"grpc-timeout": "1500m"})
        self.wait(1)
        self.assertIsNone(stream.status)
        self.wait(1)
        self.assertEqual((stream.status, self.calls[0].events), ((4, "context deadline exceeded"), ["close"]))

    def test_cancelled(self) -> None:
        """A reset cancels its call, and a lost connection all others."""
        self.client.h2.reset_stream(self.client.call(PUT).number)
        self.client.call(WATCH)
        self.assertEqual([call.events for call in self.calls], [["close"], []])
        self.client.hang_up()
        self.assertEqual([call.events for call in self.calls], [["close"], ["close"]])

    def test_invalid_response(self) -> None:
        """A response that cannot be encoded fails its call, and not the state machine that has caused it."""
        stream = self.client.call(PUT)
        self.calls[0].reply({"unknown": 1})
        self.client.exchange()
        self.assertEqual((stream.status[0], len(self.flushLoggedErrors(ValueError))), (13, 1))

    def test_reported(self) -> None:
        """Calls appear in the access log and in the metrics, and unknown paths do not become labels."""
        self.configure(access_log=True)
        with capturedLogs() as logs:
            self.assert_serves(self.client)
            self.client.call(PUT, {":path": "/x"})
        self.assertIn(f"POST {PUT} 200", formatEvent(logs[0]))
        labels = [sample.labels for family in self.server.api.metrics.collect() for sample in family.samples]
        self.assertEqual({each["route"] for each in labels if "route" in each}, {PUT, "other"})

    def test_cancelled_calls_are_counted(self) -> None:
        """A call that its client resets counts as 504 at its deadline, and otherwise as 499."""
        streams = [self.client.call(PUT, {"grpc-timeout": timeout}) for timeout in ("101m", "101m", "5S")]
        self.server.clock.advance(0.1)
        for stream in streams:
            self.client.h2.reset_stream(stream.number)
        self.client.exchange()
        samples = [sample for family in self.server.api.metrics.collect() for sample in family.samples]
        self.assertEqual(
            {each.labels["status"]: each.value for each in samples if "status" in each.labels}, {"504": 2, "499": 1}
        )

    def test_health_checks(self) -> None:
        """A proxy checks the health over HTTP/2, with any reading method; other routes are not served."""

        def ask(method: str, path: str) -> tuple[str, bytes]:
            stream = self.client.open(path, {":method": method, "content-type": "text/plain"})
            self.client.send(stream, b"", ends=True)
            return stream.headers[":status"], stream.data

        self.assertEqual(ask("GET", "/health?serializable=true"), ("200", b'{"health":"true","reason":""}\n'))
        self.assertEqual([ask("HEAD", "/livez"), ask("GET", "/v1/status")], [("200", b""), ("415", b"")])
        self.server.node.ready = (False, "no leader")
        self.assertEqual({ask(method, "/health/ready")[0] for method in ("GET", "HEAD", "OPTIONS")}, {"503"})
        self.assertEqual(self.client.h2.open_outbound_streams, 0)
        self.assert_serves(self.client)

    def test_long_response(self) -> None:
        """Many records are encoded over several turns, also within a transaction."""
        fields = {"succeeded": True, "responses": [{"response_range": {"kvs": [{"key": b"k" * 200}] * 1000}}] * 2}
        stream = self.client.call("/etcdserverpb.KV/Txn")
        self.calls[0].reply(fields)
        self.assertTrue(0 < self.server.site.unread.total_bytes < 100_000)
        self.client.exchange()
        self.assertEqual(stream.responses(), [MESSAGES["TxnResponse"].create(**fields)])
        self.assertEqual(self.server.site.unread.total_bytes, 0)

    def test_reserved_until_encoded(self) -> None:
        """Other reads cannot take the memory for the rest of a response."""
        self.client.call(RANGE)
        self.calls[0].reply(SizedResponse({"kvs": [{"value": bytes(1000)}] * 1000}, 1_100_000))
        unread_bytes = self.server.site.unread.total_bytes
        self.assertEqual((unread_bytes < 500_000, self.api.memory.reserved_bytes + unread_bytes), (True, 1_100_000))
        self.client.exchange()
        self.assertEqual(self.api.memory.reserved_bytes, 0)

    def test_too_long_response(self) -> None:
        """A range is refused when it reaches ``limits.maxUnreadBytes``, and the connection continues."""
        self.configure(max_unread_bytes=2**22)
        stream = self.client.call(RANGE)
        self.calls[0].reply({"kvs": [{"value": bytes(10**6)}] * 100})
        self.assert_serves(self.client)
        self.assertEqual((stream.status[0], self.server.site.unread.total_bytes), (8, 0))

    def test_larger_than_the_windows(self) -> None:
        """A request may be larger than the windows that the server announces."""
        self.configure(max_value_bytes=5_000_000)
        self.client.call(PUT, value=b"v" * 5_000_000)
        self.assertEqual(len(self.calls[0].requests[0].value), 5_000_000)


class StreamTests(GrpcTestCase):
    """Streams and flow control."""

    def test_both_directions(self) -> None:
        """Messages are independent of frames, and responses continue after the last request."""
        data = b"".join(message(WATCH, cancel_request={"watch_id": number}) for number in (1, 2, 3))
        stream = self.client.send(self.client.open(WATCH), data[:11])
        self.client.send(stream, data[11:], ends=True)
        (call,) = self.calls
        self.assertEqual([request.cancel_request.watch_id for request in call.requests], [1, 2, 3])
        call.reply.send({"watch_id": 7})
        call.reply.end(EtcdError(14, "gone"))
        self.client.exchange()
        self.assertEqual((stream.responses()[0].watch_id, stream.status), (7, (14, "gone")))
        self.assertEqual(call.events, ["half_close"])

    def test_back_pressure(self) -> None:
        """A closed window or a full transport pauses a watch until its queue is sent."""
        for window_bytes, room_bytes in ((0, 2**62), (2**30, 1000)):
            client = self.connect(room_bytes)
            client.h2.increment_flow_control_window(2**30)
            client.set_window(window_bytes)
            stream, call, count = client.call(WATCH), self.calls[-1], 1
            while call.reply.send({"cancel_reason": "x" * 10_000}):
                self.server.clock.advance(0)
                count += 1
                self.assertLess(count, 25)
            self.wait(1)
            self.assertEqual(call.events, [])
            client.set_window(2**30)
            self.assertEqual((call.events, len(stream.responses())), (["resume"], count))

    def test_small_response_passes(self) -> None:
        """A small response does not wait for the end of a large one."""
        large, small = self.client.call(RANGE), self.client.call(PUT)
        self.client.opens_windows = False
        self.calls[0].reply({"kvs": [{"value": bytes(10**6)}]})
        self.calls[1].reply({})
        self.client.exchange()
        self.assertEqual((large.status, small.status), (None, (0, "")))

    @marks.long
    def test_random_windows(self) -> None:
        """Under changing windows, also negative ones, and resets, every other stream gets its messages in order."""
        for seed in range(10):
            random, client = Random(seed), self.connect(20_000)
            client.opens_windows = False
            watches = [(client.call(WATCH), self.calls[-1], []) for _ in range(6)]
            for step in range(100):
                stream, call, sent = random.choice(watches)
                sent.append(str(step) * random.choice((0, 1, 50, 8190, 20_000)))
                call.reply.send({"cancel_reason": sent[-1]})
                client.h2.increment_flow_control_window(random.randint(1, 30_000), random.choice((None, stream.number)))
                if step % 40 == 39:
                    client.h2.reset_stream(watches.pop()[0].number)
                if random.random() < 0.3:
                    client.set_window(random.choice((0, 10, 70_000)))
            for _, call, _ in watches:
                call.reply.end(None)
            client.h2.increment_flow_control_window(2**30)
            client.set_window(2**30)
            for stream, _, sent in watches:
                self.assertEqual([each.cancel_reason for each in stream.responses()], sent)
                self.assertEqual(stream.status, (0, ""))


class StopTests(GrpcTestCase):
    """The server stops."""

    ANNOUNCEMENT = (MAX_31_BITS, 0, "the node is stopping")

    def test_calls_in_progress(self) -> None:
        """A write is answered, and watches and waiting locks end with 14."""
        put, *waiting = (self.client.call(path) for path in (PUT, WATCH, "/v3lockpb.Lock/Lock"))
        drained = self.server.site.drain()
        self.server.clock.advance(FAREWELL_SECONDS)
        self.client.exchange()
        self.assertEqual([stream.status[0] for stream in waiting], [14, 14])
        self.assertEqual([call.events for call in self.calls], [[], ["close"], ["close"]])
        self.wait(2)
        self.assertFalse(self.client.transport.disconnecting)
        self.calls[0].reply({})
        self.wait(2)
        self.assertEqual((put.status, self.client.transport.disconnecting), ((0, ""), True))
        self.client.hang_up()
        self.successResultOf(drained)

    def test_calls_on_their_way(self) -> None:
        """Calls that cross the announcement get a status. grpcio would wait forever for a stream that is discarded."""
        new = self.connect(greets=False)
        self.server.site.drain()
        new.exchange()
        self.server.clock.advance(FAREWELL_SECONDS)
        for client in (self.client, new):
            waiting = client.open(WATCH), client.call("/v3lockpb.Lock/Lock")
            self.assertEqual(self.calls, [])  # so a refused client does not hold the lock
            put = client.call(PUT)
            self.assertEqual(client.goaway, self.ANNOUNCEMENT)
            self.calls.pop().reply({})
            client.exchange()
            self.assertEqual([stream.status[0] for stream in (*waiting, put)], [14, 14, 0])
        self.wait(2)
        for client in (self.client, new):
            client.exchange()
            self.assertEqual((client.goaway, client.transport.disconnecting), (self.ANNOUNCEMENT, True))

    def test_quiet_connection(self) -> None:
        """A connection with only a watch does not delay the stop."""
        self.client.call(WATCH)
        self.wait(2)
        self.server.site.drain()
        for seconds, is_closing in ((0, False), (FAREWELL_SECONDS, True)):
            self.server.clock.advance(seconds)
            self.client.exchange()
            self.assertEqual((self.client.goaway, self.client.transport.disconnecting), (self.ANNOUNCEMENT, is_closing))


class SharedEventTests(WatchApiTestCase):
    """Events that are encoded once for all watches."""

    def test_same_bytes(self) -> None:
        """Each watch gets a message for each revision, like a watch with ``fragment``, which encodes its own."""
        client = H2Client(self.direct, 2**62)
        shared, own = client.open(WATCH), client.open(WATCH)
        for stream in (shared, own):
            for options in ({}, {"prev_kv": True}, {"watch_id": 300}, {"range_end": b""}):
                create = {"key": b"a", "range_end": b"z", "fragment": stream is own, **options}
                client.send(stream, message(WATCH, create_request=create))
        self.write(commands.put(b"a", b"1"))
        self.write(commands.put(b"b", b"2"), commands.put(b"a", b"3"), commands.delete_range(b"a", b"z"))
        client.exchange()
        self.assertEqual(shared.data, own.data)
        found = [(each.header.revision, len(each.events)) for each in shared.responses() if each.watch_id == 300]
        self.assertEqual(found[1:], [(2, 1), (3, 1), (4, 1), (5, 2)])
        client.hang_up()
