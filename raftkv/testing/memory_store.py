"""Clients on a store in memory, for the tests of programs that use raftkv.

The store is a real node with the real HTTP API, on a simulated disk and clock, so it behaves like a cluster. It has no
port, file or thread: it runs whenever one of its clients waits for it.
"""

import math
import random
import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final, overload

from twisted.internet.address import IPv4Address
from twisted.internet.protocol import connectionDone
from twisted.internet.testing import StringTransport

from raftkv.client import sync
from raftkv.client.api.handles import CallsHandle
from raftkv.client.operations.answers import Answer
from raftkv.client.sending.http_call import HTTPRequest
from raftkv.client.sending.http_connections import Connections, Origin, Progress, WireStream
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Runtime, Stopped, monotonic_clock
from raftkv.config import NodeConfig
from raftkv.persistence.segmented_log import LogSettings
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.testing.clock import NodeClock, VirtualClock
from raftkv.testing.disk import MemoryDisk
from raftkv.testing.no_peers import NoForwarder, NoTransport
from raftkv.testing.real_time import real_wall_clock
from raftkv.testing.temporary_cluster import MEMORY_ADDRESS
from raftkv.testing.worker import ClockWorker

_POLL_SECONDS: Final = 0.02  # how often a waiting client runs the node's timers
_CATCH_UP_SECONDS: Final = 1.0  # timers run for the end of a leap in time; before that, the node is suspended
_START_SECONDS: Final = 1.7e9  # the Unix time at which the node's virtual clock begins
_SEGMENT_BYTES: Final = 1024 * 1024
_LOOPBACK: Final = IPv4Address("TCP", "127.0.0.1", 0)


class MemoryStore:
    """An empty store. Any number of clients and threads can share it, and it need not be closed."""

    def __init__(self) -> None:
        config = NodeConfig(
            node_id="n1", data_dir="n1", disk_reserve_bytes=0, tls_mode="plaintext", auth_anonymous=True
        )
        self._clock = NodeClock(VirtualClock(), name=config.node_id)
        self._failures: list[BaseException] = []
        self._replica = assemble(config, _environment(self._clock, fatal=self._failures.append))
        self._replica.startService()
        environment = PortEnvironment(clock=self._clock, wall_seconds=real_wall_clock())
        self._site = client_ports(self._replica, config, environment).site
        self._lock = threading.Lock()
        self._inbox: deque[Callable[[], object]] = deque()  # from clients; also the garbage collector can append
        self._outbox: list[_Link] = []  # whose clients have to be woken
        self._now = monotonic_clock()
        self._last_run = self._now()
        self.advance(_CATCH_UP_SECONDS)

    @overload
    def client(self, **options: Any) -> sync.KVClient: ...

    @overload
    def client[Client: CallsHandle](self, flavour: type[Client], **options: Any) -> Client: ...

    def client(self, flavour: Any = sync.KVClient, **options: Any) -> Any:
        """Return a new client.

        :param flavour: one of the three classes ``KVClient``.
        :param options: its keywords.
        """
        runtime = type("MemoryRuntime", (_MemoryExchanges, flavour._runtime_class), {"store": self})
        options["follow_leader"] = False  # all addresses lead to the store
        return type("KVClient", (flavour,), {"_runtime_class": runtime})(MEMORY_ADDRESS, **options)

    def advance(self, seconds: float) -> None:
        """Let time pass at once. Keys, leases and locks expire as if all clients had been suspended for so long."""
        if not 0 <= seconds < math.inf:
            raise ValueError(f"seconds: found {seconds!r}, expected a number from 0")
        world = self._clock.world
        with self._lock:
            before, self._last_run = self._last_run, self._now()
            seconds += self._last_run - before
            if seconds > _CATCH_UP_SECONDS:
                self._clock.pause()
                world.advance(seconds - _CATCH_UP_SECONDS)
                self._clock.resume()
            world.advance(min(seconds, _CATCH_UP_SECONDS))
            while self._inbox:
                self._inbox.popleft()()
                world.advance(0)
            woken, self._outbox = self._outbox, []
        for link in woken:  # without the lock: Twisted's client continues at once
            link.news.set()
        if self._failures:
            raise RuntimeError("the store has failed") from self._failures[0]


