"""An HTTP worker in the process of a test: both ends of the link are real, and a clock delivers their bytes."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from twisted.internet.protocol import connectionDone
from twisted.internet.task import Clock

from raftkv.access.credentials import NO_CREDENTIALS
from raftkv.config import Limits, NodeConfig
from raftkv.daemon.workers.client_relay import BODY_WAIT_SECONDS, ClientRelay, LinkToNode
from raftkv.daemon.workers.key_batches import LinkToWorker
from raftkv.transport.connection_facts import ConnectionFacts, facts_of
from raftkv.web import ApiSite
from tests.unit.web.api_test_case import ApiServer, Transport


class Wire:
    """One direction of a link."""

    def __init__(self, clock: Any, receiver: Any, delay: Callable[[], float]) -> None:
        self._clock, self._receiver, self._delay = clock, receiver, delay
        self._pieces: deque[bytes] = deque()
        self.is_cut = False

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        """Tests pause the producer themselves."""

    def write(self, data: bytes) -> None:
        for piece in (data[: len(data) // 2], data[len(data) // 2 :]):
            self._pieces.append(piece)
            self._clock.callLater(self._delay(), self._deliver)

    def _deliver(self) -> None:
        if not self.is_cut:
            self._receiver.dataReceived(self._pieces.popleft())


class ClientSocket(Transport):
    """A client's socket, which keeps input until the worker reads it.

    :ivar protocol: ``None`` until the worker has adopted the socket.
    """

    def __init__(self, room_bytes: int = 2**62, peer: ConnectionFacts | None = None) -> None:
        super().__init__(room_bytes)
        self._lenient = True  # like a socket, it can be resumed after it was closed
        self.connection_facts = peer
        self.protocol: Any = None
        self.unread = b""

    def send(self, data: bytes) -> None:
        self.unread += data
        while self.unread and self.protocol and self.producerState == "producing" and not self.disconnecting:
            data, self.unread = self.unread[: 2**16], self.unread[2**16 :]
            self.protocol.dataReceived(data)

    def connectionLost(self, reason: object) -> None:
        self.hang_up()

    def hang_up(self) -> None:
        protocol, self.protocol, self.disconnecting = self.protocol, None, True
        if protocol is not None:
            protocol.connectionLost(connectionDone)


class MemoryWorker(LinkToNode):
    """A worker of a site.

    :param delay: returns the seconds that a piece of the link takes.
    :ivar node_end: the other end of its link.
    """

    def __init__(self, site: ApiSite, clock: Any, delay: Callable[[], float] = lambda: 0.0) -> None:
        super().__init__(clock)
        self._site = site
        self._sockets: list[ClientSocket] = []
        self.node_end = LinkToWorker(clock)
        self.makeConnection(Wire(clock, self.node_end, delay))
        self.node_end.makeConnection(Wire(clock, self, delay))
        self.reload()

    def reload(self) -> None:
        api = self._site.api
        self.node_end.configure(
            NodeConfig(node_id="n", data_dir="d", limits=api.limits, http_access_log=api.access_log)
        )

    def accept(self, client: ClientSocket) -> ClientSocket:
        self._sockets.append(client)
        self.node_end.open_tunnel(self._site, client.getPeer(), client.getHost())
        return client

    def on_adopt(self, number: int) -> None:
        client = self._sockets[number - 1]
        client.protocol = ClientRelay(self, number)
        client.protocol.makeConnection(client)

    def dataReceived(self, data: bytes) -> None:
        """Process messages, and then the sockets that they have resumed or closed."""
        super().dataReceived(data)
        for relay in [*self.connections.values()]:
            if relay.transport.disconnecting:
                relay.transport.hang_up()
            else:
                relay.transport.send(b"")

    def kill(self) -> None:
        """End like a process: the messages on their way are lost."""
        self.transport.is_cut = self.node_end.transport.is_cut = True
        for client in self._sockets:
            client.hang_up()
        self.node_end.connectionLost(connectionDone)


class WorkerServer(ApiServer):
    """A server whose clients connect through a worker."""

    def __init__(self, *, limits: Limits, access_log: bool = False) -> None:
        self.link_clock = Clock()
        self.workers: list[MemoryWorker] = []
        super().__init__(uses_direct_path=True, limits=replace(limits), access_log=access_log)
        self.clock.advance = self._advance
        # Otherwise the node would decline the first request of each test.
        self.api.authorizer.admit(facts_of(self.transport), NO_CREDENTIALS, "keys", lambda access: None)

    def settle(self) -> None:
        """Deliver all messages."""
        while self.link_clock.getDelayedCalls():
            self.link_clock.advance(BODY_WAIT_SECONDS)

    def _advance(self, seconds: float) -> None:
        Clock.advance(self.clock, seconds)
        while self.link_clock.getDelayedCalls():
            self.settle()
            Clock.advance(self.clock, 0)

    def open(self, worker: int = 0, **options: Any) -> ClientSocket:
        """Return a new connection to one of two workers."""
        self.workers = self.workers or [MemoryWorker(self.site, self.link_clock) for _ in range(2)]
        client = self.workers[worker].accept(ClientSocket(**options))
        self.settle()
        return client

    def connect(self, room_bytes: int = 2**62) -> None:
        self.transport = self.open(room_bytes=room_bytes)
        self.connection = _SettlingConnection(self.transport, self.settle)

    def received(self) -> bytes:
        self.settle()
        return super().received()

    @property
    def operations(self) -> int:
        """How many requests the workers have parsed for the node."""
        return sum(worker.node_end.operations for worker in self.workers)


class _SettlingConnection:
    """Has the methods of a protocol that tests call, and returns when the node has reacted."""

    def __init__(self, client: ClientSocket, settle: Callable[[], None]) -> None:
        self._client, self._settle = client, settle

    def dataReceived(self, data: bytes) -> None:
        self._client.send(data)
        self._settle()

    def connectionLost(self, reason: object) -> None:
        self._client.hang_up()
        self._settle()

    def resumeProducing(self) -> None:
        self._client.protocol.resumeProducing()
        self._settle()
