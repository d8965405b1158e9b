"""Messages to systemd, received on a socket of the test."""

import os

from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.daemon.systemd_notifier import SystemdNotifier
from tests.support.fake_node import FakeNode
from tests.unit.daemon.notify_socket import Receiver


class NotifierTests(SynchronousTestCase):
    """The service alone."""

    def notifier(self, **environment: str) -> SystemdNotifier:
        """Return a started service for a node that is not ready."""
        self.reactor = MemoryReactorClock()
        notifier = SystemdNotifier(self.reactor, environment)
        self.node = FakeNode()
        self.status = {**self.node.status(), "applied_index": 0, "commit_index": 0}
        self.node.status = lambda: self.status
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

    def start_unit(self, folder: str | None) -> SystemdNotifier:
        """Start a node in a unit with this runtime directory."""
        path = self.mktemp()
        self.systemd = self.receiver(path)
        return self.notifier(NOTIFY_SOCKET=path, **({"RUNTIME_DIRECTORY": folder} if folder else {}))

    def is_started_after(self, seconds: int) -> bool:
        self.reactor.pump([0.5] * 2 * seconds)
        return "READY=1" in self.systemd.receive()

    def boot(self) -> str:
        """Return an empty runtime directory."""
        os.mkdir(folder := self.mktemp())
        return folder

    def test_limited_wait(self) -> None:
        """Until a node has served, each start ends within 30 seconds, and the status has the reason."""
        folder = self.boot()
        for _ in range(2):
            self.start_unit(folder)
            self.assertEqual([self.is_started_after(15), self.is_started_after(15)], [False, True])
            self.assertIn("not ready: no leader is known", self.systemd.lines[0])

    def test_restart(self) -> None:
        """After a node has served, even late, no restart succeeds until it serves again."""
        self.start_unit(folder := self.boot())
        self.assertTrue(self.is_started_after(30))
        self.node.ready = (True, "")
        self.reactor.advance(1)
        for _ in range(2):
            self.start_unit(f"{folder}:/run/another")
            self.assertFalse(self.is_started_after(600))
        self.node.ready = (True, "")
        self.assertTrue(self.is_started_after(1))

    def test_unknown_past(self) -> None:
        """Without a usable runtime directory, as in the unit of 0.3.0, each start may be a restart."""
        for folder in (None, self.mktemp()):
            self.start_unit(folder)
            self.assertFalse(self.is_started_after(600))
            self.node.ready = (True, "")
            self.assertTrue(self.is_started_after(1))

    def test_own_work(self) -> None:
        """The start lasts while the node loads its state or applies its log, but not if it is stuck."""
        notifier = self.start_unit(self.boot())
        notifier.is_loading = lambda: not self.status["commit_index"]
        self.assertFalse(self.is_started_after(60))
        for index in range(1, 100):
            self.status.update(applied_index=index, commit_index=1000)
            self.reactor.advance(0.5)
        self.assertEqual([self.is_started_after(0), self.is_started_after(1)], [False, True])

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