def _environment(clock: NodeClock, *, fatal: Callable[[BaseException], None]) -> Environment:
    """Return an empty disk without delays, and no network. The log is kept short, since it occupies memory."""
    chance = random.Random(0)
    worker = partial(ClockWorker, clock, lambda items: 0.0)
    return Environment(
        clock=clock,
        random=chance,
        steady_seconds=clock.seconds,
        wall_seconds=lambda: _START_SECONDS + clock.seconds(),
        disk=MemoryDisk(clock.name),
        log_worker=worker(),
        log_reader=worker(),
        snapshot_worker=worker(),
        transport=lambda *_: NoTransport(),
        forwarder=lambda _: NoForwarder(clock),
        make_id=lambda: chance.randbytes(16).hex(),
        fatal=fatal,
        progress=lambda done, total: None,
        log_settings=LogSettings(segment_bytes=_SEGMENT_BYTES, max_batch_bytes=_SEGMENT_BYTES // 2, zero_ahead_bytes=0),
        min_log_bytes=0,
        trailing_entries=20,
        unreadable=fatal,
    )


class _ServerEnd(StringTransport):
    """The transport of the node's end of a link."""

    bufferSize = 2**62  # Twisted's name

    def __init__(self, link: _Link) -> None:
        super().__init__(_LOOPBACK, _LOOPBACK, lenient=True)
        self._link = link

    def write(self, data: bytes) -> None:
        if data:
            self._link.deliver(data)

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))

    def loseConnection(self) -> None:
        self.disconnecting = True
        self._link.close()

    def abortConnection(self) -> None:
        self.loseConnection()


class _Link:
    """The connection of one request; a :class:`~raftkv.client.sending.http_connections.Pipe`.

    :ivar news: set when the node has sent data.
    """

    def __init__(self, store: MemoryStore, runtime: Runtime, timeout_seconds: float, stop: Flag) -> None:
        self._store = store
        self._runtime = runtime
        self._received: deque[bytes] = deque()
        self._protocol: Any = None
        self.news = Flag()
        self.limit(timeout_seconds, stop)

    def limit(self, timeout_seconds: float, stop: Flag) -> None:
        """Limit the next reads."""
        self._deadline = self._runtime.now() + timeout_seconds
        self._stop = stop

    async def dial(self, origin: Origin, progress: Progress) -> _Link:
        if await self._runtime.wait(self._stop, 0):  # lets other tasks run, as a real request does
            raise Stopped
        return self

    async def write(self, data: bytes) -> None:
        self._store._inbox.append(partial(self._serve, data))

    async def read(self) -> bytes:
        while not self._stop.is_set:
            self.news = Flag()
            self._store.advance(0)
            if self._received:
                return self._received.popleft()
            left = self._deadline - self._runtime.now()
            if left <= 0:
                raise ExchangeFailed("no response in time", maybe_received=True, timed_out=True)
            await self._runtime.wait(self.news, min(left, _POLL_SECONDS))
        raise Stopped

    def is_quiet(self) -> bool:
        return not self._received

    def close(self) -> None:
        self._store._inbox.append(self._disconnect)

    # -- with the lock of the store ------------------------------------------------------------------------------------

    def deliver(self, data: bytes) -> None:
        """Pass data to the client; empty at the end."""
        self._received.append(data)
        self._store._outbox.append(self)

    def _serve(self, request: bytes) -> None:
        self._protocol = self._store._site.buildProtocol(_LOOPBACK)
        self._protocol.makeConnection(_ServerEnd(self))
        self._protocol.dataReceived(request)

    def _disconnect(self) -> None:
        protocol, self._protocol = self._protocol, None
        if protocol is not None:
            protocol.connectionLost(connectionDone)
            self.deliver(b"")


class _MemoryStream:
    """A :class:`~raftkv.client.sending.runtime.Stream` on a link."""

    def __init__(self, link: _Link, stream: WireStream) -> None:
        self._link = link
        self._stream = stream
        self.status, self.headers, self.close = stream.status, stream.headers, stream.close

    async def read(self, timeout_seconds: float, stop: Flag) -> bytes:
        self._link.limit(timeout_seconds, stop)
        return await self._stream.piece()


class _MemoryExchanges:
    """Replaces the methods of a flavour's runtime that use the network."""

    store: MemoryStore

    async def exchange(self: Any, send: HTTPRequest, stop: Flag) -> Answer:
        link = _Link(self.store, self, send.timeout_seconds, stop)
        return await Connections(link.dial, max_idle=0).exchange(send, Progress())

    async def open(self: Any, send: HTTPRequest, stop: Flag) -> _MemoryStream:
        link = _Link(self.store, self, send.timeout_seconds, stop)
        return _MemoryStream(link, await Connections(link.dial, max_idle=0).open(send, Progress()))
