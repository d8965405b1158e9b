"""Malformed frames, floods and silent clients over HTTP/2 lose their connection, and others are served (B107)."""

from random import Random

import hpack
from google.protobuf.message import DecodeError
from twisted.logger import capturedLogs

from raftkv.etcd.etcd_messages import METHODS
from raftkv.web.http2 import http2_frames as frames
from raftkv.web.http2.header_compression import encode_fields
from raftkv.web.http2.http2_frames import CONTINUATION, DATA, END_HEADERS, END_STREAM, HEADERS, Http2Code, frame
from tests import marks
from tests.unit.web.grpc_test_case import PUT, RANGE, WATCH, GrpcTestCase, RecordedCall, message, request_headers

TXN = "/etcdserverpb.KV/Txn"
PING = frame(frames.PING, 0, 0, bytes(8))


def opening(number: int, path: str = PUT, more: dict[str, str] | None = None) -> bytes:
    fields = ((name.encode(), value.encode()) for name, value in request_headers(path, more))
    return frame(HEADERS, END_HEADERS, number, encode_fields(*fields))


def put(number: int) -> bytes:
    return opening(number) + frame(DATA, END_STREAM, number, message(PUT, key=b"k"))


def reset(number: int) -> bytes:
    return frame(frames.RST_STREAM, 0, number, bytes(4))


def window(number: int, added_bytes: int) -> bytes:
    return frame(frames.WINDOW_UPDATE, 0, number, added_bytes.to_bytes(4))


def setting(name: int, value: int) -> bytes:
    return frame(frames.SETTINGS, 0, 0, frames.SETTING.pack(name, value))


