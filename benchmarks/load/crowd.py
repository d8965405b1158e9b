"""Thousands of clients with a connection each, which all act at the same time.

One thread serves them with prepared bytes, and parses only enough of a response to know whether it is a success.
"""

import re
import resource
import select
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Final

import hpack
import msgpack

from benchmarks.load import grpc
from benchmarks.load.grpc import field, frame
from raftkv.etcd.protobuf_schema import varint
from raftkv.kvstore import commands
from raftkv.protocols.framing import pack_lines
from raftkv.protocols.handshake import HELLO, Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port import rpc_messages

LEASE_SECONDS: Final = 60
_VALUES: Final = {"write": b"v", "put": b"v", "large put": b"v" * 1_000_000}
_FRAME_BYTES: Final = 16_384
_PATIENCE_SECONDS: Final = 180.0
_BEGUN_TOGETHER: Final = 128
_RETRY_SECONDS: Final = 1.0  # the first pause of gRPC's clients
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)


class Client:
    """One client; a subclass has its protocol.

    :ivar unanswered: number of its requests.
    :ivar error: of the latest ones; empty for none.
    """

    alpn = "http/1.1"
    first_lease = 2**40

    def __init__(self, number: int, token: bytes = b"") -> None:
        self.number = number
        self.key = b"crowd/%d" % number
        self.token = token
        self.lease = self.first_lease + number
        self.socket: socket.socket | None = None
        self.output = self.input = b""
        self.unanswered = 0
        self.error = ""

    def greeting(self) -> bytes:
        """Return the first bytes of a new connection."""
        return b""

    def request(self, action: str) -> bytes:
        """Return a request, which has one response."""
        raise NotImplementedError

    def take_responses(self) -> None:
        """Remove the complete responses from the input, and count them."""
        raise NotImplementedError


class HttpClient(Client):
    """HTTP/1.1. After a watch, its connection takes no further request."""

    def request(self, action: str) -> bytes:
        line, body = {
            "read": (b"GET /v1/kv/" + self.key, b""),
            "watch": (b"GET /v1/watch?key=" + self.key, b""),
            "grant": (b"POST /v1/leases", b'{"ttl":%d}' % LEASE_SECONDS),
            "renew": (b"POST /v1/leases/%d/keepalive" % self.lease, b""),
        }.get(action) or (b"PUT /v1/kv/" + self.key, _VALUES[action])
        headers = b"Content-Length: %d\r\n" % len(body) if body else b""
        headers += b"Accept: text/event-stream\r\n" * (action == "watch")
        return b"%b HTTP/1.1\r\nHost: 127.0.0.1\r\n%b\r\n%b" % (line, headers, body)

    def take_responses(self) -> None:
        data, self.input = self.input, b""  # a response is small enough to arrive at once
        if data.startswith(b"HTTP/1.1 "):
            self.unanswered -= 1
            self.error = "" if data[9:12] in (b"200", b"201", b"404") else f"status {data[9:12].decode()}"
            if granted := re.search(rb'"lease":(\d+)', data):
                self.lease = int(granted[1])


class RpcClient(Client):
    """raftkv's own protocol, which has no watches."""

    first_lease = 2**41  # those of a crowd with gRPC may still exist

    def greeting(self) -> bytes:
        return pack_lines([encode_hello(Hello(identity=client_identity(), purpose=Purpose.CLIENT))])

    def request(self, action: str) -> bytes:
        if action == "read":
            return pack_lines([(rpc_messages.GET, 1, (self.key,), 0)])
        of_leases = {"grant": commands.grant(1000 * LEASE_SECONDS, self.lease), "renew": commands.keepalive(self.lease)}
        command = of_leases.get(action) or commands.put(self.key, _VALUES[action])
        return pack_lines([(rpc_messages.WRITE, 1, (command,), 0)])

    def take_responses(self) -> None:
        unpacker = msgpack.Unpacker(read_size=1024)
        unpacker.feed(self.input)
        self.input = b""
        for message in unpacker:
            if isinstance(message, list) and message[0] != HELLO:
                self.unanswered -= 1
                self.error = "" if message[0] == rpc_messages.RESULT else str(message[1:3])


