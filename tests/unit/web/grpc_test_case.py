"""The ``h2`` library as a client of a site in memory. A test answers the calls in place of etcd's API."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import unquote

from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from twisted.internet.protocol import connectionDone
from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import Limits
from raftkv.etcd.etcd_messages import METHODS
from raftkv.web.http2.http2_frames import FRAME_BYTES, GOAWAY, Http2Code
from tests.unit.web.api_test_case import ApiServer

PUT, RANGE, WATCH = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch"


def message(path: str, **fields: Any) -> bytes:
    """Return a request with gRPC's prefix."""
    encoded = METHODS[path].request.encode(fields)
    return len(encoded).to_bytes(5) + encoded


def request_headers(path: str, more: dict[str, str] | None = None) -> list[tuple[str, str]]:
    """Return the headers of a call."""
    usual = {":method": "POST", ":scheme": "http", ":path": path, ":authority": "x", "content-type": "application/grpc"}
    return [*(usual | (more or {})).items()]


@dataclass
class RecordedCall:
    """A call as the API sees it.

    :ivar reply: the callback of a unary call, or the sink of a stream.
    """

    context: Any
    reply: Any
    on_request: Callable[[RecordedCall], object]
    requests: list[Any] = field(default_factory=list)
    events: list[str] = field(default_factory=list)

    def receive(self, request: Any) -> None:
        self.requests.append(request)
        self.on_request(self)

    def half_close(self) -> None:
        self.events.append("half_close")

    def resume(self) -> None:
        self.events.append("resume")

    def close(self) -> None:
        self.events.append("close")


class RecordingApi:
    """Records the calls of etcd's API."""

    def __init__(self, real: Any) -> None:
        self.memory, self.caller_of = real.memory, real.caller_of
        self.calls: list[RecordedCall] = []
        self.on_request: Callable[[RecordedCall], object] = lambda call: None

    def call(self, method: str, request: Any, context: Any, done: Any) -> Callable[[], None]:
        call = self.open(method, context, done)
        call.receive(request)
        return call.close

    def admit_large(self, method: str, size_bytes: int, context: Any, done: Any) -> Callable[[], None]:
        done(None)
        return lambda: None

    def open(self, method: str, context: Any, sink: Any) -> RecordedCall:
        self.calls.append(RecordedCall(context, sink, self.on_request))
        return self.calls[-1]

    def at_turn_end(self, call: Callable[[], None]) -> bool:
        return False


@dataclass
class ClientStream:
    """A call as the client sees it."""

    number: int
    path: str
    headers: dict[str, str] = field(default_factory=dict)
    data: bytes = b""

    @property
    def status(self) -> tuple[int, str] | None:
        if "grpc-status" not in self.headers:
            return None
        return int(self.headers["grpc-status"]), unquote(self.headers.get("grpc-message", ""))

    def responses(self) -> list[Any]:
        found, data = [], self.data
        while data:
            end = 5 + int.from_bytes(data[:5])
            found.append(METHODS[self.path].response.decode(data[5:end]))
            data = data[end:]
        return found


