"""Messages to systemd, received on a socket of the test."""

from __future__ import annotations

import os

from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon.systemd_notifier import SystemdNotifier
from tests.daemon.notify_socket import Receiver
from tests.support.fake_node import FakeNode


class NotifierTests(SynchronousTestCase):
    """The service alone."""

    def notifier(self, **environment: str) -> SystemdNotifier:
        """Return a started service for a node that is not ready."""
        self.reactor = MemoryReactorClock()
        notifier = SystemdNotifier(self.reactor, environment)
        self.node = FakeNode()
        self.node.ready = (False, "no leader is known")
        notifier.node = self.node  # type: ignore[assignment]
        notifier.startService()
        self.addCleanup(notifier.stopService)
        return notifier

    def receiver(self, address: str) -> Receiver:
        receiver = Receiver(address)
        self.addCleanup(receiver.close)
        return receiver

    def test_ready(self) -> None:
        """READY is sent once, when the node is ready; STATUS is sent when the role or the reason changes."""
        name = f"raftkv-test-{os.getpid()}"
        receiver = self.receiver(f"\0{name}")
        self.notifier(NOTIFY_SOCKET=f"@{name}")
        self.reactor.advance(1)
        waiting = "STATUS=follower in term 7, node2 leads; not ready: no leader is known"
        self.assertEqual(receiver.receive(), [waiting])
        for ready in ((True, ""), (False, "no leader is known"), (True, "")):
            self.node.ready = ready
            self.reactor.pump([0.5] * 4)
        serving = "STATUS=follower in term 7, node2 leads"
        self.assertEqual(receiver.receive(), [waiting, "READY=1", serving, waiting, serving])

    def test_watchdog(self) -> None:
        """Watchdog messages are sent if the unit asks this process for them."""
        path = self.mktemp()
        receiver = self.receiver(path)
        for pid, watched in ((str(os.getpid()), True), ("1", False)):
            receiver.lines.clear()
            notifier = self.notifier(NOTIFY_SOCKET=path, WATCHDOG_USEC="30000000", WATCHDOG_PID=pid)
            self.reactor.advance(1)
            self.assertEqual("WATCHDOG=1" in receiver.receive(), watched)
            notifier.stopService()

    def test_missing_socket(self) -> None:
        """If systemd does not listen, the message is sent again later, and the node continues."""
        path = self.mktemp()
        self.notifier(NOTIFY_SOCKET=path)
        self.node.ready = (True, "")
        self.reactor.advance(1)
        receiver = self.receiver(path)
        self.reactor.advance(1)
        self.assertIn("READY=1", receiver.receive())

    def test_without_systemd(self) -> None:
        """Without a socket in the environment, nothing is scheduled."""
        self.notifier()
        self.assertEqual(self.reactor.getDelayedCalls(), [])