class GrpcClient(Client):
    """etcd's API. Like Kubernetes, it writes by compare-and-swap, and its watches require a leader."""

    alpn = "h2"

    def greeting(self) -> bytes:
        self._stream, self._waiting = -1, dict[int, str]()
        return grpc.GREETING

    def request(self, action: str) -> bytes:
        lease = bytes(varint(self.lease))
        operation, message = {
            "write": lambda: ("cas", grpc.swap_body(self.key, 0, b"v")),
            **dict.fromkeys(("put", "large put"), lambda: ("put", field(1, self.key) + field(2, _VALUES[action]))),
            "read": lambda: ("get", field(1, self.key)),
            "watch": lambda: ("watch", field(1, field(1, self.key))),
            "grant": lambda: ("grant", b"\x08%c\x10%b" % (LEASE_SECONDS, lease)),
            "renew": lambda: ("keepalive", b"\x08" + lease),
        }[action]()
        self._stream += 2
        self._waiting[self._stream] = action
        flags = 0 if action in ("watch", "renew") else grpc.END_STREAM
        head = frame(grpc.HEADERS, grpc.END_HEADERS, self._stream, _headers(operation, self.token))
        data = len(message).to_bytes(5) + message
        *parts, last = (data[start : start + _FRAME_BYTES] for start in range(0, len(data), _FRAME_BYTES))
        frames = [frame(grpc.DATA, 0, self._stream, part) for part in parts]
        return b"".join((head, *frames, frame(grpc.DATA, flags, self._stream, last)))

    def take_responses(self) -> None:
        data, at = self.input, 0
        while len(data) - at >= 9:
            high, low, kind, flags, stream = grpc.FRAME_HEAD.unpack_from(data, at)
            if (end := at + 9 + (high << 16 | low)) > len(data):
                break
            payload, at = data[at + 9 : end], end
            if kind in (grpc.SETTINGS, grpc.PING) and not flags & grpc.ACK:
                self.output += frame(kind, grpc.ACK, 0, payload if kind == grpc.PING else b"")
            elif stream in self._waiting and (kind in (grpc.DATA, grpc.RST_STREAM) or flags & grpc.END_STREAM):
                action = self._waiting.pop(stream)
                self.unanswered -= 1
                if kind != grpc.DATA:
                    self.error = f"{action} refused"
                elif action == "renew" and not payload.endswith(b"\x18%c" % LEASE_SECONDS):
                    self.error = "lease lost"
        self.input = data[at:]


@cache
def _headers(operation: str, token: bytes) -> bytes:
    fields = [(b":method", b"POST"), (b":scheme", b"http"), (b":path", grpc.PATHS[operation]), (b":authority", b"a")]
    fields += [(b"content-type", b"application/grpc"), (b"te", b"trailers")]
    fields += [(b"token", token)] * bool(token) + [(b"hasleader", b"true")] * (operation == "watch")
    return hpack.Encoder().encode([(name, value, True) for name, value in fields], huffman=False)  # without a table


