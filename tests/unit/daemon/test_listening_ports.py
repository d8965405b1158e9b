"""Sockets that are bound when a service is made and served when it starts."""

import errno
import socket

from twisted.internet.interfaces import IReactorSocket
from twisted.internet.protocol import ServerFactory
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactor
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase, TestCase
from zope.interface import directlyProvides

from raftkv.config import Address
from raftkv.daemon.listening_ports import ACCEPTS_AT_ONCE, BackoffSocket, BoundEndpoint, bind
from raftkv.errors import ConfigurationError


def taken_port(case: SynchronousTestCase) -> int:
    """Return a loopback port that is in use until the end of the test."""
    taken = socket.create_server(("127.0.0.1", 0))
    case.addCleanup(taken.close)
    return int(taken.getsockname()[1])


def free_port() -> int:
    """Return a loopback port that is not in use."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


class BindTests(SynchronousTestCase):
    """Taking a port."""

    def test_port_in_use(self) -> None:
        """A port in use is one line that names the setting and the address."""
        port = taken_port(self)
        error = self.assertRaises(ConfigurationError, bind, "httpAddr", Address("127.0.0.1", port))
        self.assertEqual(str(error), f"httpAddr: cannot listen on 127.0.0.1:{port}: the port is in use")

    def test_port_in_use_on_one_interface(self) -> None:
        """Every interface cannot be had while one of them has the port in use."""
        self.assertRaises(ConfigurationError, bind, "httpAddr", Address("", taken_port(self)))

    def test_foreign_address(self) -> None:
        """An address that is not this machine's is refused with the reason."""
        error = self.assertRaises(ConfigurationError, bind, "rpcAddr", Address("192.0.2.1", free_port()))
        self.assertIn("rpcAddr: cannot listen on 192.0.2.1:", str(error))

    def test_does_not_block(self) -> None:
        """Accepting without a pending connection returns at once, so it cannot block the reactor."""
        with bind("httpAddr", Address("127.0.0.1", free_port())) as listening:
            self.assertRaises(BlockingIOError, listening.accept)

    def test_name_and_every_interface(self) -> None:
        """A host name is resolved, and every interface includes the loopback."""
        for host in ("localhost", ""):
            port = free_port()
            with bind("httpAddr", Address(host, port)), socket.create_connection(("localhost", port), timeout=5):
                pass


class PatientSocketTests(TestCase):
    """A port that cannot accept for want of descriptors or memory."""

    def test_many_arrivals(self) -> None:
        """One event accepts a limited number of connections, and the next one the others."""
        from twisted.internet import reactor

        accepted, factory, address = [], ServerFactory(), Address("127.0.0.1", free_port())
        factory.buildProtocol = accepted.append
        port = self.successResultOf(BoundEndpoint(reactor=reactor, setting="httpAddr", address=address).listen(factory))
        self.addCleanup(port.stopListening)
        for _ in range(ACCEPTS_AT_ONCE + 6):
            self.addCleanup(socket.create_connection((address.host, address.port), timeout=30).close)
        for expected in (ACCEPTS_AT_ONCE, ACCEPTS_AT_ONCE + 6):
            port.doRead()
            self.assertEqual(len(accepted), expected)

    def test_pause(self) -> None:
        """It does not try again at once, and does after a while; a pause ends with the port."""
        from twisted.internet import reactor

        endpoint = BoundEndpoint(reactor=reactor, setting="httpAddr", address=Address("127.0.0.1", free_port()))
        port = self.successResultOf(endpoint.listen(ServerFactory()))
        self.addCleanup(port.stopListening)
        listening = port.socket
        self.assertIsInstance(listening, BackoffSocket)
        clock = Clock()
        self.patch(port, "reactor", clock)
        clock.addReader = clock.removeReader = lambda _: None
        changes: list[str] = []
        self.patch(port, "stopReading", lambda: changes.append("stop"))
        self.patch(port, "startReading", lambda: changes.append("start"))
        for error in (errno.ENOMEM, errno.ENFILE):
            self.patch(listening, "_socket", Exhausted(error))
            for _ in range(2):
                self.assertRaises(OSError, listening.accept)
            self.assertEqual(changes, ["stop"])
            clock.advance(1)
            self.assertEqual(changes, ["stop", "start"])
            changes.clear()
        self.assertRaises(OSError, listening.accept)
        listening.close()
        self.assertEqual(clock.getDelayedCalls(), [])


class Exhausted:
    """A socket whose system has run out of something."""

    def __init__(self, error: int) -> None:
        self.error = error

    def accept(self) -> None:
        """Fail."""
        raise OSError(self.error, "")

    def close(self) -> None:
        """Do nothing."""


class BoundEndpointTests(SynchronousTestCase):
    """An endpoint whose socket is taken in advance."""

    def setUp(self) -> None:
        self.adopted: list[tuple[int, int]] = []
        self.reactor = MemoryReactor()
        directlyProvides(self.reactor, IReactorSocket)
        self.reactor.adoptStreamPort = lambda fd, family, factory: self.adopted.append((fd, family))

    def test_taken_when_made_and_served_later(self) -> None:
        """The port is bound by the constructor, served after listen, and bound again for a second listen."""
        port = free_port()
        endpoint = BoundEndpoint(reactor=self.reactor, setting="rpcAddr", address=Address("127.0.0.1", port))
        self.assertRaises(ConfigurationError, bind, "other", Address("127.0.0.1", port))
        self.assertEqual(self.adopted, [])
        for _ in range(2):
            self.successResultOf(endpoint.listen(ServerFactory()))
        self.assertEqual([family for _, family in self.adopted], [socket.AF_INET, socket.AF_INET])

    def test_host_name(self) -> None:
        """The log has the address that a host name was bound to."""
        with capturedLogs() as events:
            for host in ("127.0.0.1", "localhost"):
                BoundEndpoint(reactor=self.reactor, setting="rpcAddr", address=Address(host, 0)).listen(ServerFactory())
        (event,) = events
        self.assertRegex(formatEvent(event), r"^rpcAddr: localhost:0 is bound only to (127\.0\.0\.1|::1)$")

    def test_close(self) -> None:
        """A socket that is never served can be given back."""
        port = free_port()
        endpoint = BoundEndpoint(reactor=self.reactor, setting="rpcAddr", address=Address("127.0.0.1", port))
        endpoint.close()
        bind("other", Address("127.0.0.1", port)).close()
