"""Bytes that leave at once, over real sockets of Twisted's own transports, and over others."""

import socket
import tracemalloc
from typing import Any

from twisted.internet import tcp
from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.protocol import Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.trial.unittest import SkipTest, SynchronousTestCase

from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.framing import TRANSPORT_BUFFER_BYTES, FrameLimits, MessageLineReceiver, pack_lines
from raftkv.transport.sending import abort_at_once, send_at_once
from tests.unit.protocols.support import Recorder


class WatchingReactor:
    """A fake reactor that records writers, and calls them on request."""

    def __init__(self) -> None:
        self.writers: list[Any] = []
        self.calls: list[Any] = []

    def addReader(self, reader: Any) -> None:
        """This side does not read."""

    removeReader = addReader

    def addWriter(self, writer: Any) -> None:
        """See :class:`twisted.internet.interfaces.IReactorFDSet`."""
        if writer not in self.writers:
            self.writers.append(writer)

    def removeWriter(self, writer: Any) -> None:
        """See there."""
        if writer in self.writers:
            self.writers.remove(writer)

    def callLater(self, delay: float, call: Any, *arguments: Any) -> None:
        """See :class:`twisted.internet.interfaces.IReactorTime`."""
        self.calls.append((call, arguments))

    def turn(self) -> None:
        """Let all who want to write do so, as a reactor does."""
        for writer in list(self.writers):
            why = writer.doWrite()
            if why is not None:
                self.removeWriter(writer)
                writer.connectionLost(Failure(why))


class Listener(Protocol):
    """Notes the end."""

    lost: Failure | None = None

    def connectionLost(self, reason: Failure = Failure(ConnectionLost())) -> None:  # noqa: B008  # Twisted's way
        """See :class:`Protocol`."""
        self.lost = reason


class SendAtOnceTests(SynchronousTestCase):
    """A transport of TCP, whose socket leads to the test."""

    def setUp(self) -> None:
        ours, self.other_end = socket.socketpair()
        self.other_end.setblocking(False)
        self.addCleanup(ours.close)
        self.addCleanup(self.other_end.close)
        self.reactor = WatchingReactor()
        self.protocol = Listener()
        self.transport: Any = tcp.Server(ours, self.protocol, ("127.0.0.1", 1), None, 1, self.reactor)
        self.transport.connected = 1

    def received(self) -> bytes:
        """Return what has arrived."""
        pieces = []
        while True:
            try:
                pieces.append(self.other_end.recv(1 << 20))
            except BlockingIOError:
                return b"".join(pieces)

    def fill(self) -> bytes:
        """Write so much that some of it has to wait; return all of it."""
        data = bytes(range(256)) * (1 << 14)
        send_at_once(self.transport, data)
        self.assertEqual(self.reactor.writers, [self.transport])
        return data

    def test_at_once(self) -> None:
        """With an empty buffer, data is sent before the call returns, and the reactor need not watch the socket."""
        send_at_once(self.transport, b"hello")
        self.assertEqual(self.received(), b"hello")
        self.assertEqual(self.reactor.writers, [])

    def test_more_than_the_kernel_takes(self) -> None:
        """Data that the kernel does not accept waits in the transport; nothing is lost, repeated or reordered."""
        data = self.fill()
        send_at_once(self.transport, b"behind")
        arrived = self.received()
        self.assertTrue(0 < len(arrived) < len(data))
        while self.reactor.writers:
            send_at_once(self.transport, b"!")
            self.reactor.turn()
            arrived += self.received()
        self.assertEqual(arrived.rstrip(b"!"), data + b"behind")
        send_at_once(self.transport, b"again")
        self.assertEqual(self.received(), b"again")
        self.assertEqual(self.reactor.writers, [])

    def test_behind_what_waits(self) -> None:
        """Data that was written to the transport earlier is sent first."""
        self.transport.write(b"first ")
        send_at_once(self.transport, b"second")
        self.assertEqual(self.received(), b"")
        self.reactor.turn()
        self.assertEqual(self.received(), b"first second")

    def test_broken(self) -> None:
        """A connection that breaks while we send ends in a turn of the reactor, not within the call."""
        self.other_end.close()
        send_at_once(self.transport, b"hello")
        self.assertIsNone(self.protocol.lost)
        self.reactor.turn()
        assert self.protocol.lost is not None
        self.assertIsInstance(self.protocol.lost.value, ConnectionLost)

    def test_abort(self) -> None:
        """An abort frees the unsent data at once, and the connection ends in a later turn."""
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        self.fill()
        self.reactor.turn()
        self.fill()
        abort_at_once(self.transport)
        self.assertLess(tracemalloc.get_traced_memory()[0], 1 << 20)
        self.assertIsNone(self.protocol.lost)
        [(call, arguments)] = self.reactor.calls
        call(*arguments)
        self.assertIsNotNone(self.protocol.lost)

    def test_no_gap_after_abort(self) -> None:
        """Nothing follows the data that an abort has discarded, even if the socket has room again."""
        self.fill()
        abort_at_once(self.transport)
        self.received()
        send_at_once(self.transport, b"late")
        self.reactor.turn()
        self.assertEqual(self.received(), b"")

    def test_closing(self) -> None:
        """On a connection that is being closed nothing overtakes the close."""
        self.transport.loseConnection()
        send_at_once(self.transport, b"late")
        self.assertEqual(self.received(), b"")

    def test_gone(self) -> None:
        """On a connection that is gone nothing happens, as with Twisted's own ``write``."""
        self.transport.connected = 0
        send_at_once(self.transport, b"late")
        self.assertEqual(self.received(), b"")
        self.assertEqual(self.reactor.writers, [])

    def test_encrypted(self) -> None:
        """Data of a TLS connection does not bypass the encryption."""
        self.transport.TLS = True
        written: list[bytes] = []
        self.transport.write = written.append
        send_at_once(self.transport, b"secret")
        self.assertEqual((self.received(), written), (b"", [b"secret"]))

    def test_any_transport(self) -> None:
        """Any other transport is written to as usual."""
        transport = StringTransport()
        send_at_once(transport, b"hello")
        self.assertEqual(transport.value(), b"hello")


