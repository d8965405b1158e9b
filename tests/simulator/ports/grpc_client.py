"""A gRPC client whose bytes travel with a delay to the HTTP port of a simulated node, and back."""

from collections.abc import Callable
from typing import Any, Final
from urllib.parse import unquote

from twisted.internet.address import IPv4Address
from twisted.internet.protocol import connectionDone
from twisted.internet.testing import StringTransport

from raftkv.etcd.etcd_errors import UNAVAILABLE, EtcdError
from raftkv.etcd.etcd_messages import EtcdMethod
from raftkv.testing.clock import NodeClock
from raftkv.web import ApiSite
from raftkv.web.http2 import http2_frames as frames
from raftkv.web.http2.header_compression import HeaderDecoder, encode_fields
from tests.simulator.checkers import Violation

LOOPBACK: Final = IPv4Address("TCP", "127.0.0.1", 0)
_PREFIX_BYTES: Final = 5  # of a message


class ClientCall:
    """One call.

    :param received: called with each response.
    :param ended: called once, with the error or ``None``.
    """

    def __init__(
        self,
        connection: ClientConnection,
        number: int,
        method: EtcdMethod,
        received: Callable[[Any], None],
        ended: Callable[[EtcdError | None], None],
    ) -> None:
        self._connection = connection
        self._number = number
        self._method = method
        self._received = received
        self._ended = ended
        self._data = b""
        self._unacknowledged_bytes = 0
        self._is_reading = True

    @property
    def is_open(self) -> bool:
        """Whether it has not ended."""
        return self._number in self._connection.calls

    def send(self, **fields: Any) -> None:
        """Send a request."""
        message = self._method.request.encode(fields)
        flags = 0 if self._method.streams_requests else frames.END_STREAM
        self._connection.send(frames.DATA, flags, self._number, len(message).to_bytes(_PREFIX_BYTES) + message)

    def set_reading(self, is_reading: bool) -> None:
        """Stop or continue to reopen the window, so that the node has to hold its responses back."""
        self._is_reading = is_reading
        if is_reading and self.is_open and self._unacknowledged_bytes > self._connection.window_bytes // 2:
            self._connection.send(frames.WINDOW_UPDATE, 0, self._number, self._unacknowledged_bytes.to_bytes(4))
            self._unacknowledged_bytes = 0

    def cancel(self) -> None:
        """Give up, unless the call has ended."""
        if self.is_open:
            self._connection.send(frames.RST_STREAM, 0, self._number, bytes(4))
            self.end(EtcdError(UNAVAILABLE, "cancelled by the client"))

    def data_received(self, data: bytes) -> None:
        """Pass on the responses that are complete."""
        self._data += data
        self._unacknowledged_bytes += len(data)
        while self.is_open and (end := _PREFIX_BYTES + int.from_bytes(self._data[:_PREFIX_BYTES])) <= len(self._data):
            message, self._data = self._data[_PREFIX_BYTES:end], self._data[end:]
            self._received(self._method.response.decode(message))

    def acknowledge(self) -> None:
        """Reopen the window, if the client reads."""
        self.set_reading(self._is_reading)

    def end(self, error: EtcdError | None) -> None:
        """Report the end of the call."""
        del self._connection.calls[self._number]
        self._ended(error)


class ClientConnection(StringTransport):
    """One connection; to the node, it is the transport.

    :param clock: of the node's process.
    :param delay: draws the time that bytes travel.
    :param window_bytes: that the node may send ahead on each call.
    :ivar calls: the open ones, by the number of their stream.
    """

    bufferSize = 2**62  # Twisted's name

    def __init__(self, site: ApiSite, clock: NodeClock, *, delay: Callable[[], float], window_bytes: int) -> None:
        super().__init__(LOOPBACK, LOOPBACK, lenient=True)
        self.window_bytes = window_bytes
        self.calls: dict[int, ClientCall] = {}
        self.is_closed = False
        self._clock = clock
        self._delay = delay
        self._decode = HeaderDecoder(frames.FRAME_BYTES).decode
        self._next_number = 1
        self._to_node = self._to_client = b""
        self._protocol: Any = site.buildProtocol(LOOPBACK)
        clock.run(lambda: self._protocol.makeConnection(self))
        self._transmit(frames.PREFACE)
        self.send(frames.SETTINGS, 0, 0, frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, window_bytes))
        self.send(frames.WINDOW_UPDATE, 0, 0, (frames.MAX_31_BITS - frames.DEFAULT_WINDOW_BYTES).to_bytes(4))

    def open(
        self,
        method: EtcdMethod,
        received: Callable[[Any], None],
        ended: Callable[[EtcdError | None], None],
        *,
        token: str = "",
    ) -> ClientCall:
        """Begin a call. As in Kubernetes, a stream asks to be ended if its node has no leader."""
        number, self._next_number = self._next_number, self._next_number + 2
        head = encode_fields(
            *((b":method", b"POST"), (b":scheme", b"http"), (b":path", method.path.encode())),
            *((b":authority", b"localhost"), (b"content-type", b"application/grpc")),
            *([(b"hasleader", b"true")] if method.streams_requests else []),
            *([(b"token", token.encode())] if token else []),
        )
        self.send(frames.HEADERS, frames.END_HEADERS, number, head)
        self.calls[number] = ClientCall(self, number, method, received, ended)
        return self.calls[number]

    def send(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        """Send a frame."""
        self._transmit(frames.frame(kind, flags, number, payload))

    def close(self) -> None:
        """Break the connection; the bytes on their way are lost."""
        if not self.is_closed:
            self.is_closed = True
            self._clock.callLater(0, self._protocol.connectionLost, connectionDone)
            for call in [*self.calls.values()]:
                call.end(EtcdError(UNAVAILABLE, "connection lost"))

    def _transmit(self, data: bytes) -> None:
        if not self._to_node:
            self._clock.callLater(self._delay(), self._reach_node)
        self._to_node += data

    def _reach_node(self) -> None:
        if not self.is_closed:
            data, self._to_node = self._to_node, b""
            self._protocol.dataReceived(data)

    def _reach_client(self) -> None:
        data, self._to_client, start = self._to_client, b"", 0
        touched: dict[ClientCall, None] = {}
        while start < len(data) and not self.is_closed:
            length_and_type, flags, number = frames.FRAME_HEAD.unpack_from(data, start)
            length, kind = divmod(length_and_type, 256)
            start += frames.FRAME_HEAD.size + length
            payload, call = data[start - length : start], self.calls.get(number)
            if kind == frames.GOAWAY:
                raise Violation("wrong answer", f"{self._clock.name} closes a connection: {payload[8:]!r}")
            if call is not None and kind == frames.DATA:
                touched[call] = None
                call.data_received(payload)
            elif call is not None and kind == frames.HEADERS and flags & frames.END_STREAM:
                trailers = self._decode(payload)
                code = int(trailers[b"grpc-status"])
                limit = unquote(trailers.get(b"raftkv-limit", b""))
                call.end(EtcdError(code, unquote(trailers[b"grpc-message"]), limit) if code else None)
        for each in touched:
            each.acknowledge()

    # -- called by the node ------------------------------------------------------------------------------------------

    def write(self, data: bytes) -> None:
        if data and not self._to_client:
            self._clock.world.callLater(self._delay(), self._reach_client)
        self._to_client += data

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))
