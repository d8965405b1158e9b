"""The numbers and the frame layout of HTTP/2 (RFC 9113, sections 4, 6 and 7)."""

from enum import IntEnum
from struct import Struct
from typing import Final

PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"  #: the first bytes from a client

# Types of frames. Not an enum, whose members are slower to read.
DATA, HEADERS, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY, WINDOW_UPDATE, CONTINUATION = range(10)

# Flags
END_STREAM: Final = 0x01
ACK: Final = 0x01
END_HEADERS: Final = 0x04
PADDED: Final = 0x08
HAS_PRIORITY: Final = 0x20

# Settings
ENABLE_PUSH, MAX_CONCURRENT_STREAMS, INITIAL_WINDOW_SIZE, MAX_FRAME_SIZE, MAX_HEADER_LIST_SIZE = range(2, 7)

FRAME_BYTES: Final = 16384  #: largest payload that every endpoint accepts
DEFAULT_WINDOW_BYTES: Final = 65535
MAX_31_BITS: Final = 2**31 - 1  #: largest window and largest stream id

FRAME_HEAD: Final = Struct(">IBI")  #: ``length << 8 | type``, flags, stream id
SETTING: Final = Struct(">HI")  #: number, value


class Http2Code(IntEnum):
    """Why a stream or a connection ends."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    FLOW_CONTROL_ERROR = 3
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    COMPRESSION_ERROR = 9
    ENHANCE_YOUR_CALM = 11
    HTTP_1_1_REQUIRED = 13


class Http2Error(Exception):
    """The client has violated the protocol or a limit, and its connection has to end."""

    def __init__(self, code: Http2Code, reason: str) -> None:
        super().__init__(reason)
        self.code = code


def frame(kind: int, flags: int, stream_id: int, payload: bytes | bytearray = b"") -> bytes:
    """Return a frame."""
    return FRAME_HEAD.pack(len(payload) << 8 | kind, flags, stream_id) + payload


def without_padding(payload: bytes, flags: int) -> bytes:
    """Return the content of a DATA or HEADERS frame, without its padding and its priority."""
    start, end = 0, len(payload)
    if flags & PADDED:
        start, end = 1, end - int.from_bytes(payload[:1])
    if flags & HAS_PRIORITY:
        start += 5
    if start > end:
        raise Http2Error(Http2Code.PROTOCOL_ERROR, "the padding is longer than the frame")
    return payload[start:end]
