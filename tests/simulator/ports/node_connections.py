"""The connections of the simulated clients to one process. They are kept, as a client's pool keeps them.

Both ends run in the node's process: the simulated network has already carried a request there.
"""

import json
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import Any, Final

import msgpack
from twisted.internet.abstract import FileDescriptor
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone

from raftkv.errors import OutcomeUnknown, RaftKVError
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.protocols.framing import TERMINATOR, pack
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port import rpc_messages
from raftkv.protocols.rpc_port.rpc_errors import decode_error
from raftkv.server.client_ports import ClientPorts
from raftkv.testing.clock import NodeClock
from raftkv.transport.scheduler import Lane
from raftkv.web.http2.http2_frames import DEFAULT_WINDOW_BYTES
from tests.simulator.ports.grpc_client import LOOPBACK, ClientConnection

_SPLIT_EVERY: Final = 7  # input of every so many lengths takes two reads
_PIPELINED_SHARE: Final = 0.1  # of the HTTP requests that find all connections busy

#: Sends a request and returns its result. It raises the error that a fault explains, or a ``Violation``.
Request = Callable[["NodeConnections"], Coroutine[Any, Any, Any]]


class NotExpressible(Exception):
    """An API has no request for exactly this command or query."""


class NodeConnections:
    """All kept connections to one process."""

    def __init__(self, ports: ClientPorts, clock: NodeClock, random: Random) -> None:
        self.ports = ports
        self.clock = clock
        self._random = random
        self._http: list[HttpClient] = []
        self._rpc: RpcClient | None = None
        self._grpc: ClientConnection | None = None

    def start(self, request: Coroutine[Any, Any, Any], done: Callable[[Any], None]) -> Deferred[Any]:
        """Run a request, and call ``done`` with its result or its :exc:`RaftKVError`. Other errors end the run."""
        running = Deferred.fromCoroutine(request)
        running.addErrback(lambda failure: failure.trap(RaftKVError) and failure.value).addCallback(done)
        return running.addErrback(lambda failure: self.clock.world.callLater(0, failure.raiseException))

    def http(self) -> HttpClient:
        """Return an idle connection; if there is none, mostly a new one."""
        self._http = [each for each in self._http if each.is_kept and not each.disconnecting]
        if idle := [each for each in self._http if not each.pending]:
            return idle[0]
        if not self._http or self._random.random() >= _PIPELINED_SHARE:
            self._http.append(HttpClient(self))
        return self._http[-1]

    def rpc(self) -> RpcClient:
        """Return the connection that all requests to the RPC port share."""
        if self._rpc is None or self._rpc.disconnecting:
            self._rpc = RpcClient(self)
        return self._rpc

    def grpc(self) -> ClientConnection:
        """Return the connection that all gRPC calls share."""
        if self._grpc is None:
            self._grpc = ClientConnection(
                self.ports.site, self.clock, delay=lambda: 0.0, window_bytes=DEFAULT_WINDOW_BYTES
            )
        return self._grpc


class NodeSocket(FileDescriptor):
    """The node's transport; subclasses are the client. Twisted buffers the output, and this class is its reactor.

    What the client sends at one instant mostly arrives in one read.
    """

    producer: Any

    def __init__(self, protocol: Any, clock: NodeClock) -> None:
        super().__init__(clock)  # type: ignore[arg-type]  # the methods that would use it are replaced below
        self.connected = 1
        self._protocol = protocol
        self._clock = clock
        self._input = b""
        self._is_reading = True
        self._will_write = False
        protocol.makeConnection(self)

    def send(self, data: bytes) -> None:
        """Send bytes to the node."""
        if not self._input:
            self._event(self._read)
        self._input += data

    def received(self, data: bytes) -> None:
        """Handle bytes from the node."""
        raise NotImplementedError

    def closed(self) -> None:
        """Handle the end of the connection."""
        raise NotImplementedError

    def _event(self, handle: Callable[[], None]) -> None:
        self._clock.world.callLater(0, self._clock.run, partial(self._clock.get_scheduler().run, handle, Lane.REQUESTS))

    def _read(self) -> None:
        if self._input and self._is_reading and not self.disconnecting:
            is_split = len(self._input) % _SPLIT_EVERY == 0
            data, self._input = (self._input[:-2], self._input[-2:]) if is_split else (self._input, b"")
            if is_split:
                self._clock.callLater(0, self._event, self._read)
            self._protocol.dataReceived(data)

    def _write(self) -> None:
        self._will_write = False
        if self.connected and self.doWrite():
            self._close()

    def _close(self) -> None:
        if self.connected:
            self.connectionLost(connectionDone)
            self._protocol.connectionLost(connectionDone)
            self.closed()

    # -- called by the node, and by Twisted --------------------------------------------------------------------------

    def getPeer(self) -> IPv4Address:
        return LOOPBACK

    getHost = getPeer

    def startReading(self) -> None:
        self._is_reading = True
        self._event(self._read)

    def stopReading(self) -> None:
        self._is_reading = False

    def startWriting(self) -> None:
        if not self._will_write:
            self._will_write = True
            self._event(self._write)

    def stopWriting(self) -> None:
        """Do nothing: each write takes all the data."""

    def writeSomeData(self, data: bytes) -> int:
        self.received(bytes(data))
        return len(data)

    def abortConnection(self) -> None:
        self.disconnecting = 1
        self._event(self._close)


