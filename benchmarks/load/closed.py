"""The closed loop of :mod:`raftkv.bench.socket_load` for all systems, with a codec for Redis and for other HTTP
interfaces."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.load.checked_calls import OPERATIONS, make_checked_codec
from benchmarks.load.grpc import GrpcCodec
from benchmarks.load.interfaces import OWN_INTERFACES, request
from raftkv.bench.codecs import KEY_NOT_FOUND, Codec, HttpResponseParser
from raftkv.bench.codecs import make_codec as make_raftkv_codec
from raftkv.bench.generator_process import LocalMonitor
from raftkv.bench.load import Load
from raftkv.bench.socket_load import ClosedLoop, FixedRateLoop


class RedisCodec:
    """Redis' protocol; responses arrive in the order of the requests."""

    is_closing = False  # the protocol does not announce it

    def __init__(self, load: Load) -> None:
        self.codes: Counter[str] = Counter()
        self._is_put = load.operation == "put"
        self._value_of = load.values()
        self._next = 0
        self._oldest = 0
        self._buffer = b""

    def greeting(self) -> bytes:
        """Return nothing: Redis expects no greeting."""
        return b""

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a command for each key."""
        self._next += len(keys)
        if self._is_put:
            return b"".join(
                b"*3\r\n$3\r\nSET\r\n$%d\r\n%b\r\n$%d\r\n%b\r\n" % (len(key), key, len(value), value)
                for key, value in zip(keys, map(self._value_of, keys), strict=True)
            )
        return b"".join(b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(key), key) for key in keys)

    def decode(self, data: bytes) -> tuple[list[int], list[int], bytes]:
        """Decode responses."""
        good: list[int] = []
        bad: list[int] = []
        buffer = self._buffer + data
        at = 0
        while (end := buffer.find(b"\r\n", at)) >= 0:
            kind = buffer[at : at + 1]
            is_good = kind in (b"+", b"$")
            after = end + 2
            if kind == b"$":
                length = int(buffer[at + 1 : end])
                is_good = length >= 0
                after += length + 2 if length >= 0 else 0
                if after > len(buffer):
                    break
            if is_good:
                good.append(self._oldest)
            else:
                bad.append(self._oldest)
                self.codes[KEY_NOT_FOUND if kind == b"$" else "error"] += 1
            self._oldest += 1
            at = after
        self._buffer = buffer[at:]
        return good, bad, b""


class PeerHttpCodec(HttpResponseParser):
    """HTTP on any interface, if ``wrk`` is not installed."""

    def __init__(self, load: Load) -> None:
        super().__init__()
        self._load = load

    def encode(self, keys: Sequence[bytes]) -> bytes:
        """Return a request for each key."""
        return b"".join(request(self._load, key).to_bytes() for key in keys)


def make_codec(load: Load) -> Codec:
    """Return a codec for the protocol of a load."""
    if load.operation in OPERATIONS:
        return make_checked_codec(load)
    if load.protocol == "grpc":
        return GrpcCodec(load)
    if load.protocol == "resp":
        return RedisCodec(load)
    if load.protocol == "http" and load.interface not in OWN_INTERFACES:
        return PeerHttpCodec(load)
    return make_raftkv_codec(load)


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run a load with a fixed number of outstanding requests, or at its rate."""
    loop = FixedRateLoop if load.rate else ClosedLoop
    return loop(load, LocalMonitor(begun), make_codec).run().figures()