class ViolationTests(GrpcTestCase):
    """Frames that end a connection."""

    def check(self, data: bytes, reason: str, code: int = Http2Code.ENHANCE_YOUR_CALM) -> None:
        client = self.connect()
        client.send_raw(data)
        self.assert_rejected(client, reason, code)
        self.assert_serves(self.client)

    def test_malformed(self) -> None:
        """Each violation of the protocol has its code."""
        cases = {
            Http2Code.PROTOCOL_ERROR: [
                *(opening(0), opening(2), opening(3) + opening(1), reset(0), reset(1), window(0, 0), window(1, 1)),
                *(setting(frames.ENABLE_PUSH, 2), setting(frames.MAX_FRAME_SIZE, 1), frame(frames.SETTINGS, 0, 1)),
                *(frame(DATA, 0, 0, b"x"), frame(CONTINUATION, 0, 1), frame(frames.PUSH_PROMISE, 0, 1, bytes(4))),
                frame(HEADERS, 0, 1) + PING,
                frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 3),
                opening(1) + frame(DATA, frames.PADDED, 1, b"\x02x"),
            ],
            Http2Code.FRAME_SIZE_ERROR: [b"\xff" * 9, frame(frames.PING, 0, 0), frame(frames.SETTINGS, 0, 0, b"x")],
            Http2Code.FLOW_CONTROL_ERROR: [window(0, 2**31 - 1), setting(frames.INITIAL_WINDOW_SIZE, 2**31)],
            Http2Code.STREAM_CLOSED: [put(1) + frame(DATA, 0, 1, b"x")],
            Http2Code.COMPRESSION_ERROR: [frame(HEADERS, END_HEADERS, 1, b"\xbe")],
        }
        with capturedLogs() as logs:
            for code, inputs in cases.items():
                for data in inputs:
                    self.check(data, "", code)
        self.assertEqual(len(logs), 1)

    @marks.long
    def test_floods(self) -> None:
        """Floods of each kind of frame end after about a thousand."""
        self.configure(max_watchers=0)
        for data, reason in [
            (PING * 1001, "pings"),
            (frame(frames.SETTINGS, 0, 0) * 1001, "settings"),
            (window(0, 1) * 1001, "window updates"),
            (frame(99, 0, 0) * 1001, "without effect"),
            (opening(1) + frame(DATA, 0, 1) * 1001, "empty frames"),
            (frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1) * 1001, "empty frames"),
            (b"".join(put(number) + reset(number) for number in range(1, 2003, 2)), "resets"),
            (b"".join(map(put, range(1, 4003, 2))), "refused streams"),
        ]:
            self.check(data, reason)

    def test_allowed_rate(self) -> None:
        """After a burst, 200 frames a second are allowed, and no more."""
        self.client.send_raw(PING * 990)
        for _ in range(5):
            self.wait(1)
            self.client.send_raw(PING * 200)
        self.assertIsNone(self.client.goaway)
        self.client.send_raw(PING * 20)
        self.assert_rejected(self.client, "200 pings per second")

    @marks.long
    def test_expiring_deadlines(self) -> None:
        """Resets of calls that have waited are no flood. Those with deadlines may even be read with their calls."""
        for first in range(1, 6000, 1000):
            self.client.send_raw(b"".join(map(put, range(first, first + 1000, 2))))
            self.server.clock.advance(0.1)
            self.client.send_raw(b"".join(map(reset, range(first, first + 1000, 2))))
        late = [opening(each, PUT, {"grpc-timeout": "100m"}) + reset(each) for each in range(6001, 28_000, 2)]
        self.client.send_raw(b"".join(late[:5000]))
        self.assertIsNone(self.client.goaway)
        self.client.send_raw(b"".join(late[5000:]))
        self.assert_rejected(self.client, "resets")

    def test_busy_client(self) -> None:
        """A ping, window updates and a reset after each response, as Go's client sends them, are no flood."""
        self.api.on_request = lambda call: call.reply.send({})
        for number in range(1, 3000, 2):
            self.client.send_raw(opening(number, WATCH) + frame(DATA, 0, number, message(WATCH)))
            self.client.send_raw(PING + window(0, 5) + window(number, 5) + reset(number))
        self.assertIsNone(self.client.goaway)

    def test_bandwidth_ping(self) -> None:
        """Go's ping for the bandwidth is answered within a second, and at once if data waits for a window."""
        payload = bytes((2, 4, 16, 16, 9, 14, 7, 7))

        def replies() -> int:
            return self.client.frames.count((frames.PING, 0, payload))

        self.client.h2.ping(payload)
        self.assert_serves(self.client)
        self.assertEqual(replies(), 0)
        self.wait(1)
        self.assertEqual(replies(), 1)
        self.client.h2.ping(payload)
        self.client.opens_windows = False
        self.client.call(RANGE, key=b"k")
        self.calls[-1].reply({"kvs": [{"value": bytes(100_000)}]})
        self.client.exchange()
        self.assertEqual(replies(), 2)

    def test_headers(self) -> None:
        """The header block, its decoded fields, their number and the table are limited."""
        self.check(frame(HEADERS, 0, 1) + frame(CONTINUATION, 0, 1, bytes(16000)) * 3, "32768 bytes")
        self.check(frame(HEADERS, END_HEADERS, 1, hpack.Encoder().encode([("a", "b" * 4000)] * 9)), "32768 bytes")
        self.check(frame(HEADERS, END_HEADERS, 1, b"\x82" * 129), "128 fields")
        self.check(frame(HEADERS, END_HEADERS, 1, b"\x3f\xe2\x1f"), "table exceeds 4096")
        self.client.call(PUT, {f"x{number}": "" for number in range(123)})
        self.assertIsNone(self.client.goaway)

    @marks.long
    def test_fuzz(self) -> None:
        """Random frames, damage, responses and delays raise no exception and leave nothing behind."""
        outcomes = set()
        for seed in range(300):
            random, number = Random(seed), 1
            client = self.connect(random.choice((100, 2**62)))
            client.send_raw(opening(1, WATCH))
            for _ in range(30):
                old, number = random.randrange(1, number + 1, 2), number + 2
                other = (
                    frame(DATA, random.randrange(2), old, (message(WATCH) * 3)[: random.randrange(16)]),
                    *(reset(old), window(old, 99), setting(frames.INITIAL_WINDOW_SIZE, random.randrange(99)), PING),
                )
                data = bytearray(random.choice((put(number), opening(number), opening(number, WATCH))))
                data += random.choice(other)
                if random.random() < 0.05:
                    data += frame(
                        random.randrange(11), random.randrange(64), old, random.randbytes(random.randrange(9))
                    )
                if random.random() < 0.1:
                    data[random.randrange(len(data))] = random.randrange(256)
                cut = random.randrange(1, len(data))
                client.send_raw(bytes(data[:cut]))
                self.respond(random.choice(self.calls[-5:]), random)
                self.server.clock.advance(random.choice((0, 0, 0, 3)))
                client.send_raw(bytes(data[cut:]))
            outcomes.add(client.goaway and client.goaway[1])
            client.hang_up()
        self.assertLessEqual({None, 1, 5, 6, 9, 11}, outcomes)
        self.assertEqual(max(call.events.count("close") for call in self.calls), 1)
        self.assert_serves(self.connect())

    def respond(self, call: RecordedCall, random: Random) -> None:
        if callable(call.reply):
            call.reply({})
        elif random.random() < 0.8:
            call.reply.send({"cancel_reason": "x" * random.choice((1, 70_000))})
        else:
            call.reply.end(None)


