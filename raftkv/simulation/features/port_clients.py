"""Sends some operations of the simulated clients as bytes through the real HTTP, RPC and etcd ports of the nodes.

The responses become results in the history, so that all checks of a run apply to them. Each request has a connection of
its own, in the process of the node; the simulated network carries it there.
"""

from __future__ import annotations

import json
import random
from base64 import b64decode
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import msgpack
from twisted.internet.address import IPv4Address
from twisted.internet.protocol import connectionDone
from twisted.internet.testing import StringTransport

from raftkv.client_ports import ClientPorts, PortEnvironment, client_ports
from raftkv.errors import OutcomeUnknown
from raftkv.etcd.etcd_messages import METHODS
from raftkv.http2 import http2_frames as frames
from raftkv.http2.header_compression import encode_fields
from raftkv.interfaces import Command
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import ABSENT, ANY, EXISTS, OK, PRECONDITION_FAILED
from raftkv.kvstore.feature_levels import HIGHEST_LEVEL
from raftkv.protocols.framing import TERMINATOR, pack
from raftkv.protocols.handshake import Hello, Purpose, client_identity, encode_hello
from raftkv.protocols.rpc_port import rpc_messages
from raftkv.protocols.rpc_port.rpc_errors import decode_error
from raftkv.server.replica import Replica
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.simulation.checkers import Violation
from raftkv.simulation.client_requests import Served
from raftkv.simulation.features.feature import Feature, Run
from raftkv.simulation.history import ClientOperation
from raftkv.testing.network import ProcessConnections

_LOOPBACK: Final = IPv4Address("TCP", "127.0.0.1", 0)
_INCOMPLETE: Final = object()
_FAULT_STATUSES: Final = (429, 503, 504, 507)

#: A request, and a function that returns the record, the result or the error in the bytes received so far.
_Exchange = tuple[bytes, Callable[[bytes], Any]]


class Ports(Feature):
    """Send requests of half of the clients through the HTTP, RPC and etcd ports."""

    SHARE = 0.6

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv ports {simulation.seed}")
        self._clients = {f"c{number}" for number in range(0, len(simulation.workload.clients), 2)}
        self._ports: dict[ProcessConnections, ClientPorts] = {}

    def prepare(self) -> None:
        self.simulation.corruption.end()  # a response does not say whether its state was corrupted on purpose
        self.simulation.workload.send_to_port = self._send
        self.simulation.workload.caller = ANONYMOUS  # all clients share their leases

    def _send(
        self, process: ProcessConnections, operation: ClientOperation, command: Command, answer: Callable[[Any], None]
    ) -> bool:
        """See :attr:`raftkv.simulation.client_requests.Sender.send_to_port`."""
        kinds = _ports_for(operation) if operation.client in self._clients else ()
        if not kinds:
            return False
        kind, ports, clock = self._rng.choice(kinds), self._ports_of(process), self.cluster.clock
        request, parse = _EXCHANGES[kind](operation, command)

        def responded(outcome: Any) -> None:
            is_error = isinstance(outcome, Exception)
            self.counts[f"{'errors' if is_error else 'results'}_through_{kind}"] += 1
            if is_error or not operation.is_read:
                answer(outcome if is_error else (outcome,))
            else:
                answer(
                    Served(
                        found=outcome,
                        staleness_seconds=None,
                        at=clock.seconds(),
                        revision=0,
                        index=None,
                        is_excused=False,
                    )
                )

        protocol = ports.rpc.build_connection() if kind == "rpc" else ports.site.buildProtocol(_LOOPBACK)
        _Connection(process, protocol, parse, responded).send(request)
        return True

    def _ports_of(self, process: ProcessConnections) -> ClientPorts:
        if process not in self._ports:
            assert isinstance(process.node, Replica | UnavailableNode)  # for mypy
            environment = PortEnvironment(
                clock=process.clock, wall_seconds=self.cluster.wall_seconds, random=random.Random(self._rng.random())
            )
            self._ports = {each: ports for each, ports in self._ports.items() if not each.clock.is_dead}
            self._ports[process] = client_ports(
                process.node, self.cluster.config(process.identity.node_id), environment
            )
            self._ports[process].authorizer.startService()
        return self._ports[process]


