"""Nodes' TLS layers and clients that are connected in memory."""

import ssl
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from raftkv.config import NodeConfig
from raftkv.transport.certificate_authority import CertificateFolder
from raftkv.transport.connection_facts import ConnectionFacts, facts_of
from raftkv.transport.node_tls import NodeTls
from raftkv.transport.reactor_calls import INodeReactor
from raftkv.transport.scheduler import Scheduler
from raftkv.transport.tls_endpoints import MemberDialer, PortKind, TlsListener


@implementer(INodeReactor)
class NodeClock(Clock):
    """Has the additional methods of a node's reactor."""

    def __init__(self) -> None:
        super().__init__()
        self._scheduler = Scheduler(self.seconds, soon=self.call_soon, after_events=self.call_soon)

    def get_scheduler(self) -> Scheduler:
        return self._scheduler

    def call_soon(self, call: Any) -> None:
        """Call a function in the next turn."""
        self.callLater(0, call)

    call_after_events = call_soon


class Recorder(Protocol):
    """Keeps what it receives."""

    transport: Any
    received = b""
    is_lost = False

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Any = None) -> None:
        self.is_lost = True

    @property
    def facts(self) -> ConnectionFacts:
        """The facts about the other side."""
        return facts_of(self.transport)


class End(StringTransport):
    """One end of a connection.

    :ivar sent: all bytes that were delivered to the other end.
    """

    def __init__(self, protocol: Any) -> None:
        super().__init__(lenient=True)
        self.protocol = protocol
        self.sent = b""
        protocol.makeConnection(self)

    def loseWriteConnection(self) -> None:
        """Leave the connection open."""

    def unregisterProducer(self) -> None:
        self.producer = None


class Client(Recorder):
    """A TLS client that shares no code with the node."""

    def __init__(self, context: ssl.SSLContext, session: ssl.SSLSession | None = None) -> None:
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self._in, self._out, server_hostname="localhost", session=session)
        self._unsent = b"hello"

    def connectionMade(self) -> None:
        self.dataReceived(b"")

    def dataReceived(self, data: bytes) -> None:
        self._in.write(data)
        with suppress(ssl.SSLError):  # more data is needed, or the node has refused; the tests check its side
            self.tls.do_handshake()
            if self._unsent:
                self.tls.write(self._unsent)
                self._unsent = b""
            while part := self.tls.read(65536):
                self.received += part
        self.transport.write(self._out.read())

    def send(self, data: bytes) -> None:
        """Encrypt and send."""
        self._unsent += data
        self.dataReceived(b"")


class Port:
    """Both endpoints of a listening port.

    :ivar accepted: the protocols of its connections.
    """

    def __init__(self, case: TlsTestCase, tls: NodeTls, kind: PortKind, build: Any = Recorder) -> None:
        self._case = case
        self.accepted: list[Any] = []

        def accept() -> Any:
            self.accepted.append(build())
            return self.accepted[-1]

        endpoint: Any = self
        TlsListener(tls, endpoint, kind).listen(Factory.forProtocol(accept))

    def listen(self, factory: Any) -> Deferred[None]:
        """Keep the factory."""
        self._factory = factory
        return succeed(None)

    def connect(self, factory: Any) -> Deferred[Any]:
        """Connect a new protocol."""
        protocol = factory.buildProtocol(None)
        self.attach(protocol)
        return succeed(protocol)

    def attach(self, protocol: Any) -> None:
        """Connect a protocol, without delivering anything."""
        self._case.wires.append((End(protocol), End(self._factory.buildProtocol(None))))

    def accept(self, protocol: Any, data: bytes = b"") -> Any:
        """Connect a protocol, deliver everything, and return the port's protocol."""
        self.attach(protocol)
        protocol.transport.write(data)
        self._case.pump()
        return self.accepted[-1]


class TlsTestCase(SynchronousTestCase):
    """A CA, and the node n1. OpenSSL reads the real time, so the test's clock begins there."""

    def setUp(self) -> None:
        self.clock = NodeClock()
        self.now = datetime.now(UTC)
        self.wires: list[tuple[End, End]] = []
        self.refusals: list[str] = []
        self.certs = self.authority()
        self.tls = self.node("n1")
        self.files = self.certs.path / "n1"

    def authority(self, *, age_days: int = 0) -> CertificateFolder:
        """Return a new CA, which dates its certificates back by some days."""
        certs = CertificateFolder(Path(self.mktemp()), now=self.now - timedelta(days=age_days))
        certs.create_authority()
        return certs

    def config(self, name: str, **settings: Any) -> NodeConfig:
        """Return the configuration of a node."""
        return replace(NodeConfig(node_id=name, data_dir="-", tls_dir=str(self.certs.path / name)), **settings)

    def node(self, name: str, **settings: Any) -> NodeTls:
        """Return the running TLS layer of a node."""
        config = self.config(name, **settings)
        self.certs.add_node(name, [], node_name=config.tls_node_name)
        tls = NodeTls(
            config,
            clock=self.clock,
            wall_seconds=lambda: self.now.timestamp() + self.clock.seconds(),
            warn_seldom=lambda _, **fields: self.refusals.append(fields["reason"]),
        )
        tls.startService()
        return tls

    def context(self, certificate: Path | None = None) -> ssl.SSLContext:
        """Return a client's context, as strict as Python's default."""
        context = ssl.create_default_context(cafile=self.certs.authority_path)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if certificate is not None:
            context.load_cert_chain(certificate, certificate.with_suffix(".key"))
        return context

    def user(self, name: str, certs: CertificateFolder | None = None) -> ssl.SSLContext:
        """Return the context of a user with a certificate."""
        certs = certs or self.certs
        certs.add_user(name)
        return self.context(certs.user_path(name))

    def dial(self, tls: NodeTls, port: Any, build: Any = Recorder) -> Deferred[Any]:
        """Let a node connect to a port."""
        dialled = MemberDialer(tls, port).connect(Factory.forProtocol(build))
        self.pump()
        return dialled

    def wait(self, seconds: int = 10) -> None:
        """Let time pass."""
        self.clock.pump([1] * seconds)
        self.pump()

    def pump(self, piece_bytes: int = 65536) -> None:
        """Deliver data and the ends of connections, until nothing is left."""
        self.clock.advance(0)
        while any(end.value() or end.disconnecting for wire in self.wires for end in wire):
            for wire in list(self.wires):
                for source, target in (wire, wire[::-1]):
                    data = source.value()
                    source.clear()
                    source.sent += data
                    for start in range(0, len(data), piece_bytes):
                        target.protocol.dataReceived(data[start : start + piece_bytes])
                        self.clock.advance(0)
                if any(end.disconnecting and not end.value() for end in wire):
                    self.wires.remove(wire)
                    for end in wire:
                        end.protocol.connectionLost(connectionDone)


KINDS: tuple[PortKind, ...] = ("raft", "rpc", "http")
