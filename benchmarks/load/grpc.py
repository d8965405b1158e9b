"""A minimal codec for etcd's protocol, gRPC over HTTP/2.

A gRPC library in Python needs more CPU time for a request than etcd itself, so the generator would be measured. Here,
the headers of a request are six bytes, which refer to the table filled by the first request, and the bodies are
protocol buffers of two fields. Flow control is respected in both directions. A response counts as a success if it has a
message: an error has only trailers.
"""

import struct
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import chain, cycle, repeat
from random import Random
from typing import Final

import hpack

from raftkv.cli.bench.codecs import put_encoder
from raftkv.cli.bench.load import Load
from raftkv.etcd.protobuf_schema import varint

DATA, HEADERS, RST_STREAM, SETTINGS, PING, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 6, 7, 8
END_STREAM, END_HEADERS, ACK = 0x1, 0x4, 0x1
_ENABLE_PUSH, INITIAL_WINDOW_SIZE, _MAX_FRAME_SIZE = 2, 4, 5
_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_LARGE_WINDOW: Final = 2**31 - 1
FIRST_WINDOW: Final = 65535  # of a connection, until it is raised (RFC 9113, 6.9.2)
RAISE_AFTER_BYTES: Final = 2**24
FRAME_HEAD = struct.Struct(">BHBBI")

PATHS: Final = {
    "put": b"/etcdserverpb.KV/Put",
    "get": b"/etcdserverpb.KV/Range",
    "range": b"/etcdserverpb.KV/Range",
    "cas": b"/etcdserverpb.KV/Txn",
    "grant": b"/etcdserverpb.Lease/LeaseGrant",
    "keepalive": b"/etcdserverpb.Lease/LeaseKeepAlive",
    "watch": b"/etcdserverpb.Watch/Watch",
    "lock": b"/v3lockpb.Lock/Lock",
    "unlock": b"/v3lockpb.Lock/Unlock",
}


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    """Return one frame of HTTP/2."""
    size = len(payload)
    return FRAME_HEAD.pack(size >> 16, size & 0xFFFF, kind, flags, stream) + payload


#: Starts a connection, and removes all limits on what the server may send.
GREETING: Final = (
    _PREFACE
    + frame(SETTINGS, 0, 0, struct.pack(">HIHI", _ENABLE_PUSH, 0, INITIAL_WINDOW_SIZE, _LARGE_WINDOW))
    + frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", _LARGE_WINDOW - FIRST_WINDOW))
)


@cache
def _field_head(number: int, size_bytes: int) -> bytes:
    return bytes(varint(number << 3 | 2) + varint(size_bytes))


def field(number: int, value: bytes) -> bytes:
    """Return a field of bytes of a protocol buffer."""
    return _field_head(number, len(value)) + value


def body(operation: str, key: bytes, value: bytes) -> bytes:
    """Return a PutRequest or a RangeRequest."""
    if operation == "put":
        return field(1, key) + field(2, value)
    return field(1, key)


def swap_body(key: bytes, revision: int, value: bytes) -> bytes:
    """Return Kubernetes' update: if the key was last written at the revision, put it, or else get it."""
    compare = b"\x10\x02%b\x30%b" % (field(3, key), bytes(varint(revision)))  # MOD, key, mod_revision
    named = field(1, key)
    return field(1, compare) + field(2, field(2, named + field(2, value))) + field(3, field(1, named))


_PUT_BODY: Final = partial(body, "put")


def _text(value: bytes) -> bytes:
    """Return a header's string, not compressed; under 127 bytes."""
    return bytes([len(value)]) + value


def first_headers(path: bytes, authority: bytes) -> bytes:
    """Return the headers of the first request, four of which enter the table (RFC 7541, 6.2.1)."""
    return (
        b"\x83\x86"  # :method POST, :scheme http
        + (b"\x44" + _text(path))
        + (b"\x41" + _text(authority))
        + (b"\x5f" + _text(b"application/grpc"))
        + (b"\x40" + _text(b"te") + _text(b"trailers"))
    )


