"""Generates events for many watchers of the same keys, and measures how many of them arrive in a second.

A writer sends ``outstanding`` puts, and the next ones when every watcher has the event of each. Events are recognised
by their keys and not decoded, in all protocols: a thousand clients would not share one core.
"""

import re
import select
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import islice
from typing import Any, Final

from benchmarks.load.closed import make_codec
from benchmarks.load.grpc import GrpcStream, field
from raftkv.cli.bench.load import Load
from raftkv.cli.bench.measurements import figures
from raftkv.cli.bench.socket_load import LoadConnection, connect

WATCHERS: Final = 1000

_KEY: Final = re.compile(rb"key[0-9]{7}")
_KEY_BYTES: Final = 10
_PATIENCE_SECONDS: Final = 30.0
_READ_BYTES: Final = 64 * 1024
_REQUEST: Final = b"GET /v1/watch?prefix=key&prev_kv=false HTTP/1.1\r\nHost: localhost\r\n\r\n"


class _Watchers:
    """A connection with one stream: of Server-Sent Events, or of gRPC with ``count`` watches.

    :ivar keys: of the events that have arrived; the caller clears it.
    """

    def __init__(self, load: Load, count: int) -> None:
        self.keys: list[bytes] = []
        self.socket = connect(load.others[0])
        self._count = count
        self._tail = b""
        self._grpc = grpc = GrpcStream(load) if load.protocol == "grpc" else None
        if grpc is None:
            self.socket.sendall(_REQUEST)
        else:
            create = grpc.message(field(1, field(1, b"key") + field(2, b"kez")))
            self.socket.sendall(grpc.greeting() + grpc.send(create * count))

    def wait_until_created(self) -> None:
        """Wait for the first message of each watch."""
        self.socket.settimeout(_PATIENCE_SECONDS)
        received = b""
        # A short message of gRPC begins with four zeros, which a varint cannot contain.
        while received.count(b"\0\0\0\0" if self._grpc else b"event: progress") < self._count:
            received += self._read()
        self.socket.setblocking(False)

    def receive(self) -> int:
        """Read once, and return the number of new events."""
        payload = self._tail + self._read()
        self._tail = payload[1 - _KEY_BYTES :]
        found = _KEY.findall(payload)
        self.keys += found
        return len(found)

    def _read(self) -> bytes:
        data = self.socket.recv(_READ_BYTES)
        if not data:
            raise ConnectionError("the server has closed the connection of a watch")
        if self._grpc is not None:
            data, reply = self._grpc.receive(data)
            if reply:
                self.socket.sendall(reply)
        return data


class _Fanout(ExitStack):
    """The writer, at ``addresses``, and the watchers, on ``connections`` to ``others``."""

    def __init__(self, load: Load) -> None:
        super().__init__()
        self._poller = self.enter_context(select.epoll())
        self._writer = LoadConnection(load.addresses[0], make_codec(replace(load, operation="put")))
        self._poller.register(self.enter_context(self._writer.socket), select.EPOLLIN)
        self._count = WATCHERS // load.connections
        self._watchers: dict[int, _Watchers] = {}
        for first in range(0, load.connections, 100):  # more might not fit into the queue of the listening socket
            for each in [_Watchers(load, self._count) for _ in range(min(100, load.connections - first))]:
                self._watchers[each.socket.fileno()] = each
                self._poller.register(self.enter_context(each.socket), select.EPOLLIN)
                each.wait_until_created()

    def deliver(self, keys: list[bytes]) -> float:
        """Write keys, and return the seconds until all watchers had their events.

        :raises RuntimeError: a put has failed, or an event is missing or repeated.
        """
        began, missing, watchers = time.perf_counter(), len(keys) * WATCHERS, self._watchers
        self._writer.request(keys)
        while missing > 0:
            if time.perf_counter() > began + _PATIENCE_SECONDS:
                raise RuntimeError(f"{missing} events did not arrive")
            for descriptor, _ in self._poller.poll(1.0):
                if descriptor in watchers:
                    missing -= watchers[descriptor].receive()
                elif self._writer.receive()[1]:
                    raise RuntimeError("a put has failed")
        expected = sorted(keys * self._count)
        for each in watchers.values():
            if sorted(each.keys) != expected:
                raise RuntimeError("a watcher has received the wrong events")
            each.keys.clear()
        return time.perf_counter() - began


def run(load: Load, begun: Callable[[], None]) -> dict[str, Any]:
    """Run the load. The rate is that of events at watchers; a latency lasts until the last event of a group of puts."""
    keys = load.key_stream()

    def deliver_for(seconds: float) -> Sequence[float]:
        latencies, end = [], time.perf_counter() + seconds
        while time.perf_counter() < end:
            latencies.append(fanout.deliver([*islice(keys, load.outstanding)]))
        return latencies

    with _Fanout(load) as fanout:
        deliver_for(load.warmup_seconds)
        begun()
        latencies = deliver_for(load.seconds)
    events, seconds = len(latencies) * load.outstanding * WATCHERS, sum(latencies)
    return figures(latencies, seconds, {}) | {"requests": events, "per_second": events / seconds}
