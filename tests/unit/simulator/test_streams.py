"""Rates, send buffers, back-off and silence of the simulated connections."""

import random

from twisted.internet.protocol import Factory, Protocol
from twisted.trial.unittest import SynchronousTestCase

from raftkv.errors import NoLeader, OutcomeUnknown
from raftkv.testing.clock import NodeClock, VirtualClock
from tests.simulator.network import NetworkSettings, SimulatedNetwork, Trace
from tests.simulator.streams import StreamNetwork
from tests.simulator.transport import RemoteCall


class Recorder(Protocol):
    data = b""
    is_paused = is_lost = False

    def connectionMade(self) -> None:
        self.transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        self.data += data

    def connectionLost(self, reason: object = None) -> None:
        self.is_lost = True

    def pauseProducing(self) -> None:
        self.is_paused = True

    def resumeProducing(self) -> None:
        self.is_paused = False


class StreamTests(SynchronousTestCase):
    def setUp(self) -> None:
        clock = self.clock = VirtualClock()
        settings = NetworkSettings(min_delay_seconds=0.01, max_delay_seconds=0.01)
        trace = Trace(clock.seconds)
        self.network = SimulatedNetwork(clock=clock, random=random.Random(1), settings=settings, trace=trace)
        self.streams = StreamNetwork(self.network)
        self.streams.server("b:1", NodeClock(clock, name="b")).listen(Factory.forProtocol(Recorder))
        self.sender, self.receiver = self.connect()

    def connect(self) -> tuple[Recorder, Recorder]:
        connected = self.streams.client("b:1", NodeClock(self.clock, name="a")).connect(Factory.forProtocol(Recorder))
        self.clock.advance(0.1)
        sender = self.successResultOf(connected)
        return sender, sender.transport.peer.protocol

    def test_delay(self) -> None:
        """Each write takes the whole delay, also while an earlier one is in transit."""
        for data in (b"1", b"2"):
            self.sender.transport.write(data)
            self.clock.advance(0.006)
        self.assertEqual(self.receiver.data, b"1")

    def test_shared_rate(self) -> None:
        """The connections of a link get equal shares of its rate, and the other direction has its own."""
        second, second_receiver = self.connect()
        self.network.rates["a"] = 1000
        for each in (self.sender, second, self.receiver):
            each.transport.write(bytes(5000))
        self.clock.advance(2.015)
        self.assertEqual([len(each.data) for each in (self.receiver, second_receiver, self.sender)], [1000, 1000, 2000])

    def test_full_buffer(self) -> None:
        """A producer that is faster than its link is paused until the buffer is empty."""
        self.network.rates["b"] = 100_000
        self.sender.transport.write(bytes(100_000))
        self.clock.advance(0.9)
        self.assertTrue(self.sender.is_paused)
        self.clock.advance(0.1)
        self.assertFalse(self.sender.is_paused)

    def test_paused_reader(self) -> None:
        """The buffer also fills while the other process is paused."""
        self.receiver.transport.clock.pause()
        for _ in range(2):
            self.sender.transport.write(bytes(100_000))
            self.clock.advance(1)
        self.assertTrue(self.sender.is_paused)
        self.receiver.transport.clock.resume()
        self.clock.advance(1)
        self.assertEqual((self.sender.is_paused, len(self.receiver.data)), (False, 200_000))

    def test_order(self) -> None:
        """Despite losses and varying delays, all data arrives in order, and before the end of the connection."""
        self.network.settings = NetworkSettings(max_delay_seconds=0.1, loss=0.2)
        self.network.rates["a"] = 777
        written = [bytes([size]) * size for size in range(60)]
        for data in written:
            self.sender.transport.write(data)
        self.sender.transport.loseConnection()
        self.clock.advance(60)
        self.assertEqual((self.receiver.data, self.receiver.is_lost), (b"".join(written), True))
        self.assertGreater(self.network.counts["retransmitted"], 0)

    def test_back_off(self) -> None:
        """After an outage of 30 seconds, the next retransmission takes another 21."""
        self.network.block("a", "b")
        self.sender.transport.write(b"1")
        self.clock.advance(30)
        self.network.heal()
        self.sender.transport.write(b"2")
        self.clock.advance(20.9)
        self.assertEqual(self.receiver.data, b"")
        self.clock.advance(0.2)
        self.assertEqual(self.receiver.data, b"12")

    def test_silence(self) -> None:
        """A silenced connection carries nothing and times out after a minute, while a new one works."""
        self.network.silence("b")
        second, second_receiver = self.connect()
        for each in (self.sender, second):
            each.transport.write(b"1")
        self.clock.advance(59)
        self.assertEqual((self.receiver.data, second_receiver.data, self.sender.is_lost), (b"", b"1", False))
        self.clock.advance(2)
        self.assertEqual((self.sender.is_lost, self.receiver.is_lost), (True, False))

    def call(self, size_bytes: int = 0) -> tuple[type, float]:
        """Return the error of a request to a host without a node, and the time that it takes."""
        got, began = [], self.clock.seconds()
        RemoteCall(
            self.network, origin="a", clock=None, to="b", ask=self.fail, answered=got.append, size_bytes=size_bytes
        ).depart()
        self.clock.run_while(lambda: not got, limit_seconds=10)
        return type(got[0]), round(self.clock.seconds() - began, 1)

    def test_silent_request(self) -> None:
        """A request on a kept connection that was silenced times out, and the next one reaches the host."""
        self.call()
        self.network.silence("a")
        self.assertEqual([self.call(), self.call()], [(OutcomeUnknown, 3.0), (NoLeader, 0.0)])

    def test_slow_request(self) -> None:
        """The rate of a link delays a request by its size."""
        self.network.rates["b"] = 1000
        self.assertEqual(self.call(1900), (NoLeader, 2.0))