def _ports_for(operation: ClientOperation) -> tuple[str, ...]:
    """Return the kinds of requests that can express an operation."""
    if not operation.is_plain:
        return ("rpc",) if operation.kind == "write" else ()
    is_simple = operation.expect == ANY and operation.sequence is None and operation.consistency == "linearizable"
    return (
        ("http", "rpc", "grpc", "grpc", "gateway", "gateway")
        if is_simple and operation.kind != "delete"
        else ("http", "rpc")
    )


class _Connection(StringTransport):
    """The node's end of a connection for one request; it is closed after the response."""

    bufferSize = 2**62  # Twisted's name

    def __init__(
        self, process: ProcessConnections, protocol: Any, parse: Callable[[bytes], Any], done: Callable[[Any], None]
    ) -> None:
        super().__init__(_LOOPBACK, _LOOPBACK, lenient=True)
        self._clock = process.clock
        self._protocol = protocol
        self._parse = parse
        self._done = done
        self._is_over = False

    def send(self, request: bytes) -> None:
        self._protocol.makeConnection(self)
        self._protocol.dataReceived(request)

    def write(self, data: bytes) -> None:
        super().write(bytes(data))
        self._clock.callLater(0, self._read)  # outside the port, which would catch a violation

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))

    def loseConnection(self) -> None:
        self.disconnecting = True
        self._clock.callLater(0, self._read)

    def abortConnection(self) -> None:
        self.loseConnection()

    def _read(self) -> None:
        outcome = _INCOMPLETE if self._is_over else self._parse(self.value())
        if not self._is_over and (outcome is not _INCOMPLETE or self.disconnecting):
            self._is_over = True
            self._protocol.connectionLost(connectionDone)
            self._done(OutcomeUnknown("the connection was closed") if outcome is _INCOMPLETE else outcome)


# -- the RPC port ------------------------------------------------------------------------------------------------


def _rpc(operation: ClientOperation, command: Command) -> _Exchange:
    request: tuple[Any, ...] = (rpc_messages.WRITE, 0, (command,), 0)
    if operation.is_read:
        request = (rpc_messages.GET, 0, (operation.key,), rpc_messages.CONSISTENCY_NUMBERS[operation.consistency])
        if operation.max_stale_seconds is not None:
            request = (*request, int(operation.max_stale_seconds * 1000))

    def parse(data: bytes) -> Any:
        unpacker = msgpack.Unpacker(use_list=False)
        unpacker.feed(data)
        for message in unpacker:
            match message:
                case (rpc_messages.RESULT, 0, (result,), *_):
                    return result
                case (rpc_messages.ERROR, 0, *error):
                    return decode_error(*error)
        return _INCOMPLETE

    hello = encode_hello(
        Hello(identity=replace(client_identity(), feature_level=HIGHEST_LEVEL), purpose=Purpose.CLIENT)
    )
    return b"".join(pack(message) + TERMINATOR for message in (hello, request)), parse


# -- HTTP --------------------------------------------------------------------------------------------------------


