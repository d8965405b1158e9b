"""Detects clients that connect to the wrong port, such as an HTTP client on the RPC port.

The first bytes of a connection distinguish HTTP, TLS and the msgpack protocol of the RPC and Raft ports. Each port
defines its own response.
"""

import re
from typing import Final, Literal

import msgpack

Protocol = Literal["HTTP", "TLS", "msgpack"]

LONGEST_SIGN: Final = 9  #: number of first bytes that distinguish the protocols
_SIGNS: Final[tuple[tuple[Protocol, re.Pattern[bytes]], ...]] = (
    ("HTTP", re.compile(rb"(?:GET|HEAD|POST|PUT|DELETE|OPTIONS|PATCH|CONNECT|TRACE|PRI) |HTTP/")),
    ("TLS", re.compile(rb"[\x15\x16]\x03[\x00-\x04]")),  # an alert or a handshake, and a version
    ("msgpack", re.compile(rb"[\x90-\x9f]\x00\xa6raftkv")),  # a hello
)


def recognise(first: bytes) -> Protocol | None:
    """Return the protocol that begins with these bytes."""
    return next((protocol for protocol, sign in _SIGNS if sign.match(first)), None)


def refusal(reason: str) -> bytes:
    """Return the message by which a port refuses a hello of the msgpack protocol; the other side shows the reason."""
    return bytes(msgpack.packb((1, f"refused: {reason}"))) + b"\n"
