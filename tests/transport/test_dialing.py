"""Outgoing connections on real sockets."""

from __future__ import annotations

from twisted.internet import reactor
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.error import ConnectError
from twisted.internet.protocol import Protocol
from twisted.trial.unittest import TestCase

from raftkv.transport.dialing import DialingReactor
from tests.functional.processes import free_port, sleep
from tests.support.reference_cycles import forget_garbage, freeze, frozen_cycles


class DialingTests(TestCase):
    async def test_refused(self) -> None:
        """A refused attempt logs no error, and leaves no cycle of its connector or transport."""
        forget_garbage()
        attempt = connectProtocol(TCP4ClientEndpoint(DialingReactor(reactor), "127.0.0.1", free_port()), Protocol())
        freeze()
        await self.assertFailure(attempt, ConnectError)
        await sleep(0)
        self.assertEqual([cycle for cycle in frozen_cycles() if "Connector" in cycle or "Client" in cycle], [])
        self.assertEqual(self.flushLoggedErrors(), [])