#: The same as indexes: the latest that entered the table is 62.
LATER_HEADERS: Final = b"\x83\x86\xc1\xc0\xbf\xbe"

LIKE_GO: Final = "like Go"  #: the interface of a load with :func:`headers_like_go`


@cache
def headers_like_go(path: bytes, authority: bytes, token: str | None) -> list[bytes]:
    """Return header blocks to send in a cycle, as Go's client writes them for calls with a deadline.

    Each adds a new ``grpc-timeout`` to the table, which shifts all indexes. The first one empties the table.
    """
    encoder = hpack.Encoder()
    encoder.header_table_size = 0
    encoder.header_table_size = 4096
    fields = [
        *((b":method", b"POST"), (b":scheme", b"http"), (b":path", path), (b":authority", authority)),
        *((b"content-type", b"application/grpc"), (b"user-agent", b"grpc-go/1.38.0"), (b"te", b"trailers")),
        *([(b"token", token.encode())] if token else []),
    ]
    return [
        encoder.encode([*fields, (b"grpc-timeout", b"%du" % microseconds), (b"client-api-version", b"3.5")])
        for microseconds in Random(0).sample(range(4_990_000, 5_000_000), 1000)
    ]


class GrpcCodec:
    """One connection to etcd's API."""

    is_closing = False  # etcd is not stopped while it is measured

    def __init__(self, load: Load) -> None:
        self.codes: Counter[str] = Counter()
        self._body = (
            put_encoder(load, _PUT_BODY) if load.operation == "put" else partial(body, load.operation, value=b"")
        )
        self._path = PATHS[load.operation]
        self._authority = load.addresses[0].encode()
        self._next = 0
        self._buffer = b""
        self._unconfirmed = 0  # bytes that came since the window was last raised
        self._answered: set[int] = set()  # streams of which a message has come
        self._window = FIRST_WINDOW  # what the other side takes on this connection
        self._stream_window = FIRST_WINDOW  # what it takes on a new stream
        self._stream_windows: dict[int, int] = {}  # only of those that wait
        self._max_frame_bytes = 16384
        self._waiting: deque[tuple[int, bytes]] = deque()  # bodies that wait for room, in order
        # The indexes may be used only once the first request has filled the table, so it goes alone in front.
        token = b"\0" + _text(b"token") + _text(load.token.encode()) if load.token else b""  # not in the table
        first = first_headers(self._path, self._authority)
        self._headers: Iterator[bytes] = chain([first + token], repeat(LATER_HEADERS + token))
        if load.interface == LIKE_GO:
            self._headers = cycle(headers_like_go(self._path, self._authority, load.token))

    def greeting(self) -> bytes:
        """Start the connection."""
        return GREETING

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a stream for each key."""
        frames: list[bytes] = []
        for key in keys:
            stream = 2 * self._next + 1
            self._next += 1
            frames.append(frame(HEADERS, END_HEADERS, stream, next(self._headers)))
            message = self._body(key)
            message = b"\0" + struct.pack(">I", len(message)) + message
            fits = len(message) <= min(self._window, self._stream_window, self._max_frame_bytes)
            if fits and not self._waiting:
                self._window -= len(message)
                frames.append(frame(DATA, END_STREAM, stream, message))
            else:
                self._waiting.append((stream, message))
        frames.append(self._send_waiting())
        return b"".join(frames)

    def _send_waiting(self) -> bytes:
        """Return as much of the bodies that wait as the other side takes now."""
        frames: list[bytes] = []
        while self._waiting:
            stream, rest = self._waiting[0]
            room = min(self._window, self._stream_windows.get(stream, self._stream_window), self._max_frame_bytes)
            if room <= 0:
                break
            piece, rest = rest[:room], rest[room:]
            frames.append(frame(DATA, 0 if rest else END_STREAM, stream, piece))
            self._window -= len(piece)
            if rest:
                self._waiting[0] = (stream, rest)
                known = self._stream_windows.get(stream, self._stream_window)
                self._stream_windows[stream] = known - len(piece)
            else:
                self._waiting.popleft()
                self._stream_windows.pop(stream, None)
        return b"".join(frames)

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode frames."""
        return self._decode_frames(data, None)

    def _decode_frames(
        self, data: bytes, payloads: Mapping[int, list[bytes]] | None
    ) -> tuple[list[int], list[int], bytes]:
        """Decode frames, and append the data of each stream to its list in ``payloads``."""
        good: list[int] = []
        bad: list[int] = []
        reply: list[bytes] = []
        buffer = self._buffer + data
        at, end = 0, len(buffer)
        answered = self._answered
        while end - at >= 9:
            high, low, kind, flags, stream = FRAME_HEAD.unpack_from(buffer, at)
            after = at + 9 + (high << 16 | low)
            if after > end:
                break
            if kind == DATA:
                answered.add(stream)
                self._unconfirmed += after - at - 9
                if payloads is not None:
                    payloads[stream].append(buffer[at + 9 : after])
            elif kind == HEADERS:
                if flags & END_STREAM:
                    if stream in answered:
                        answered.discard(stream)
                        good.append(stream >> 1)
                    else:
                        bad.append(stream >> 1)
                        self.codes["error"] += 1
            else:
                reply.append(self._other_frame(kind, flags, stream, buffer[at + 9 : after], bad))
            at = after
        self._buffer = buffer[at:]
        if self._unconfirmed > RAISE_AFTER_BYTES:
            reply.append(frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", self._unconfirmed)))
            self._unconfirmed = 0
        return good, bad, b"".join(reply)

    def _other_frame(self, kind: int, flags: int, stream: int, payload: bytes, bad: list[int]) -> bytes:
        if kind == SETTINGS and not flags & ACK:
            for at in range(0, len(payload), 6):
                name, value = struct.unpack_from(">HI", payload, at)
                if name == INITIAL_WINDOW_SIZE:
                    for each in self._stream_windows:
                        self._stream_windows[each] += value - self._stream_window
                    self._stream_window = value
                elif name == _MAX_FRAME_SIZE:
                    self._max_frame_bytes = value
            return frame(SETTINGS, ACK, 0, b"") + self._send_waiting()
        if kind == PING and not flags & ACK:
            return frame(PING, ACK, 0, payload)
        if kind == WINDOW_UPDATE:
            (added,) = struct.unpack(">I", payload)
            if stream == 0:
                self._window += added
            elif stream in self._stream_windows:
                self._stream_windows[stream] += added
            return self._send_waiting()
        if kind == RST_STREAM:
            self._answered.discard(stream)
            bad.append(stream >> 1)
            self.codes["reset"] += 1
        elif kind == GOAWAY:
            raise RuntimeError(f"the server closes the connection: {payload[8:]!r:.200}")
        return b""


class GrpcStream(GrpcCodec):
    """A connection with one call that streams in both directions. It can receive 2 GiB."""

    def __init__(self, load: Load) -> None:
        super().__init__(load)
        self._stream_windows[1] = FIRST_WINDOW
        self._unsent = b""

    @staticmethod
    def message(request: bytes) -> bytes:
        """Return a request with the prefix of gRPC."""
        return len(request).to_bytes(5) + request

    def greeting(self) -> bytes:
        """Start the connection and the call."""
        return super().greeting() + frame(HEADERS, END_HEADERS, 1, next(self._headers))

    def send(self, messages: bytes) -> bytes:
        """Return the frames that can be sent now."""
        self._unsent += messages
        return self._send_waiting()

    def _send_waiting(self) -> bytes:
        frames = []
        while (size := min(len(self._unsent), self._window, self._stream_windows[1], self._max_frame_bytes)) > 0:
            frames.append(frame(DATA, 0, 1, self._unsent[:size]))
            self._unsent = self._unsent[size:]
            self._window -= size
            self._stream_windows[1] -= size
        return b"".join(frames)

    def receive(self, data: bytes) -> tuple[bytes, bytes]:
        """Return the data of the stream, and a reply that must be sent at once."""
        parts: list[bytes] = []
        ended, failed, reply = self._decode_frames(data, {1: parts})
        if ended or failed:
            raise RuntimeError("the server has ended the stream")
        return b"".join(parts), reply
