"""The check of a node's advertised addresses."""

from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.protocols.address_check import AddressCheck, AdvertisedAddress

from .support import Lines, Network


class AddressCheckTests(SynchronousTestCase):
    """One node with two addresses."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.network = Network(self.clock)
        self.lines = Lines()
        self.check = AddressCheck(
            advertised=[
                AdvertisedAddress(setting="raft.advertisedAddr", address="a:raft", listener=":1 (raft.bindAddr)"),
                AdvertisedAddress(setting="httpAdvertisedAddr", address="a:http", listener="127.0.0.1:2 (httpAddr)"),
            ],
            connect=self.network.client,
            clock=self.clock,
        )
        self.check._log = self.lines.logger  # type: ignore[misc]
        self.network.server("a:raft").listen(Factory.forProtocol(Protocol))

    def test_nothing_listens(self) -> None:
        """An address where nothing listens causes one warning, which names the setting and the listener."""
        self.check.startService()
        self.network.advance(60, step=1)
        (line,) = self.lines.texts()
        self.assertIn("httpAdvertisedAddr: this node cannot connect to its advertised address a:http", line)
        self.assertIn("it listens on 127.0.0.1:2 (httpAddr)", line)
        self.assertEqual(self.network.attempts.count("a:raft"), 1)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_port_that_opens_late(self) -> None:
        """A port that is closed for a moment causes no warning."""
        self.check.startService()
        self.network.advance(3, step=1)
        self.network.server("a:http").listen(Factory.forProtocol(Protocol))
        self.network.advance(60, step=1)
        self.assertEqual(self.lines.texts(), [])

    def test_stopped(self) -> None:
        """A stopped service has no timer or connection, and can be started again."""
        for _ in range(2):
            self.check.startService()
            self.network.advance(1, step=1)
            self.check.stopService()
            self.assertEqual(self.clock.getDelayedCalls(), [])
        self.network.advance(60, step=1)
        self.assertEqual(self.lines.texts(), [])
