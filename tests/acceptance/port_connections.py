"""Blocking connections to the ports of a real node. Each reads from its socket only when asked, so it can stall."""

import http.client
import socket
from collections import deque
from collections.abc import Iterator, Mapping
from typing import Any
from urllib.parse import unquote

import msgpack
import msgspec
from h2 import events
from h2.connection import H2Connection
from h2.settings import SettingCodes

from raftkv.etcd.etcd_messages import METHODS, PREFIX_BYTES
from raftkv.kvstore.commands import error_of_result
from raftkv.protocols.rpc_port import rpc_messages
from tests.functional.processes import Node
from tests.functional.raw_connections import frame, hello

WAIT_SECONDS = 300  # for the next byte
READ_BYTES = 256 * 1024
SEGMENT_BYTES = 0  # of TCP; 0 for the loopback's own size, with which the sender's kernel buffers megabytes
GATEWAY_METHODS = {path: method for method in METHODS.values() for path in method.gateway_paths}
_LARGEST_WINDOW = 2**31 - 1


class Refused(Exception):
    """The node has responded with an error."""


class Connection:
    """Sends requests for one operation.

    :ivar read_bytes: of all responses so far.
    :ivar withheld_bytes: at the end of each request, which are not sent.
    """

    def __init__(self, port: int, operation: str) -> None:
        self.operation = operation
        self.read_bytes = self.withheld_bytes = 0
        self.socket = socket.socket()
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        self.socket.settimeout(WAIT_SECONDS)
        self.socket.connect(("127.0.0.1", port))

    def send(self, request: Any) -> None:
        """Send a request, without waiting for the responses to earlier ones."""
        raise NotImplementedError

    def parts(self) -> Iterator[Any]:
        """Yield the parts of the next response.

        :raises Refused: it is an error, or ends with one.
        """
        raise NotImplementedError

    def ask(self, request: Any) -> Any:
        """Send a request, and return the only part of its response."""
        self.send(request)
        (response,) = self.parts()
        return response

    def close(self) -> None:
        self.socket.close()

    def _send(self, data: bytes) -> None:
        self.socket.sendall(memoryview(data)[: len(data) - self.withheld_bytes])

    def _receive(self) -> bytes:
        if not (data := self.socket.recv(READ_BYTES)):
            raise ConnectionResetError("the node has closed the connection")
        self.read_bytes += len(data)
        return data


class HttpConnection(Connection):
    """For operations such as ``GET /v1/kv/{key}``. The parts of a response are pieces of its body.

    A request has the parameters of the path and the query, and optionally a ``body``.
    """

    def __init__(self, node: Node, operation: str) -> None:
        super().__init__(node.http_port, operation)
        self.headers = {"host": "127.0.0.1", **node.headers}

    def send(self, request: Mapping[str, Any]) -> None:
        body = request.get("body", b"")
        body = body if isinstance(body, bytes) else msgspec.json.encode(body)
        query = [
            f"{name}={value}" for name, value in request.items() if f"{{{name}}}" not in f"{self.operation}{{body}}"
        ]
        target = self.operation.format(**request) + ("?" + "&".join(query) if query else "")
        headers = [f"{name}: {value}" for name, value in {**self.headers, "content-length": len(body)}.items()]
        self.socket.sendall("\r\n".join([f"{target} HTTP/1.1", *headers, "", ""]).encode())
        self._send(body)

    def parts(self) -> Iterator[Any]:
        with http.client.HTTPResponse(self.socket) as response:
            response.begin()
            if response.status >= 300:
                raise Refused(f"{response.status} {response.read().decode().strip()}")
            while data := response.read1(READ_BYTES):
                self.read_bytes += len(data)
                yield data
            if response.length:
                raise http.client.IncompleteRead(b"", response.length)

    def lines(self) -> Iterator[bytes]:
        """Yield the lines of the next response."""
        pieces: list[bytes] = []
        for data in HttpConnection.parts(self):
            *ends, rest = data.split(b"\n")
            for end in ends:
                yield b"".join([*pieces, end])
                pieces = []
            pieces.append(rest)

    def ask(self, request: Mapping[str, Any]) -> Any:
        self.send(request)
        return msgspec.json.decode(b"".join(self.parts()))


class GatewayConnection(HttpConnection):
    """For operations such as ``POST /v3/kv/range``. Requests and responses are those of :class:`GrpcConnection`."""

    ask = Connection.ask

    def __init__(self, node: Node, operation: str) -> None:
        super().__init__(node, operation)
        self._method = GATEWAY_METHODS[operation.split()[1]]

    def send(self, request: Mapping[str, Any]) -> None:
        super().send({"body": self._method.request.to_json(request)})

    def parts(self) -> Iterator[Any]:
        for document in map(msgspec.json.decode, self.lines()):
            if "error" in document:
                raise Refused(document["error"])
            yield self._method.response.from_json(document.get("result", document))