class FurtherReadTests(SynchronousTestCase):
    """A connection whose read was full, with one more message in its socket."""

    def setUp(self) -> None:
        ours, self.other_end = socket.socketpair()
        self.addCleanup(ours.close)
        self.addCleanup(self.other_end.close)
        clock = Clock()
        self.protocol = Recorder(clock=clock, limits=FrameLimits(), warnings=RateLimitedLog(Logger(), clock.seconds))
        self.protocol.transport = tcp.Server(ours, self.protocol, ("127.0.0.1", 1), None, 1, WatchingReactor())

    def reads_further(self, count: int) -> bool:
        """Deliver a full read of about ``count`` messages; return whether the rest is read, too."""
        messages = [*[bytes(TRANSPORT_BUFFER_BYTES // count)] * count, "last"]
        data = pack_lines(messages)
        self.other_end.sendall(data[TRANSPORT_BUFFER_BYTES:])
        self.other_end.close()
        self.protocol.dataReceived(data[:TRANSPORT_BUFFER_BYTES])
        return self.protocol.messages == messages

    def test_large_messages(self) -> None:
        """After a few large messages the rest is read at once, and the transport still sees the end of the stream."""
        self.assertTrue(self.reads_further(4))
        self.assertIsInstance(self.protocol.transport.doRead(), ConnectionDone)

    def test_small_messages(self) -> None:
        """After many messages, other connections have their turn."""
        self.assertFalse(self.reads_further(256))

    def test_paused(self) -> None:
        """A paused connection reads nothing."""
        self.protocol.pause_reading()
        self.assertFalse(self.reads_further(4))


class SilenceTests(SynchronousTestCase):
    """A connection whose other machine may go without a word."""

    def test_message_connections(self) -> None:
        """On the ports of RPC and Raft, too, what is sent has to be acknowledged within a minute."""
        if not hasattr(socket, "TCP_USER_TIMEOUT"):
            raise SkipTest("this system has no TCP_USER_TIMEOUT")
        with socket.create_server(("127.0.0.1", 0)) as listener:
            theirs = socket.create_connection(listener.getsockname())
            ours, address = listener.accept()
        self.addCleanup(theirs.close)
        self.addCleanup(ours.close)
        clock = Clock()
        protocol = MessageLineReceiver(
            clock=clock, limits=FrameLimits(), warnings=RateLimitedLog(Logger(), clock.seconds)
        )
        protocol.makeConnection(tcp.Server(ours, protocol, address, None, 1, WatchingReactor()))
        self.assertEqual(ours.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT), 60_000)
        self.assertEqual(ours.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE), 1)