def _http(operation: ClientOperation, command: Command) -> _Exchange:
    path, headers = f"/v1/kv/{operation.key.decode()}", []
    if operation.consistency != "linearizable":
        path += f"?consistency={operation.consistency}"
    if operation.max_stale_seconds is not None:
        path += f"&max_stale={operation.max_stale_seconds}"
    if operation.expect != ANY:
        conditions = {ABSENT: "If-None-Match: *", EXISTS: "If-Match: *"}
        headers.append(conditions.get(operation.expect, f'If-Match: "{operation.expect}"'))
    if operation.sequence is not None:
        headers += [f"X-Client-Id: {operation.client}", f"X-Request-Seq: {operation.sequence}"]

    def read(status: int, document: Any) -> Any:
        error = document.get("error", {})
        if status in _FAULT_STATUSES:
            return decode_error(error["code"], error["message"], error["outcome"], {})
        if error.get("code") == "precondition_failed":
            return (PRECONDITION_FAILED, document["mod_revision"])
        if error.get("code") == "key_not_found" and operation.is_read:
            return None
        if error:
            raise Violation("wrong answer", f"{operation} got {status} {document}")
        if operation.is_read:
            value = document["value"].encode() if "value" in document else b64decode(document["value_base64"])
            return (value, document["create_revision"], document["mod_revision"], document["version"], 0)
        return (OK, document["revision"], *((document["deleted"],) if operation.kind == "delete" else ()))

    return _http_exchange(f"{operation.kind.upper()} {path}", headers, operation.value, read)


def _http_exchange(route: str, headers: list[str], body: bytes, read: Callable[[int, Any], Any]) -> _Exchange:
    def parse(data: bytes) -> Any:
        head, _, document = data.partition(b"\r\n\r\n")
        return read(int(head.split()[1]), json.loads(document)) if document.endswith(b"\n") else _INCOMPLETE

    lines = [f"{route} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body, parse


# -- etcd's API: its errors do not say whether a write was applied -----------------------------------------------


def _etcd_call(operation: ClientOperation) -> tuple[Any, dict[str, bytes]]:
    if operation.is_read:
        return METHODS["/etcdserverpb.KV/Range"], {"key": operation.key}
    return METHODS["/etcdserverpb.KV/Put"], {"key": operation.key, "value": operation.value}


def _etcd_outcome(operation: ClientOperation, response: Any) -> Any:
    if not operation.is_read:
        return (OK, response.header.revision)
    records = [(kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease) for kv in response.kvs]
    return records[0] if records else None


def _gateway(operation: ClientOperation, command: Command) -> _Exchange:
    method, request = _etcd_call(operation)

    def read(status: int, document: Any) -> Any:
        if status in _FAULT_STATUSES:
            return OutcomeUnknown(document["message"])
        if "header" not in document:
            raise Violation("wrong answer", f"{operation} got {status} {document}")
        return _etcd_outcome(operation, method.response.from_json(document))

    body = json.dumps(method.request.to_json(request)).encode()
    return _http_exchange(f"POST {method.gateway_paths[0]}", [], body, read)


def _grpc(operation: ClientOperation, command: Command) -> _Exchange:
    method, request = _etcd_call(operation)
    message = method.request.encode(request)
    head = encode_fields(
        *((b":method", b"POST"), (b":scheme", b"http"), (b":path", method.path.encode())),
        *((b":authority", b"localhost"), (b"content-type", b"application/grpc")),
    )

    def parse(data: bytes) -> Any:
        body, start = b"", 0
        while start + frames.FRAME_HEAD.size <= len(data):
            length_and_type, flags, stream = frames.FRAME_HEAD.unpack_from(data, start)
            length, kind = divmod(length_and_type, 256)
            start += frames.FRAME_HEAD.size + length
            if kind == frames.DATA:
                body += data[start - length : start]
            elif stream and kind == frames.HEADERS and flags & frames.END_STREAM:
                return _etcd_outcome(operation, method.response.decode(body[5:])) if body else OutcomeUnknown()
        return _INCOMPLETE

    sent = (
        frames.frame(frames.SETTINGS, 0, 0),
        frames.frame(frames.HEADERS, frames.END_HEADERS, 1, head),
        frames.frame(frames.DATA, frames.END_STREAM, 1, len(message).to_bytes(5) + message),
    )
    return frames.PREFACE + b"".join(sent), parse


_EXCHANGES: Final = {"rpc": _rpc, "http": _http, "gateway": _gateway, "grpc": _grpc}
