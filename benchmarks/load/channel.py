"""A gRPC connection for calls of any kind, with or without TLS, that never blocks.

:mod:`benchmarks.load.grpc` is leaner still, but has one kind of call on each connection.
"""

import select
import socket
import ssl
import struct
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache
from random import Random
from typing import Final

import hpack
from hpack.hpack import encode_integer

from benchmarks.load import grpc
from benchmarks.load.grpc import frame

_TABLE_BYTES: Final = 4096
_FIRST_INDEX: Final = 62  # of HPACK's dynamic table
_FRAME_BYTES: Final = 16384
_IO_BYTES: Final = 256 * 1024
_TIMEOUT: Final = b"grpc-timeout"
_CANCEL: Final = (8).to_bytes(4)
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

Header = tuple[bytes, bytes]


@cache
def _literal(header: Header) -> bytes:
    return hpack.Encoder().encode([header])


class _HeaderEncoder:
    """Compresses headers as Go's client does, in a fraction of the time that ``hpack`` needs."""

    def __init__(self) -> None:
        self._numbers: dict[Header, int] = {}  # the table, oldest first
        self._added = self._size_bytes = 0
        self._last_timeout: Header = (b"", b"")

    def encode(self, headers: Sequence[Header]) -> bytes:
        block = bytearray()
        for header in headers:
            block += self._index(header, 7) if header in self._numbers else self._add(header)
        return bytes(block)

    def _index(self, header: Header, bits: int) -> bytearray:
        index = encode_integer(_FIRST_INDEX + self._added - self._numbers[header], bits)
        index[0] |= 1 << bits
        return index

    def _add(self, header: Header) -> bytes:
        encoded = _literal(header)
        if header[0] == _TIMEOUT:
            if self._last_timeout in self._numbers:  # its name is in the table
                encoded = bytes(self._index(self._last_timeout, 6)) + encoded[len(_literal((_TIMEOUT, b""))) - 1 :]
            self._last_timeout = header
        self._numbers[header] = self._added = self._added + 1
        self._size_bytes += 32 + sum(map(len, header))
        while self._size_bytes > _TABLE_BYTES:
            oldest = next(iter(self._numbers))
            del self._numbers[oldest]
            self._size_bytes -= 32 + sum(map(len, oldest))
        return encoded


@dataclass(slots=True)
class _Stream:
    received: Callable[[bytes], None]
    ended: Callable[[str], None]
    window: int
    unconfirmed_bytes: int = 0
    data: bytearray = field(default_factory=bytearray)