class GrpcConnection(Connection):
    """For operations such as ``/etcdserverpb.KV/Range``. A request has fields, and the parts are protobuf messages."""

    def __init__(self, node: Node, operation: str) -> None:
        super().__init__(node.http_port, operation)
        self._method = METHODS[operation]
        self.headers = {":method": "POST", ":scheme": "http", ":path": operation, ":authority": "127.0.0.1"}
        self.headers |= {"content-type": "application/grpc", "te": "trailers", **node.headers}
        self._events: dict[int, deque[events.Event]] = {}  # unread ones, by stream
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._h2.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: _LARGEST_WINDOW})
        self._h2.increment_flow_control_window(_LARGEST_WINDOW - self._h2.inbound_flow_control_window)

    def send(self, request: Mapping[str, Any]) -> None:
        message = self._method.request.encode(request)
        data = memoryview(len(message).to_bytes(PREFIX_BYTES) + message)[: -self.withheld_bytes or None]
        stream = self._h2.get_next_available_stream_id()
        self._events[stream] = deque()
        self._h2.send_headers(stream, self.headers.items())
        while data and not self._events[stream]:
            if size := min(self._h2.local_flow_control_window(stream), self._h2.max_outbound_frame_size):
                is_last = size >= len(data) and not self.withheld_bytes and not self._method.streams_requests
                self._h2.send_data(stream, bytes(data[:size]), end_stream=is_last)
                data = data[size:]
            else:
                self._exchange()
        self.socket.sendall(self._h2.data_to_send())

    def parts(self) -> Iterator[Any]:
        stream, data = next(iter(self._events)), bytearray()
        while True:
            while not self._events[stream]:
                self._exchange()
            event = self._events[stream].popleft()
            if isinstance(event, events.DataReceived):
                data += event.data
                while len(data) >= (end := PREFIX_BYTES + int.from_bytes(data[:PREFIX_BYTES])):
                    message = self._method.response.decode(bytes(memoryview(data)[PREFIX_BYTES:end]))
                    del data[:end]
                    yield message
            elif isinstance(event, events.StreamReset):
                raise ConnectionResetError(f"the node has reset the stream: {event.error_code!r}")
            elif b"grpc-status" in (headers := dict(event.headers)):
                del self._events[stream]
                if headers[b"grpc-status"] != b"0":
                    raise Refused(f"{int(headers[b'grpc-status'])} {unquote(headers[b'grpc-message'])}")
                return

    def _exchange(self) -> None:
        self.socket.sendall(self._h2.data_to_send())
        kept = (events.ResponseReceived, events.DataReceived, events.TrailersReceived, events.StreamReset)
        for event in self._h2.receive_data(self._receive()):
            if isinstance(event, events.ConnectionTerminated):
                raise ConnectionResetError(f"the node has ended the connection: {event.additional_data!r}")
            if isinstance(event, kept) and event.stream_id in self._events:
                self._events[event.stream_id].append(event)


class RpcConnection(Connection):
    """For operations such as ``RPC GET``, whose request has the message's last elements, and ``RPC range``."""

    def __init__(self, node: Node, operation: str) -> None:
        super().__init__(node.rpc_port, operation)
        self._name = operation.split()[1]
        self._requests: list[Any] = []
        self._unpacker = msgpack.Unpacker()
        self.socket.sendall(hello("client"))
        self._next_message()

    def send(self, request: Any) -> None:
        is_call = self._name.islower()
        kind, elements = (
            (rpc_messages.CALL, (self._name, request)) if is_call else (vars(rpc_messages)[self._name], request)
        )
        self._requests.append(request)
        self._send(frame(kind, len(self._requests) - 1, *elements))

    def parts(self) -> Iterator[Any]:
        kind, number, *rest = self._next_message()
        if kind == rpc_messages.ERROR:
            raise Refused(" ".join(map(str, rest)))
        if self._name == "WRITE":
            for error in filter(None, map(error_of_result, self._requests[number][0], rest[0])):
                raise Refused(f"{error.code} {error}")
        yield rest[0]

    def _next_message(self) -> Any:
        while (message := next((each for each in self._unpacker if each != ord("\n")), None)) is None:
            self._unpacker.feed(self._receive())
        return message


def connect(node: Node, operation: str) -> Connection:
    """Return a new connection for an operation."""
    if operation.startswith("/"):
        return GrpcConnection(node, operation)
    if operation.startswith("RPC "):
        return RpcConnection(node, operation)
    return (GatewayConnection if operation.split()[1] in GATEWAY_METHODS else HttpConnection)(node, operation)
