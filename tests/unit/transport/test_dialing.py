"""Outgoing connections on real sockets."""

from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.error import ConnectError, ConnectingCancelledError
from twisted.internet.protocol import Protocol
from twisted.trial.unittest import TestCase

from raftkv.transport.dialing import DialingReactor
from tests import marks
from tests.functional.processes import free_port, sleep
from tests.support.reference_cycles import forget_garbage, freeze, frozen_cycles

TIER = marks.long


class DialingTests(TestCase):
    async def test_refused(self) -> None:
        """A refused attempt logs no error, and leaves no cycle of its connector or transport."""
        await self.check_attempt(is_cancelled=False)

    async def test_cancelled(self) -> None:
        """The same holds for one that is cancelled before the reactor begins it."""
        await self.check_attempt(is_cancelled=True)

    async def check_attempt(self, *, is_cancelled: bool) -> None:
        forget_garbage()
        attempt = connectProtocol(TCP4ClientEndpoint(DialingReactor(reactor), "127.0.0.1", free_port()), Protocol())
        freeze()
        if is_cancelled:
            attempt.cancel()
        await self.assertFailure(attempt, ConnectError, ConnectingCancelledError)
        await sleep(0)
        self.assertEqual([cycle for cycle in frozen_cycles() if "Connector" in cycle or "Client" in cycle], [])
        self.assertEqual(self.flushLoggedErrors(), [])