class Crowd:
    """Clients of one protocol.

    :ivar errors: how often each has occurred, also if a repetition has succeeded.
    :ivar while_sending: is entered while the requests of a burst are sent.
    """

    def __init__(self, clients: Sequence[Client], *, has_tls: bool) -> None:
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        self.errors: Counter[str] = Counter()
        self.while_sending: Callable[[], AbstractContextManager[object]] = nullcontext
        self._clients = clients
        self._by_descriptor: dict[int, Client] = {}
        self._poller = select.epoll()
        self._context = None
        if has_tls:  # checking the certificate would only make the generator slower than the server
            self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            self._context.check_hostname, self._context.verify_mode = False, ssl.CERT_NONE
            self._context.set_alpn_protocols([clients[0].alpn])

    def connect(self, addresses: Sequence[str], *actions: str) -> float:
        """Let all connect and send requests, again after an error. Return the seconds until all are served."""

        def begin(client: Client) -> None:
            if not (is_repeated := client.socket is not None):
                self._dial(client, addresses[client.number % len(addresses)])
            self._ask(client, actions)
            if is_repeated:
                self._exchange(client, reads=False)

        began = time.monotonic()
        for client in self._clients:
            self._disconnect(client)
        self._wait(begin)
        return time.monotonic() - began

    def send(self, action: str) -> float:
        """Let each send one request, and return the seconds until the last response."""
        for client in self._clients:
            self._ask(client, [action])
        with self.while_sending():
            began = time.monotonic()
            for client in self._clients:
                self._exchange(client, reads=False)
        self._wait(None)
        return time.monotonic() - began

    def keep_sending(self, next_action: Callable[[Client], str | None]) -> None:
        """Let each send a request after every response, until it gets no further action."""
        busy, give_up = set(self._clients), time.monotonic() + _PATIENCE_SECONDS
        ready = self._clients
        while busy:
            if time.monotonic() > give_up:
                raise RuntimeError(f"{len(busy)} clients were not served; errors: {dict(self.errors)}")
            for client in ready:
                self._exchange(client)
                if client in busy and (client.socket is None or not client.unanswered):
                    self.errors.update([client.error] if client.error else [])
                    if client.socket is not None and (action := next_action(client)):
                        self._ask(client, [action])
                        self._exchange(client, reads=False)
                    else:
                        busy.remove(client)
            ready = [self._by_descriptor[descriptor] for descriptor, _ in self._poller.poll(0.1)]

    def insist(self, action: str) -> None:
        """Let each repeat a request until it is served."""
        asked = set[Client]()

        def next_action(client: Client) -> str | None:
            is_served = client in asked and not client.error
            asked.add(client)
            return None if is_served else action

        self.keep_sending(next_action)

    def disconnect(self) -> None:
        """Close all connections."""
        with self.while_sending():
            for client in self._clients:
                self._disconnect(client)

    def close(self) -> None:
        """Release everything."""
        self.while_sending = nullcontext
        self.disconnect()
        self._poller.close()

    def _ask(self, client: Client, actions: Iterable[str]) -> None:
        requests = [client.request(action) for action in actions]
        client.output += b"".join(requests)
        client.unanswered, client.error = len(requests), "" if client.socket else "no connection"

    def _dial(self, client: Client, address: str) -> None:
        host, _, port = address.rpartition(":")
        connection = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self._context is not None:
            connection = self._context.wrap_socket(connection, do_handshake_on_connect=False)
        connection.connect_ex((host, int(port)))
        client.socket, client.input, client.output = connection, b"", client.greeting()
        self._by_descriptor[connection.fileno()] = client
        self._poller.register(connection, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)

    def _disconnect(self, client: Client) -> None:
        if client.socket is not None:
            del self._by_descriptor[client.socket.fileno()]
            client.socket.close()
            client.socket = None

    def _exchange(self, client: Client, *, reads: bool = True) -> None:
        """Send and receive until the socket would block. TLS continues its handshake in either call."""
        connection = client.socket
        try:
            while connection is not None:
                while client.output:
                    client.output = client.output[connection.send(client.output) :]
                if not reads:
                    return
                if not (data := connection.recv(65536)):
                    raise ConnectionAbortedError
                client.input += data
                client.take_responses()
        except _WOULD_BLOCK:
            return
        except OSError as error:
            client.error = type(error).__name__
            self._disconnect(client)

    def _wait(self, begin: Callable[[Client], None] | None) -> None:
        """Serve the sockets until all clients have their responses.

        :param begin: starts or repeats the attempt of a client. Only a few start between two polls: otherwise their
            handshakes would time out while this process begins the others.
        """
        due, failed = [*self._clients] if begin else [], list[Client]()
        waiting = set() if begin else {each for each in self._clients if not each.error}
        self.errors.update(each.error for each in self._clients if each.error and not begin)
        give_up, next_repetition = time.monotonic() + _PATIENCE_SECONDS, 0.0
        while count := len(waiting) + len(failed) + len(due):
            if (now := time.monotonic()) > give_up:
                raise RuntimeError(f"{count} clients were not served; errors: {dict(self.errors)}")
            if now > next_repetition:
                due, failed, next_repetition = due + failed, [], now + _RETRY_SECONDS
            for _ in range(min(len(due), _BEGUN_TOGETHER)):
                assert begin is not None
                waiting.add(client := due.pop())
                begin(client)
                if client.socket is None:
                    waiting.remove(client)
                    failed.append(client)
            for descriptor, _ in self._poller.poll(0 if due else 0.1, len(self._clients)):
                self._exchange(client := self._by_descriptor[descriptor])
                if client in waiting and (client.socket is None or not client.unanswered):
                    waiting.remove(client)
                    self.errors.update([client.error] if client.error else [])
                    failed += [client] if begin and client.error not in ("", "lease lost") else []
