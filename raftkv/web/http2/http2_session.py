"""The state of one HTTP/2 connection: streams, flow control, and limits on floods. Time-outs are left to its owner.

Every violation ends the whole connection, also those for which a reset of the stream would do (RFC 9113, 5.4.1). So a
client cannot evade the limit on resets by making the server send them.
"""

from collections import OrderedDict, deque
from collections.abc import Callable
from typing import Final

from raftkv.web.http2 import http2_frames as frames
from raftkv.web.http2.header_compression import HeaderDecoder
from raftkv.web.http2.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES,
    HEADERS,
    MAX_31_BITS,
    Http2Code,
    Http2Error,
    frame,
)

FLOOD_PER_SECOND: Final = 200  #: frames that serve no request
FLOOD_BURST: Final = 1000
FRAMES_AT_ONCE: Final = 256  #: after these the session pauses, so that other connections have their turn
WINDOW_BYTES: Final = 4 * 1024 * 1024  #: that a client may send ahead, on a stream and on the connection
OUTPUT_BYTES: Final = 128 * 1024  #: of frames for one write; further data waits in the queue of its stream
#: Long output is kept in pieces of this size. A ``bytearray`` copies its second half when the first has been removed.
PIECE_BYTES: Final = 1024 * 1024

# gRPC's clients send a ping and window updates for each response, to measure the bandwidth: thousands in a second.
_EARNED_PER_MESSAGE: Final = 4
_BYTES_PER_EARNED: Final = 2048
_STREAMS_PER_COST: Final = 1000  # a new window for so many streams counts as one frame of a flood

# Go's client sends this ping whenever data arrives and none is outstanding, to find out whether its windows are too
# small. A prompt reply would cause another one for the next response, and double the system calls of both sides.
_BANDWIDTH_PING: Final = bytes((2, 4, 16, 16, 9, 14, 7, 7))

_REOPEN_BYTES: Final = WINDOW_BYTES // 4
_HAS_PREFIX: Final = frames.PADDED | frames.HAS_PRIORITY
_PAYLOAD_BYTES: Final = {frames.PRIORITY: 5, frames.RST_STREAM: 4, frames.PING: 8, frames.WINDOW_UPDATE: 4}
_OF_CONNECTION: Final = frozenset({frames.SETTINGS, frames.PING, frames.GOAWAY})
_OF_STREAM: Final = frozenset({frames.PRIORITY, frames.RST_STREAM})

_pack_head: Final = frames.FRAME_HEAD.pack
_unpack_head: Final = frames.FRAME_HEAD.unpack_from


def _violation(reason: str) -> Http2Error:
    return Http2Error(Http2Code.PROTOCOL_ERROR, reason)


class Http2Stream:
    """One request and its response. A subclass implements the methods; the session sets the attributes.

    :ivar is_receiving: whether the client may send more.
    :ivar has_responded: whether the headers of the response have been sent.
    :ivar queue: pieces of data that wait for a window or for the connection; ``None`` if there are none.
    :ivar queued_bytes: their size.
    :ivar trailers: to send after the queue.
    :ivar dequeued_bytes: total of the data that has left its queue.
    """

    __slots__ = (
        "dequeued_bytes",
        "has_responded",
        "is_receiving",
        "queue",
        "queued_bytes",
        "stream_id",
        "trailers",
        "unacknowledged_bytes",
        "window_bytes",
    )

    stream_id: int
    window_bytes: int
    unacknowledged_bytes: int
    dequeued_bytes: int
    is_receiving: bool
    has_responded: bool
    queue: deque[bytearray] | None
    queued_bytes: int
    trailers: bytes | None

    def headers_received(self, headers: dict[bytes, bytes]) -> None:
        """Begin the request."""
        raise NotImplementedError

    def data_received(self, data: bytes) -> None:
        """Process a piece of the request. It is the last one, and may be empty, if ``is_receiving`` is false."""
        raise NotImplementedError

    def drained(self) -> None:
        """Note that the queue has become empty. This must not call the session."""
        raise NotImplementedError

    def reset_cost(self) -> float:
        """Return as how many frames of a flood a reset counts now, before any response; 0 if it is ordinary."""
        raise NotImplementedError

    def cancel(self) -> None:
        """Stop, and send nothing more: the client has reset the stream, or the connection has ended."""
        raise NotImplementedError


