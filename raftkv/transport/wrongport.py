"""Detects clients that connect to the wrong port, such as an HTTP client on the RPC port, and logs them.

The first bytes of a connection distinguish HTTP, TLS and the msgpack protocol of the RPC and Raft ports. Each port
defines its own response.
"""

from __future__ import annotations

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
_LOG_SECONDS: Final = 3600.0
_MAX_REMEMBERED: Final = 256


def recognise(first: bytes) -> Protocol | None:
    """Return the protocol that begins with these bytes."""
    return next((protocol for protocol, sign in _SIGNS if sign.match(first)), None)


def refusal(reason: str) -> bytes:
    """Return the message by which a port refuses a hello of the msgpack protocol; the other side shows the reason."""
    return bytes(msgpack.packb((1, f"refused: {reason}"))) + b"\n"


class SeldomLog:
    """Decides when to log something that a misconfigured client repeats with each attempt: once an hour."""

    def __init__(self) -> None:
        self._quiet_until: dict[tuple[str, ...], float] = {}

    def is_due(self, *subject: str, now: float) -> bool:
        """Return whether to log a subject, such as a protocol and the address of a client.

        :param now: in seconds, by a clock that does not go back.
        """
        if now < self._quiet_until.get(subject, now):
            return False
        if len(self._quiet_until) >= _MAX_REMEMBERED:
            self._quiet_until.clear()
        self._quiet_until[subject] = now + _LOG_SECONDS
        return True