class H2Client:
    """One connection. ``h2`` raises an exception if the server violates the protocol or a window.

    :ivar frames: type, stream and payload of everything received.
    :ivar is_raw: whether a test has bypassed ``h2``, which then cannot follow the connection.
    """

    def __init__(self, server: ApiServer, room_bytes: int) -> None:
        server.connect(room_bytes)
        self.connection, self.transport, self._clock = server.connection, server.transport, server.clock
        self.h2 = H2Connection(H2Configuration(header_encoding="ascii"))
        self.h2.initiate_connection()
        self.streams: dict[int, ClientStream] = {}
        self.frames: list[tuple[int, int, bytes]] = []
        self.opens_windows = True
        self.is_raw = self._is_lost = False

    @property
    def goaway(self) -> tuple[int, int, str] | None:
        """The last stream, the code and the reason of the latest one."""
        found = [data for kind, _, data in reversed(self.frames) if kind == GOAWAY]
        return (int.from_bytes(found[0][:4]), int.from_bytes(found[0][4:8]), found[0][8:].decode()) if found else None

    def set_window(self, size_bytes: int) -> None:
        self.h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: size_bytes})
        self.exchange()

    def open(self, path: str, headers: dict[str, str] | None = None) -> ClientStream:
        number = self.h2.get_next_available_stream_id()
        self.h2.send_headers(number, request_headers(path, headers))
        self.streams[number] = ClientStream(number, path)
        return self.streams[number]

    def send(self, stream: ClientStream, data: bytes, *, ends: bool = False) -> ClientStream:
        for start in range(0, len(data) or 1, FRAME_BYTES):
            end = start + FRAME_BYTES
            self.h2.send_data(stream.number, data[start:end], end_stream=ends and end >= len(data))
            self.exchange()
        return stream

    def call(self, path: str, headers: dict[str, str] | None = None, **fields: Any) -> ClientStream:
        return self.send(self.open(path, headers), message(path, **fields), ends=not METHODS[path].streams_requests)

    def send_raw(self, data: bytes) -> None:
        self.is_raw = True
        self.connection.dataReceived(data)
        self.exchange()

    def exchange(self) -> None:
        """Move bytes in both directions until there are none."""
        while True:
            if not self.is_raw and (sent := self.h2.data_to_send()):
                self.connection.dataReceived(sent)
            self._clock.advance(0)
            data = self.transport.value()
            if not data:
                return
            self.transport.clear()
            if len(data) > self.transport.bufferSize and self.transport.producer:
                self.transport.producer.resumeProducing()
            while data:
                end = 9 + int.from_bytes(data[:3])
                self.frames.append((data[3], int.from_bytes(data[5:9]), data[9:end]))
                if data[3] != GOAWAY and not self.is_raw:  # h2 accepts no responses after a GOAWAY
                    for event in self.h2.receive_data(data[:end]):
                        self._record(event)
                data = data[end:]

    def _record(self, event: Any) -> None:
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            self.streams[event.stream_id].headers.update(event.headers)
        elif isinstance(event, events.DataReceived):
            self.streams[event.stream_id].data += event.data
            if self.opens_windows:
                self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)

    def hang_up(self) -> None:
        if not self._is_lost:
            self._is_lost = True
            self.connection.connectionLost(connectionDone)


class GrpcTestCase(SynchronousTestCase):
    """After each test, the closed connections must have left no timer and no counted byte."""

    def setUp(self) -> None:
        self.configure()

    def configure(self, *, access_log: bool = False, **limits: Any) -> None:
        """Start a server with these limits, and connect ``self.client``."""
        server = self.server = ApiServer(uses_direct_path=True, limits=Limits(**limits), access_log=access_log)
        server.hang_up()
        self.api = server.api.etcd = RecordingApi(server.api.etcd)
        self.calls = self.api.calls
        self.addCleanup(self._check_that_nothing_is_left, server)
        self.client = self.connect()

    def _check_that_nothing_is_left(self, server: ApiServer) -> None:
        self.assertEqual(server.clock.getDelayedCalls(), [])
        self.assertEqual((server.site._buffered_bytes, server.site.unread.total_bytes), (0, 0))
        self.assertEqual((server.api.metrics.connections, self.api.memory.reserved_bytes), (0, 0))

    def connect(self, room_bytes: int = 2**62, *, greets: bool = True) -> H2Client:
        client = H2Client(self.server, room_bytes)
        self.addCleanup(client.hang_up)
        if greets:
            client.exchange()
        return client

    def wait(self, seconds: int) -> None:
        self.server.clock.pump([1] * seconds)
        self.client.exchange()

    def assert_rejected(self, client: H2Client, reason: str, code: int = Http2Code.ENHANCE_YOUR_CALM) -> None:
        """The client learns the reason, is not read any more, and loses its connection."""
        client.exchange()
        self.assertIsNotNone(client.goaway, reason)
        self.assertEqual(client.goaway[1], code, client.goaway)
        self.assertIn(reason, client.goaway[2])
        self.assertEqual(client.transport.producerState, "paused")
        self.server.clock.pump([1] * 3)
        self.assertTrue(client.transport.aborted)
        client.hang_up()

    def assert_serves(self, client: H2Client) -> None:
        stream = client.call(PUT, key=b"k")
        self.calls[-1].reply({})
        client.exchange()
        self.assertEqual((stream.status, client.goaway), ((0, ""), None))