class Http2Session:
    """Turns received bytes into calls of streams, and their responses into bytes.

    Windows of requests are reopened at once: the streams limit the size of the data that they keep.

    :ivar streams: the open streams by id.
    :ivar max_streams: how many may be open. A client delays further requests, without an error.
    :ivar is_paused: set by a stream or by :meth:`receive`, which then keeps the remaining input. The owner clears it.
    :ivar is_going_away: whether the client was told to open no more streams.
    :ivar incomplete_since: when the incomplete preface or header block began; ``None`` if there is none.
    :ivar dequeued_bytes: total of the data that has left the queues of streams.
    :ivar pings: when the pings of :meth:`ping` that have no reply yet were sent. The owner may clear it.
    """

    def __init__(
        self, new_stream: Callable[[], Http2Stream], *, max_streams: int, max_header_bytes: int, now_seconds: float
    ) -> None:
        self.max_streams = max_streams
        self._new_stream = new_stream
        self._max_header_bytes = max_header_bytes
        self._decode = HeaderDecoder(max_header_bytes).decode
        self.streams: dict[int, Http2Stream] = {}
        self.is_paused = False
        self.is_going_away = False
        self._highest_id = 0
        self._last_served_id = 0
        # input
        self._input = b""
        self._has_preface = False
        self._required_kind: int | None = frames.SETTINGS  # of the next frame
        self._block = bytearray()  # headers that await a CONTINUATION
        self._block_flags = self._block_stream_id = 0
        self.incomplete_since: float | None = now_seconds
        self._unacknowledged_bytes = 0
        # floods
        self._now_seconds = self._refilled_seconds = now_seconds
        self._allowed_frames: float = FLOOD_BURST
        self._earned_frames = 0
        self._max_earned_frames = 2 * _EARNED_PER_MESSAGE * max_streams
        # output
        self._window_bytes = self._initial_window_bytes = frames.DEFAULT_WINDOW_BYTES
        self._sendable: OrderedDict[int, Http2Stream] = OrderedDict()  # streams with a queue, in the order of turns
        self._queued_bytes = 0
        self._holds_ping = False
        self.pings: list[float] = []
        self._sent_pings = 0
        self.dequeued_bytes = 0
        settings = (
            frames.SETTING.pack(frames.MAX_CONCURRENT_STREAMS, max_streams)
            + frames.SETTING.pack(frames.INITIAL_WINDOW_SIZE, WINDOW_BYTES)
            + frames.SETTING.pack(frames.MAX_HEADER_LIST_SIZE, max_header_bytes)
        )
        self._output = bytearray(frame(frames.SETTINGS, 0, 0, settings))
        self._open_window(0, WINDOW_BYTES - frames.DEFAULT_WINDOW_BYTES)

    @property
    def input_bytes(self) -> int:
        """Size of the input that has not been processed."""
        return len(self._input) + len(self._block)

    @property
    def unsent_bytes(self) -> int:
        """Size of the output that has not been taken."""
        return len(self._output) + self._queued_bytes

    @property
    def is_blocked(self) -> bool:
        """Whether data waits for the window of the connection, and not only for those of streams."""
        return bool(self._sendable) and not self._window_bytes

    # -- requests -----------------------------------------------------------------------------------------------------

    def receive(self, data: bytes, now_seconds: float) -> None:
        """Process the input that is left from earlier calls, and then this data.

        :raises Http2Error: the owner has to call :meth:`go_away` and :meth:`close`.
        """
        self._now_seconds = now_seconds
        if self._input:
            data = self._input + data
        position, size = 0, len(data)
        if not self._has_preface:
            position = len(frames.PREFACE)
            if not frames.PREFACE.startswith(data[:position]):
                raise _violation("invalid connection preface")
            if size < position:
                self._input = data
                return
            self._has_preface = True
        for _ in range(FRAMES_AT_ONCE):
            if position + 9 > size or self.is_paused:
                break
            first, flags, stream_id = _unpack_head(data, position)
            length, kind = first >> 8, first & 255
            if length > FRAME_BYTES:
                raise Http2Error(Http2Code.FRAME_SIZE_ERROR, f"a frame has {length} bytes, at most {FRAME_BYTES} fit")
            end = position + 9 + length
            if end > size:
                if kind == HEADERS and self.incomplete_since is None:
                    self.incomplete_since = now_seconds
                break
            payload = data[position + 9 : end]
            position = end
            stream_id &= MAX_31_BITS
            if self._required_kind is not None and kind != self._required_kind:
                raise _violation(f"expected a frame of type {self._required_kind}, got {kind}")
            if kind == DATA:
                self._data(flags, stream_id, payload)
            elif kind == HEADERS:
                self._headers(flags, stream_id, payload)
            else:
                self._control(kind, flags, stream_id, payload)
        else:
            self.is_paused = True
        self._input = data[position:]

    def _headers(self, flags: int, stream_id: int, block: bytes) -> None:
        if flags & _HAS_PREFIX:
            block = frames.without_padding(block, flags)
        if not stream_id & 1:
            raise _violation(f"expected an odd stream id, got {stream_id}")
        if len(block) > self._max_header_bytes:
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"headers exceed {self._max_header_bytes} bytes")
        if not flags & END_HEADERS:
            self._required_kind = frames.CONTINUATION
            self._block, self._block_flags, self._block_stream_id = bytearray(block), flags, stream_id
            if self.incomplete_since is None:
                self.incomplete_since = self._now_seconds
            return
        self.incomplete_since = None
        headers = self._decode(block)  # also for a stream that is refused, since it changes the table
        if stream_id > self._highest_id:
            self._highest_id = stream_id
            if len(self.streams) >= self.max_streams:
                self._count_flood("refused streams")
                self._reset(stream_id, Http2Code.REFUSED_STREAM)
                return
            self._earned_frames += _EARNED_PER_MESSAGE
            stream = self.streams[stream_id] = self._new_stream()
            stream.stream_id = self._last_served_id = stream_id
            stream.window_bytes = self._initial_window_bytes
            stream.unacknowledged_bytes = stream.queued_bytes = stream.dequeued_bytes = 0
            stream.has_responded = False
            stream.queue = stream.trailers = None
            stream.is_receiving = not flags & END_STREAM
            stream.headers_received(headers)
            if flags & END_STREAM:
                stream.data_received(b"")
        elif flags & END_STREAM:
            self._data(END_STREAM, stream_id, b"")  # trailers, which mean nothing in a request
        else:
            raise _violation(f"stream {stream_id} was used before")

    def _continuation(self, flags: int, stream_id: int, payload: bytes) -> None:
        if self._required_kind is None or stream_id != self._block_stream_id:
            raise _violation("CONTINUATION without HEADERS")
        self._block += payload
        if flags & END_HEADERS or len(self._block) > self._max_header_bytes:
            block, self._block, self._required_kind = bytes(self._block), bytearray(), None
            self._headers(self._block_flags & END_STREAM | END_HEADERS, stream_id, block)
        elif not payload:
            self._count_flood("empty frames")

    def _data(self, flags: int, stream_id: int, data: bytes) -> None:
        size_bytes = len(data)
        self._unacknowledged_bytes += size_bytes
        if self._unacknowledged_bytes > _REOPEN_BYTES:
            self._open_window(0, self._unacknowledged_bytes)
            self._unacknowledged_bytes = 0
        if flags & frames.PADDED:
            data = frames.without_padding(data, frames.PADDED)
        stream = self.streams.get(stream_id)
        if stream is None:
            # The client may have sent it before it learnt that the stream has ended.
            self._check_was_open(stream_id)
            if not data:
                self._count_unless_earned("empty frames")
            return
        if not stream.is_receiving:
            raise Http2Error(Http2Code.STREAM_CLOSED, f"data after the end of stream {stream_id}")
        if flags & END_STREAM:
            stream.is_receiving = False
        else:
            stream.unacknowledged_bytes += size_bytes
            if stream.unacknowledged_bytes > _REOPEN_BYTES:
                self._open_window(stream_id, stream.unacknowledged_bytes)
                stream.unacknowledged_bytes = 0
            if not data:
                self._count_flood("empty frames")
                return
        stream.data_received(data)

    def _check_was_open(self, stream_id: int) -> None:
        if stream_id > self._highest_id or not stream_id & 1:
            raise _violation(f"stream {stream_id} was never opened")

    # -- other frames -------------------------------------------------------------------------------------------------

    def _control(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if len(payload) != _PAYLOAD_BYTES.get(kind, len(payload)):
            raise Http2Error(Http2Code.FRAME_SIZE_ERROR, f"a frame of type {kind} has {len(payload)} bytes")
        if kind in (_OF_CONNECTION if stream_id else _OF_STREAM) or kind == frames.PUSH_PROMISE:
            raise _violation(f"a frame of type {kind} is not allowed on stream {stream_id}")
        if kind == frames.WINDOW_UPDATE:
            self._window_update(stream_id, int.from_bytes(payload) & MAX_31_BITS)
        elif kind == frames.PING:
            self._count_unless_earned("pings")
            if flags & frames.ACK:
                later_pings = self._sent_pings - int.from_bytes(payload)
                del self.pings[: max(0, len(self.pings) - later_pings)]
            elif payload == _BANDWIDTH_PING and not self._holds_ping:
                self._holds_ping = True
            else:
                self._output += frame(frames.PING, frames.ACK, 0, payload)
        elif kind == frames.RST_STREAM:
            self._was_reset(stream_id)
        elif kind == frames.SETTINGS:
            self._settings(flags, payload)
        elif kind == frames.CONTINUATION:
            self._continuation(flags, stream_id, payload)
        else:
            # Priorities and unknown types. After a GOAWAY, the client closes the connection itself.
            self._count_unless_earned("frames without effect")

    def _was_reset(self, stream_id: int) -> None:
        self._check_was_open(stream_id)
        stream = self.streams.get(stream_id)
        if stream is not None and not stream.has_responded and (cost := stream.reset_cost()):
            self._count_flood("resets", cost)
        else:
            self._count_unless_earned("resets")  # the usual end of a watch, of a keepalive, and of a deadline
        if stream is not None:
            self._cancel(stream)

    def _settings(self, flags: int, payload: bytes) -> None:
        self._count_flood("settings")
        if len(payload) % frames.SETTING.size or (flags & frames.ACK and payload):
            raise Http2Error(Http2Code.FRAME_SIZE_ERROR, f"SETTINGS has {len(payload)} bytes")
        if flags & frames.ACK:
            return
        self._required_kind = self.incomplete_since = None
        settings = dict(frames.SETTING.iter_unpack(payload))
        frame_bytes = settings.get(frames.MAX_FRAME_SIZE, FRAME_BYTES)
        if settings.get(frames.ENABLE_PUSH, 0) > 1 or not FRAME_BYTES <= frame_bytes < 2**24:
            raise _violation("a setting is out of its range")
        before = self._initial_window_bytes
        self._initial_window_bytes = _checked_window(settings.get(frames.INITIAL_WINDOW_SIZE, before))
        if self._initial_window_bytes != before:
            self._count_flood("settings", len(self.streams) // _STREAMS_PER_COST)
            for stream in self.streams.values():
                self._change_window(stream, self._initial_window_bytes - before)
            self.is_paused = len(self.streams) > 100  # a burst of such frames must not delay other connections
        self._output += frame(frames.SETTINGS, frames.ACK, 0)

    def _window_update(self, stream_id: int, added_bytes: int) -> None:
        self._count_unless_earned("window updates")
        if not added_bytes:
            raise _violation("a window update of 0 bytes")
        if not stream_id:
            self._window_bytes = _checked_window(self._window_bytes + added_bytes)
        elif stream_id in self.streams:
            self._change_window(self.streams[stream_id], added_bytes)
        else:
            self._check_was_open(stream_id)

    def _change_window(self, stream: Http2Stream, added_bytes: int) -> None:
        stream.window_bytes = _checked_window(stream.window_bytes + added_bytes)
        if stream.queue:
            self._sendable[stream.stream_id] = stream

    def _count_unless_earned(self, what: str) -> None:
        """Count a frame of which each request and each response justifies a few."""
        if self._earned_frames:
            self._earned_frames = min(self._earned_frames, self._max_earned_frames) - 1
        else:
            self._count_flood(what)

    def _count_flood(self, what: str, cost: float = 1) -> None:
        refill = (self._now_seconds - self._refilled_seconds) * FLOOD_PER_SECOND
        self._refilled_seconds = self._now_seconds
        self._allowed_frames = min(self._allowed_frames + refill, FLOOD_BURST) - cost
        if self._allowed_frames < 0:
            raise Http2Error(Http2Code.ENHANCE_YOUR_CALM, f"more than {FLOOD_PER_SECOND} {what} per second")

    # -- responses ----------------------------------------------------------------------------------------------------

    def send(self, stream: Http2Stream, head: bytes, data: bytes | bytearray) -> None:
        """Send data of an open stream, or queue it.

        :param head: the header block that precedes the first data. Every block has to fit into one frame.
        :param data: a ``bytearray`` is not copied, and belongs to the session afterwards.
        """
        output, size_bytes = self._output, len(data)
        self._earned_frames += _EARNED_PER_MESSAGE
        if not stream.has_responded:
            stream.has_responded = True
            output += _pack_head(len(head) << 8 | HEADERS, END_HEADERS, stream.stream_id) + head
        if stream.queue is None:
            fits = size_bytes <= stream.window_bytes and size_bytes <= self._window_bytes and size_bytes <= FRAME_BYTES
            # Not ahead of queued streams, which would never get the window of the connection.
            if fits and not self._sendable and len(output) < OUTPUT_BYTES:
                stream.window_bytes -= size_bytes
                self._window_bytes -= size_bytes
                output += _pack_head(size_bytes << 8, 0, stream.stream_id) + data
                return
            stream.queue = deque()
            self._sendable[stream.stream_id] = stream
        if stream.queue and size_bytes <= FRAME_BYTES and len(stream.queue[-1]) + size_bytes <= PIECE_BYTES:
            stream.queue[-1] += data
        else:
            stream.queue.append(data if isinstance(data, bytearray) else bytearray(data))
        stream.queued_bytes += size_bytes
        self._queued_bytes += size_bytes

    def end(self, stream: Http2Stream, trailers: bytes) -> None:
        """End an open stream after its queued data, with a header block unless that is empty."""
        if stream.queue:
            stream.trailers = trailers
            return
        kind, flags = (HEADERS, END_HEADERS | END_STREAM) if trailers else (DATA, END_STREAM)
        self._output += _pack_head(len(trailers) << 8 | kind, flags, stream.stream_id) + trailers
        del self.streams[stream.stream_id]
        if stream.is_receiving:
            self._reset(stream.stream_id, Http2Code.NO_ERROR)  # asks the client to stop sending (RFC 9113, 8.1)

    def refuse(self, stream: Http2Stream, code: Http2Code) -> None:
        """Reset an open stream that has sent nothing."""
        del self.streams[stream.stream_id]
        self._reset(stream.stream_id, code)

    def discard_queue(self, stream: Http2Stream) -> None:
        """Free the data that a stream has not sent. It may be left within a message, so it has to end."""
        self._sendable.pop(stream.stream_id, None)
        self._queued_bytes -= stream.queued_bytes
        stream.queue, stream.queued_bytes = None, 0

    def ping(self) -> None:
        """Send a ping. Its reply arrives after all input that the client has sent so far."""
        self._sent_pings += 1
        self._earned_frames += 1
        self.pings.append(self._now_seconds)
        self._output += frame(frames.PING, 0, 0, self._sent_pings.to_bytes(8))

    def answer_held_ping(self) -> bool:
        """Reply to a ping that only measures the bandwidth, and return whether there was one.

        The owner calls this regularly. The session does so as soon as data waits, which larger windows may prevent.
        """
        had_ping, self._holds_ping = self._holds_ping, False
        if had_ping:
            self._output += frame(frames.PING, frames.ACK, 0, _BANDWIDTH_PING)
        return had_ping

    def take_output(self) -> bytes:
        """Return the next bytes for the client; fewer than :data:`OUTPUT_BYTES` if no more can be sent now."""
        if self._queued_bytes:
            self.answer_held_ping()
        while self._sendable and self._window_bytes and len(self._output) < OUTPUT_BYTES:
            self._dequeue_frame(self._sendable.popitem(last=False)[1])
        data = bytes(self._output)
        self._output.clear()
        return data

    def _dequeue_frame(self, stream: Http2Stream) -> None:
        queue = stream.queue
        if not queue or stream.window_bytes <= 0:
            return
        piece = queue[0]
        size_bytes = min(len(piece), stream.window_bytes, self._window_bytes, FRAME_BYTES)
        self._output += _pack_head(size_bytes << 8, 0, stream.stream_id)
        self._output += piece[:size_bytes]
        del piece[:size_bytes]
        if not piece:
            queue.popleft()
        stream.queued_bytes -= size_bytes
        stream.window_bytes -= size_bytes
        self._window_bytes -= size_bytes
        self._queued_bytes -= size_bytes
        self.dequeued_bytes += size_bytes
        stream.dequeued_bytes += size_bytes
        self._earned_frames += size_bytes // _BYTES_PER_EARNED
        if queue:
            self._sendable[stream.stream_id] = stream
            return
        stream.queue = None
        if stream.trailers is None:
            stream.drained()
        else:
            self.end(stream, stream.trailers)

    def _open_window(self, stream_id: int, added_bytes: int) -> None:
        self._output += frame(frames.WINDOW_UPDATE, 0, stream_id, added_bytes.to_bytes(4))

    def _reset(self, stream_id: int, code: Http2Code) -> None:
        self._output += frame(frames.RST_STREAM, 0, stream_id, code.to_bytes(4))

    # -- the end ------------------------------------------------------------------------------------------------------

    def announce_end(self, reason: str) -> None:
        """Ask the client once to open no more streams, but serve those on their way (RFC 9113, 6.8)."""
        if not self.is_going_away:
            self._send_goaway(MAX_31_BITS, Http2Code.NO_ERROR, reason)

    def go_away(self, code: Http2Code, reason: str) -> None:
        """Name the last stream that is served; no more input may be passed. The client can repeat later requests."""
        self._send_goaway(self._last_served_id, code, reason)

    def _send_goaway(self, last_id: int, code: Http2Code, reason: str) -> None:
        self.is_going_away = True
        self._output += frame(frames.GOAWAY, 0, 0, last_id.to_bytes(4) + code.to_bytes(4) + reason.encode())

    def close(self) -> None:
        """Cancel all streams, and discard the input."""
        self._input, self._block = b"", bytearray()
        self._new_stream = Http2Stream  # the given function refers to the owner of this session
        for stream in [*self.streams.values()]:
            if stream.stream_id in self.streams:  # the end of one call can answer another
                self._cancel(stream)

    def _cancel(self, stream: Http2Stream) -> None:
        del self.streams[stream.stream_id]
        self.discard_queue(stream)
        stream.cancel()


def _checked_window(size_bytes: int) -> int:
    if size_bytes > MAX_31_BITS:
        raise Http2Error(Http2Code.FLOW_CONTROL_ERROR, f"a window exceeds {MAX_31_BITS} bytes")
    return size_bytes