class Channel:
    """One connection; :func:`exchange` sends and receives its data.

    :param ca_file: the certificate of the server's CA; ``None`` without TLS.
    """

    def __init__(self, address: str, ca_file: str | None) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), timeout=60.0)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if ca_file:
            self._socket = _tls_context(ca_file).wrap_socket(self._socket, server_hostname=host)
        self._socket.setblocking(False)
        self.fileno, self.close = self._socket.fileno, self._socket.close
        self._method_and_scheme = b"\x83\x87" if ca_file else b"\x83\x86"
        self._common = [(b":authority", address.encode()), (b"content-type", b"application/grpc"), (b"te", b"trailers")]
        self._encoder, self._decoder, self._chance = _HeaderEncoder(), hpack.Decoder(), Random(0)
        self._errors: dict[bytes, str] = {}  # by header block, while the decoder's table stays the same
        self._streams: dict[int, _Stream] = {}
        self._next_stream = 1
        self._window = self._stream_window = grpc.FIRST_WINDOW
        self._unconfirmed_bytes = 0
        self._waiting: deque[tuple[int, bytes, int]] = deque()  # for room in a window: stream, data, last flags
        self._input, self._output = b"", bytearray(grpc.GREETING)

    def call(self, path: bytes, request: bytes, done: Callable[[bytes, str], None], seconds: float) -> int:
        """Make a single call, and return its stream.

        :param done: gets the response, and the server's error or an empty text.
        :param seconds: the deadline that the server is told, below 100; :meth:`cancel` gives up.
        """
        parts: list[bytes] = []
        timeout = (_TIMEOUT, b"%du" % (1e6 * seconds - self._chance.randrange(1000)))  # Go sends the remaining time
        stream = self.open(path, parts.append, lambda error: done(b"".join(parts), error), timeout)
        self.send(stream, request, grpc.END_STREAM)
        return stream

    def open(self, path: bytes, received: Callable[[bytes], None], ended: Callable[[str], None], *more: Header) -> int:
        """Begin a call that streams, and return its stream. ``received`` gets each message, ``ended`` the error."""
        stream, self._next_stream = self._next_stream, self._next_stream + 2
        self._streams[stream] = _Stream(received, ended, self._stream_window)
        block = self._method_and_scheme + self._encoder.encode([(b":path", path), *self._common, *more])
        self._output += frame(grpc.HEADERS, grpc.END_HEADERS, stream, block)
        return stream

    def send(self, stream: int, message: bytes, flags: int = 0) -> None:
        """Queue a message of a stream."""
        self._waiting.append((stream, len(message).to_bytes(5) + message, flags))
        self._frame_waiting()

    def cancel(self, stream: int) -> None:
        """End a call with the error ``cancelled``, unless it has ended."""
        if stream in self._streams:
            self._output += frame(grpc.RST_STREAM, 0, stream, _CANCEL)
            self._streams.pop(stream).ended("cancelled")

    def _frame_waiting(self) -> None:
        while self._waiting:
            number, data, flags = self._waiting.popleft()
            if (stream := self._streams.get(number)) is None:
                continue
            size = max(0, min(len(data), self._window, stream.window, _FRAME_BYTES))
            if size < len(data):
                self._waiting.appendleft((number, data[size:], flags))
                flags = 0
            if not size:
                return
            self._output += frame(grpc.DATA, flags, number, data[:size])
            self._window -= size
            stream.window -= size

    def flush(self) -> bool:
        """Send as much as the socket takes; return whether that was everything."""
        try:
            while self._output:
                del self._output[: self._socket.send(self._output[:_IO_BYTES])]
        except _WOULD_BLOCK:
            return False
        return True

    def receive(self) -> None:
        """Read what has arrived, and run the callbacks.

        :raises ConnectionError: the server has closed the connection.
        """
        parts = [self._input]
        for _ in range(256):  # with TLS, a read returns one record
            try:
                parts.append(self._socket.recv(4 * _FRAME_BYTES))
            except _WOULD_BLOCK:
                break
            if not parts[-1]:
                raise ConnectionError("the server has closed a connection")
        data, at = b"".join(parts), 0
        while len(data) - at >= 9:
            high, low, kind, flags, stream = grpc.FRAME_HEAD.unpack_from(data, at)
            if (end := at + 9 + (high << 16 | low)) > len(data):
                break
            self._frame_received(kind, flags, stream, data[at + 9 : end])
            at = end
        self._input = data[at:]
        self._frame_waiting()

    def _frame_received(self, kind: int, flags: int, number: int, payload: bytes) -> None:
        stream = self._streams.get(number)
        if kind == grpc.DATA:
            self._data_received(number, payload)
        elif kind == grpc.HEADERS:
            error = self._error_in(payload)
            if stream and flags & grpc.END_STREAM:
                self._streams.pop(number).ended(error)
        elif kind == grpc.RST_STREAM and stream:
            self._streams.pop(number).ended(f"reset with code {int.from_bytes(payload)}")
        elif kind == grpc.WINDOW_UPDATE and stream:
            stream.window += int.from_bytes(payload)
        elif kind == grpc.WINDOW_UPDATE and not number:
            self._window += int.from_bytes(payload)
        elif kind == grpc.PING and not flags & grpc.ACK:
            self._output += frame(grpc.PING, grpc.ACK, 0, payload)
        elif kind == grpc.SETTINGS and not flags & grpc.ACK:
            window = dict(struct.iter_unpack(">HI", payload)).get(grpc.INITIAL_WINDOW_SIZE, self._stream_window)
            for each in self._streams.values():
                each.window += window - self._stream_window
            self._stream_window = window
            self._output += frame(grpc.SETTINGS, grpc.ACK, 0, b"")
        elif kind == grpc.GOAWAY:
            raise ConnectionError(f"the server closes a connection: {payload[4:]!r:.200}")

    def _data_received(self, number: int, payload: bytes) -> None:
        self._unconfirmed_bytes += len(payload)
        if self._unconfirmed_bytes > grpc.RAISE_AFTER_BYTES:
            self._output += frame(grpc.WINDOW_UPDATE, 0, 0, self._unconfirmed_bytes.to_bytes(4))
            self._unconfirmed_bytes = 0
        if (stream := self._streams.get(number)) is None:
            return
        stream.unconfirmed_bytes += len(payload)
        if stream.unconfirmed_bytes > grpc.RAISE_AFTER_BYTES:
            self._output += frame(grpc.WINDOW_UPDATE, 0, number, stream.unconfirmed_bytes.to_bytes(4))
            stream.unconfirmed_bytes = 0
        data = stream.data
        data += payload
        while len(data) >= (end := 5 + int.from_bytes(data[1:5])):
            message = bytes(data[5:end])
            del data[:end]
            stream.received(message)

    def _error_in(self, block: bytes) -> str:
        if block in self._errors:
            return self._errors[block]
        table = list(self._decoder.header_table.dynamic_entries)
        headers = {str(name): str(value) for name, value in self._decoder.decode(block)}
        status = headers.get("grpc-status", "missing")
        error = self._errors[block] = "" if status == "0" else f"status {status}: {headers.get('grpc-message')}"
        if table != list(self._decoder.header_table.dynamic_entries):
            self._errors.clear()
        return error


@cache
def _tls_context(ca_file: str) -> ssl.SSLContext:
    context = ssl.create_default_context(cafile=ca_file)
    context.set_alpn_protocols(["h2"])
    return context


def exchange(channels: Sequence[Channel], seconds: float) -> None:
    """Send the queued data, wait for at most the given time until data arrives, and receive it."""
    blocked = [each for each in channels if not each.flush()]
    for each in select.select(channels, blocked, [], max(0.0, seconds))[0]:  # epoll would round up to milliseconds
        each.receive()