class HttpClient(NodeSocket):
    """One connection of HTTP/1.1.

    :param stream: receives the chunks of a response as they arrive; without it, they are joined.
    :ivar pending: the requests without a complete response, in order.
    :ivar is_kept: false after a response with ``Connection: close``, since the node discards further requests.
    """

    def __init__(self, node: NodeConnections, stream: Callable[[bytes], None] | None = None) -> None:
        self.pending: deque[Deferred[tuple[int, Any]]] = deque()
        self.is_kept = True
        self._chunks: list[bytes] = []
        self._stream = stream or self._chunks.append
        self._data = b""
        self._status = 0  # of the response whose body is awaited
        self._length: int | None = None  # of that body, unless it is chunked
        super().__init__(node.ports.site.buildProtocol(LOOPBACK), node.clock)

    def request(self, route: str, headers: Sequence[str] = (), body: bytes = b"") -> Deferred[tuple[int, Any]]:
        """Send a request such as ``GET /get?key=a``; fires with the status and the JSON. Cancelling it disconnects."""
        lines = [f"{route} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers, "", ""]
        self.send("\r\n".join(lines).encode() + body)
        self.pending.append(Deferred(lambda _: self._give_up()))
        return self.pending[-1]

    def _give_up(self) -> None:
        self.abortConnection()
        self.closed()

    def received(self, data: bytes) -> None:
        self._data += data
        while self.pending and (self._read_body() if self._status else self._read_head()):
            pass

    def _read_head(self) -> bool:
        head, found, rest = self._data.partition(b"\r\n\r\n")
        if found:
            self.is_kept = b"\r\nConnection: close" not in head
            length = head.partition(b"\r\nContent-Length: ")[2].split()
            self._status, self._length, self._data = int(head.split()[1]), int(length[0]) if length else None, rest
        return bool(found)

    def _read_body(self) -> bool:
        if self._length is not None:
            if len(self._data) < self._length:
                return False
            body, self._data = self._data[: self._length], self._data[self._length :]
        else:
            line, found, rest = self._data.partition(b"\r\n")
            if not found or len(rest) < (size := int(line, 16)) + 2:
                return False
            self._data = rest[size + 2 :]
            if size:
                self._stream(rest[:size])
                return True
            body = b"".join(self._chunks)
            self._chunks.clear()
        status, self._status = self._status, 0
        self.pending.popleft().callback((status, json.loads(body) if body else {}))
        return True

    def closed(self) -> None:
        while self.pending:
            self.pending.popleft().errback(OutcomeUnknown("the connection was closed"))


class RpcClient(NodeSocket):
    """One connection to the RPC port."""

    def __init__(self, node: NodeConnections) -> None:
        self._pending: dict[int, Deferred[Any]] = {}
        self._numbers = count()
        self._unpacker = msgpack.Unpacker(use_list=False)
        super().__init__(node.ports.rpc.build_connection(), node.clock)
        hello = Hello(identity=replace(client_identity(), feature_level=HIGHEST_LEVEL), purpose=Purpose.CLIENT)
        self.send(pack(encode_hello(hello)) + TERMINATOR)

    def request(self, kind: int, *elements: object) -> Deferred[Any]:
        """Send a request; fires with its result, or fails with its error."""
        number = next(self._numbers)
        self.send(pack((kind, number, *elements)) + TERMINATOR)
        return self._pending.setdefault(number, Deferred())

    def received(self, data: bytes) -> None:
        self._unpacker.feed(data)
        for message in self._unpacker:
            match message:
                case (rpc_messages.RESULT, number, result, *_):
                    self._pending.pop(number).callback(result)
                case (rpc_messages.ERROR, number, *error):
                    self._pending.pop(number).errback(decode_error(*error))

    def closed(self) -> None:
        while self._pending:
            self._pending.popitem()[1].errback(OutcomeUnknown("the connection was closed"))
