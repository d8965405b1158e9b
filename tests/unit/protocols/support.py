"""Fakes for the tests of the protocols: node identities, a network in memory, and a log that can be read."""

from typing import Any

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IListeningPort, IStreamClientEndpoint, IStreamServerEndpoint
from twisted.internet.task import Clock
from twisted.logger import Logger
from twisted.test.iosim import FakeTransport, IOPump, connect
from zope.interface import implementer

from raftkv.errors import ProtocolViolation
from raftkv.interfaces import Identity
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.framing import MessageLineReceiver


def identity(name: str, cluster_id: str = "c1") -> Identity:
    """Return the identity of a node."""
    return Identity(
        cluster_id=cluster_id,
        node_id=name,
        incarnation=f"inc-{name}",
        raft_addr=f"{name}:raft",
        rpc_addr=f"{name}:rpc",
        http_addr=f"{name}:http",
    )


class Lines:
    """An observer that keeps the events of one logger."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.logger = Logger(namespace="test", observer=self.events.append)

    def texts(self) -> list[str]:
        """Return each event as text."""
        from twisted.logger import formatEvent

        return [formatEvent(event) for event in self.events]


def warnings(clock: Clock) -> tuple[Lines, RateLimitedLog]:
    """Return a rate-limited log and its events."""
    lines = Lines()
    return lines, RateLimitedLog(lines.logger, clock.seconds)


@implementer(IListeningPort)
class MemoryPort:
    """A listening port of a :class:`Network`."""

    def __init__(self, network: Network, address: str) -> None:
        self._network, self._address = network, address

    def startListening(self) -> None:
        """Do nothing."""

    def stopListening(self) -> Deferred[None]:
        """Refuse new connections."""
        del self._network.listening[self._address]
        return succeed(None)

    def getHost(self) -> str:
        """Return the address."""
        return self._address


@implementer(IStreamServerEndpoint)
class ServerEndpoint:
    """Listens in a :class:`Network`."""

    def __init__(self, network: Network, address: str) -> None:
        self._network, self._address = network, address

    def listen(self, protocolFactory: Any) -> Deferred[MemoryPort]:
        """Listen."""
        self._network.listening[self._address] = protocolFactory
        return succeed(MemoryPort(self._network, self._address))


@implementer(IStreamClientEndpoint)
class ClientEndpoint:
    """Connects in a :class:`Network`."""

    def __init__(self, network: Network, address: str) -> None:
        self._network, self._address = network, address

    def connect(self, protocolFactory: Any) -> Deferred[Any]:
        """Connect, or fail if nothing listens."""
        network = self._network
        network.attempts.append(self._address)
        factory = network.listening.get(network.aliases.get(self._address, self._address))
        server = None if factory is None else factory.buildProtocol(None)
        if server is None:
            return fail(ConnectError())
        client = protocolFactory.buildProtocol(None)
        pump = connect(
            server, FakeTransport(server, isServer=True), client, FakeTransport(client, isServer=False), greet=False
        )
        network.pumps.append((self._address, pump))
        return succeed(client)


class Network:
    """Listening addresses, and connections that transfer bytes only when pumped."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.listening: dict[str, Any] = {}
        self.pumps: list[tuple[str, IOPump]] = []
        self.attempts: list[str] = []
        self.aliases: dict[str, str] = {}  # other names of addresses

    def server(self, address: str) -> ServerEndpoint:
        """Return an endpoint that listens."""
        return ServerEndpoint(self, address)

    def client(self, address: str) -> ClientEndpoint:
        """Return an endpoint that connects."""
        if ":" not in address:
            raise ValueError(f"{address!r} is no address")
        return ClientEndpoint(self, address)

    def flush(self) -> None:
        """Transfer all bytes without advancing the clock."""
        moved = True
        while moved:
            self.clock.advance(0)
            moved = False
            for _, pump in list(self.pumps):
                moved = bool(pump.pump()) or moved

    def advance(self, seconds: float, step: float = 0.05) -> None:
        """Advance the clock in small steps, and transfer all bytes after each."""
        for _ in range(round(seconds / step)):
            self.clock.advance(step)
            self.flush()

    def cut(self, address: str) -> None:
        """Close every connection to an address."""
        for target, pump in self.pumps:
            if target == address:
                for transport in (pump.clientIO, pump.serverIO):
                    transport.loseConnection()
        self.flush()
        self.pumps = [(target, pump) for target, pump in self.pumps if target != address]


class Recorder(MessageLineReceiver):
    """Records the messages; the text "bad" is a violation."""

    releases_buffers = True

    def __init__(self, **needed: Any) -> None:
        super().__init__(**needed)
        self.messages: list[Any] = []
        self.reads = 0

    def message_received(self, message: Any) -> None:
        if message == "bad":
            raise ProtocolViolation("a bad word")
        self.messages.append(message)

    def read_finished(self) -> None:
        self.reads += 1