class ResourceTests(GrpcTestCase):
    """Limits on streams, memory and time."""

    def test_streams(self) -> None:
        """Past 1,000 more streams than watches, one is refused and logged; a later one is served when there is room."""
        self.configure(max_watchers=10)
        self.assertEqual(self.client.h2.remote_settings.max_concurrent_streams, 1010)
        self.client.send_raw(b"".join(map(put, range(1, 2023, 2))))
        self.assertEqual(self.client.frames[-1], (frames.RST_STREAM, 2021, Http2Code.REFUSED_STREAM.to_bytes(4)))
        with capturedLogs() as logs:
            self.wait(3)
        self.assertEqual([(each["count"], each["setting"]) for each in logs], [(1010, "limits.maxWatchers")])
        self.calls[0].reply({})
        self.client.send_raw(put(2023))
        self.assertEqual((len(self.calls), self.client.goaway), (1011, None))

    @marks.long
    def test_ten_thousand_watches(self) -> None:
        """As many streams as the node allows watches leave room for a put, and can end at once."""
        self.api.on_request = lambda call: callable(call.reply) or call.reply.send({})
        numbers = range(1, 20_000, 2)
        self.client.send_raw(b"".join(opening(each, WATCH) + frame(DATA, 0, each, message(WATCH)) for each in numbers))
        self.client.send_raw(put(20_001))
        self.client.send_raw(b"".join(map(reset, numbers)))
        self.assertEqual((len(self.calls), self.calls[9999].events, self.client.goaway), (10_001, ["close"], None))

    def test_large_message(self) -> None:
        """A message above ``limits.maxBodyBytes`` is refused as soon as its length is known."""
        self.configure(max_body_bytes=1024)
        announced = [self.client.send(self.client.open(path), (1025).to_bytes(5)) for path in (PUT, WATCH)]
        for stream in (*announced, self.client.call(PUT, value=bytes(1024))):
            self.assertEqual(stream.status, (3, "etcdserver: request is too large"))
            self.assertIn("1024 bytes that limits.maxBodyBytes", stream.headers["raftkv-limit"])
        self.assert_serves(self.client)

    def test_message_larger_than_any_valid_one(self) -> None:
        """A watch or a wait keeps its request, so each method accepts only the size that it can need."""
        for path, size_bytes in ((WATCH, 30_000), ("/v3lockpb.Lock/Lock", 30_000), (PUT, 2**21), (TXN, 2**21)):
            stream = self.client.send(self.client.open(path), size_bytes.to_bytes(5))
            if path != WATCH:  # a proxy passes the status on only after the whole request, which is not kept
                self.client.send(stream, bytes(size_bytes))
                self.assertEqual((stream.status, self.server.site._buffered_bytes), (None, 1024))
                self.client.send(stream, b"", ends=True)
            self.assertEqual(stream.status, (3, "etcdserver: request is too large"))

    def test_many_tiny_operations(self) -> None:
        """A transaction is not decoded if its fields, at any depth, would take forty times its size."""
        many = {"compare": [{}] * 20_000}
        for request in (many, {"failure": [{"request_txn": many}]}):
            self.assertEqual(self.client.call(TXN, **request).status, (3, "etcdserver: request is too large"))
        for malformed in (b"\xff" * 20_000, b"\x0b" * 20_000, b"\x12\xff\xff\x7f" * 5000):
            self.assertRaises(DecodeError, METHODS[TXN].request.exceeds_fields, malformed, 20_000)
        puts = [{"request_put": {"key": b"k", "value": bytes(6000), "lease": 2**62}}] * 128
        self.client.call(TXN, compare=[{"key": b"k", "version": -1}] * 128, success=puts, failure=puts)
        self.assertEqual([len(call.requests[0].failure) for call in self.calls], [128])

    def test_buffered_messages(self) -> None:
        """Past ``limits.maxBufferedBodyBytes``, the client with most of it loses its connection, another its call."""
        self.configure(max_buffered_body_bytes=100_000)
        greedy, data = self.connect(), message(PUT, value=bytes(200_000))
        held = greedy.send(greedy.open(PUT), data[:90_000])
        self.assertEqual(self.client.send(self.client.open(PUT), data[:15_000]).status[0], 8)
        self.assert_serves(self.client)
        greedy.send(held, bytes(15_000))
        self.assert_rejected(greedy, "limits.maxBufferedBodyBytes")
        self.client.send_raw(b"".join(opening(number, WATCH) for number in range(101, 301, 2)))
        self.assert_rejected(self.client, "limits.maxBufferedBodyBytes")

    def test_slow_input(self) -> None:
        """A byte now and then does not extend the time for the preface, for headers or for a message."""
        greeting = frames.PREFACE + frame(frames.SETTINGS, 0, 0)
        begun = frame(DATA, 0, 1, (99).to_bytes(5))
        for first, later, seconds, name in [
            (frames.PREFACE + frame(frames.SETTINGS, 0, 0, bytes(60))[:9], b"\0", 10, "headerTimeout"),
            (greeting + opening(1)[:9], b"\0", 10, "headerTimeout"),
            (greeting + frame(HEADERS, 0, 1), frame(CONTINUATION, 0, 1, b"\x82"), 10, "headerTimeout"),
            (greeting + opening(1), PING, 30, "bodyTimeout"),
            (greeting + opening(1, WATCH) + begun, frame(DATA, 0, 1, b"x"), 30, "bodyTimeout"),
        ]:
            client = self.connect(greets=False)
            client.send_raw(first)
            for _ in range(seconds):
                client.send_raw(later)
                self.assertIsNone(client.goaway)
                self.wait(1)
            self.assert_rejected(client, f"limits.{name}")

    def test_idle(self) -> None:
        """A watch keeps its connection open; pings and a stream without a request do not."""
        watching = self.connect()
        watching.call(WATCH)
        self.client.send_raw(opening(1, WATCH))
        self.wait(74)
        self.client.send_raw(PING)
        self.assertIsNone(self.client.goaway)
        self.wait(1)
        self.assertEqual(self.client.goaway, (1, 0, "the connection is idle"))
        self.assertEqual((self.client.transport.disconnecting, watching.transport.disconnecting), (True, False))

    def test_connections(self) -> None:
        """Past ``limits.maxConnections``, a new client replaces an idle one, or is refused."""
        self.configure(max_connections=1)
        self.assert_rejected(self.connect(), "limits.maxConnections")
        self.assert_serves(self.connect())
        self.assertTrue(self.client.transport.disconnecting)

    def test_closed_window(self) -> None:
        """A client that takes a byte a second is closed after ``limits.idleTimeout``; a slow one is not."""
        slow = self.connect()
        for client in (self.client, slow):
            client.opens_windows = False
            client.set_window(10**7)
            client.call(RANGE)
            self.calls[-1].reply({"kvs": [{"value": bytes(10**6)}]})
        for _ in range(76):
            self.client.send_raw(window(0, 1))
            slow.send_raw(window(0, 1000))
            self.wait(1)
        self.assert_rejected(self.client, "limits.idleTimeout")
        slow.exchange()
        self.assertIsNone(slow.goaway)

    def test_unread_stream(self) -> None:
        """Streams that get a byte a second end with 14 after ``limits.idleTimeout``, and the others continue."""
        self.client.h2.increment_flow_control_window(2**30)
        self.client.set_window(1000)
        self.client.opens_windows = False
        streams = [self.client.call(path) for path in (WATCH, RANGE, WATCH, WATCH)]
        self.calls[1].reply({"kvs": [{"value": bytes(10**6)}]})
        for call in (self.calls[0], self.calls[2]):
            call.reply.send({"cancel_reason": "x" * 10**6})
        for _ in range(76):
            for stream, size_bytes in zip(streams, (1, 1, 1000, 10), strict=True):
                self.assertIsNone(stream.status)
                self.client.h2.increment_flow_control_window(size_bytes, stream.number)
            self.calls[3].reply.send({})
            self.client.exchange()
            self.wait(1)
        self.assertEqual([stream.status and stream.status[0] for stream in streams], [14, 14, None, None])
        self.assertEqual([call.events for call in self.calls], [["close"], [], [], []])
        self.assertLess(self.server.site.unread.total_bytes, 10**6)
        self.assert_serves(self.client)

    def test_unread_stream_beside_a_quiet_one(self) -> None:
        """An unread stream ends alone, even if no other stream has shown that the client reads."""
        self.client.set_window(1000)
        self.client.opens_windows = False
        unread, quiet = (self.client.call(WATCH) for _ in range(2))
        self.calls[0].reply.send({"cancel_reason": "x" * 10**6})
        self.client.exchange()
        self.wait(80)
        self.assertEqual((self.client.goaway, quiet.status), (None, None))
        self.assertEqual(unread.status and unread.status[0], 14)
        self.assert_serves(self.client)

    def test_unread_stream_at_the_limit(self) -> None:
        """Past ``limits.maxUnreadBytes``, an unread call ends first, then lagging watches; the connection stays."""
        self.configure(max_unread_bytes=2**20)
        self.client.set_window(1000)
        self.client.opens_windows = False
        unread, lagging, quiet = (self.client.call(path) for path in (RANGE, WATCH, WATCH))
        self.calls[0].reply({"kvs": [{"value": bytes(600_000)}]})
        self.wait(2)
        for expected in ([14, None, None], [14, 14, None]):
            self.calls[1].reply.send({"cancel_reason": "x" * 600_000})
            self.assertEqual(self.calls[1].events, [])  # the API is not called while it sends
            self.client.exchange()
            self.assertEqual([each.status and each.status[0] for each in (unread, lagging, quiet)], expected)
        self.assertEqual((self.calls[1].events, self.client.transport.aborted), (["close"], False))
        self.assert_serves(self.client)

    def test_unread_socket(self) -> None:
        """A client that does not read its socket loses its connection after ``limits.idleTimeout``."""
        client = self.connect(1000)
        client.call(RANGE)
        self.calls[0].reply({"kvs": [{"value": bytes(2000)}]})
        self.wait(74)
        self.assertFalse(client.transport.aborted)
        self.wait(5)
        self.assertTrue(client.transport.aborted)

    def test_read_socket_with_closed_window(self) -> None:
        """A response that waits for its window stays counted when the client has read the socket."""
        client = self.connect(1000)
        client.opens_windows = False
        client.call(RANGE)
        self.calls[0].reply({"kvs": [{"value": bytes(10**6)}]})
        client.exchange()
        self.assertGreater(self.server.site.unread.total_bytes, 900_000)

    def test_unread_bytes(self) -> None:
        """Past ``limits.maxUnreadBytes``, the connection ends at once, and its other requests are not served."""
        self.configure(max_unread_bytes=2**20)
        self.api.on_request = lambda call: call.reply({"prev_kv": {"value": bytes(400_000)}})
        self.client.send_raw(b"".join(map(put, range(1, 99, 2))))
        self.assertEqual((self.client.transport.aborted, len(self.calls)), (True, 3))

    def test_many_frames(self) -> None:
        """Requests that never reach the API are spread over turns, too."""
        self.client.connection.dataReceived(b"".join(opening(number, "/x") for number in range(1, 2000, 2)))
        self.assertEqual(self.client.transport.value().count(b"unknown method"), 256)
        self.server.clock.advance(0)
        self.assertEqual(self.client.transport.value().count(b"unknown method"), 1000)

    def test_turns(self) -> None:
        """Slow requests of one read are spread over turns of the reactor, also those of one frame."""
        clock = self.server.clock
        self.api.on_request = lambda call: setattr(clock, "rightNow", clock.seconds() + 0.003)
        self.client.connection.dataReceived(opening(1, WATCH) + frame(DATA, 0, 1, message(WATCH) * 9) + put(3))
        self.assertEqual([len(call.requests) for call in self.calls], [2])
        self.assertEqual(self.client.transport.producerState, "paused")
        clock.advance(0)
        self.assertEqual([len(call.requests) for call in self.calls], [9, 1])
        self.assertEqual(self.client.transport.producerState, "producing")
