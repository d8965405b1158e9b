"""The real Python client on the simulated clock, with a connection to a node's HTTP port for each request."""

import json
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any

from raftkv.client.deferred import KVClient
from raftkv.client.deferred.runtime import TwistedRuntime
from raftkv.client.operations.answers import Answer
from raftkv.client.sending.http_call import HTTPRequest
from raftkv.client.sending.http_connections import Connections, Origin, Progress, WireStream
from raftkv.client.sending.runtime import ExchangeFailed, Flag, Runtime, Stopped
from raftkv.common.shared_calls import CALLS_PATH
from raftkv.testing.clock import NodeClock
from tests.simulator.cluster import SimulatedCluster
from tests.simulator.ports.node_connections import NodeSocket

Accept = Callable[[str], tuple[Any, NodeClock] | None]  #: returns a new protocol of a node, unless the node is down


class ClientMachine:
    """A client and its network.

    :param port: in its addresses. With 8080, they are those that the nodes advertise.
    :param process: the client's own clock, by which it can be suspended.
    :param options: keywords of the client.
    :ivar shared_calls: how many calls it has sent in shared requests.
    :ivar cut_until: the time before which no data passes in either direction.
    """

    def __init__(
        self,
        cluster: SimulatedCluster,
        accept: Accept,
        random: Random,
        port: int = 80,
        process: NodeClock | None = None,
        **options: Any,
    ) -> None:
        self.cluster = cluster
        self.accept = accept
        self.process = process
        self.cut_until = 0.0
        self.shared_calls = 0
        runtime = type("SimulatedRuntime", (_SimulatedRuntime,), {"machine": self})
        self.client: KVClient = type("KVClient", (KVClient,), {"_runtime_class": runtime})(
            [f"http://{name}:{port}" for name in random.sample(cluster.names, len(cluster.names))],
            reactor=process or cluster.clock,
            follow_leader=False,
            random=random,
            entropy=random.randbytes,
            **options,
        )


class _SimulatedRuntime(TwistedRuntime):
    machine: ClientMachine

    async def exchange(self, send: HTTPRequest, stop: Flag) -> Answer:
        if send.url.endswith(CALLS_PATH):
            self.machine.shared_calls += len(json.loads(send.body or b"")["calls"])
        link = _Link(self.machine, self, send.timeout_seconds, stop)
        return await Connections(link.dial, max_idle=0).exchange(send, Progress())

    async def open(self, send: HTTPRequest, stop: Flag) -> Any:
        link = _Link(self.machine, self, send.timeout_seconds, stop)
        return _Stream(link, await Connections(link.dial, max_idle=0).open(send, Progress()))


class _Link:
    """The client's end of a connection; a :class:`~raftkv.client.sending.http_connections.Pipe`."""

    def __init__(self, machine: ClientMachine, runtime: Runtime, timeout_seconds: float, stop: Flag) -> None:
        self._machine = machine
        self._runtime = runtime
        self._in_transit: deque[Callable[[], object]] = deque()
        self._received: deque[bytes] = deque()
        self._news = Flag()
        self.limit(timeout_seconds, stop)

    def limit(self, timeout_seconds: float, stop: Flag) -> None:
        """Limit the next reads."""
        self._deadline, self._stop = self._runtime.now() + timeout_seconds, stop

    async def dial(self, origin: Origin, progress: Progress) -> _Link:
        if await self._runtime.wait(self._stop, 0.001):
            raise Stopped
        if (accepted := self._machine.accept(origin.host)) is None:
            raise ConnectionRefusedError("the node is down")
        self._socket = _NodeEnd(lambda data: self._carry(lambda: self._arrive(data)), *accepted)
        return self

    async def write(self, data: bytes) -> None:
        self._carry(lambda: self._socket.send(data))

    async def read(self) -> bytes:
        if not self._received:
            self._news = Flag()
            forget = self._stop.on_set(self._news.set)
            try:
                await self._runtime.wait(self._news, self._deadline - self._runtime.now() + 1e-6)  # despite rounding
            finally:
                forget()
        if self._stop.is_set:
            raise Stopped
        if not self._received:
            raise ExchangeFailed("no response in time", maybe_received=True, timed_out=True)
        return self._received[0] and self._received.popleft()  # like a socket, it returns its end again and again

    def is_quiet(self) -> bool:
        return not self._received

    def close(self) -> None:
        self._carry(self._socket.abortConnection)

    def _carry(self, deliver: Callable[[], object]) -> None:
        """Deliver after a delay of the network, in order."""
        cluster = self._machine.cluster
        self._in_transit.append(deliver)
        delay = max(0.0, self._machine.cut_until - cluster.clock.seconds()) + cluster.network.delay()
        cluster.clock.callLater(delay, lambda: self._in_transit.popleft()())

    def _arrive(self, data: bytes) -> None:
        self._received.append(data)
        if (process := self._machine.process) is None:
            self._news.set()
        else:
            process.run(self._news.set)


class _NodeEnd(NodeSocket):
    def __init__(self, deliver: Callable[[bytes], None], protocol: Any, clock: NodeClock) -> None:
        self._deliver = deliver
        super().__init__(protocol, clock)

    def received(self, data: bytes) -> None:
        if data:
            self._deliver(data)

    def closed(self) -> None:
        self._deliver(b"")


class _Stream:
    def __init__(self, link: _Link, stream: WireStream) -> None:
        self._link, self._stream = link, stream
        self.status, self.headers, self.close = stream.status, stream.headers, stream.close

    async def read(self, timeout_seconds: float, stop: Flag) -> bytes:
        self._link.limit(timeout_seconds, stop)
        return await self._stream.piece()
