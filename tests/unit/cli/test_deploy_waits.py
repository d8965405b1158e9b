"""How long the installer waits for a node. Stand-ins replace the node, the machine's programs and the time."""

from __future__ import annotations

from types import SimpleNamespace

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.deploy.machine import node_service
from raftkv.cli.deploy.machine.system import InstallError


class SnapshotTests(SynchronousTestCase):
    """A node receives snapshots all the time, and is ready after five minutes."""

    def wait(self, *alarms: str) -> None:
        self.clock = clock = Clock()
        self.patch(node_service, "time", SimpleNamespace(monotonic=clock.seconds, sleep=clock.advance))
        self.patch(node_service, "call", lambda method, path: {"applied_index": 7, "alarms": alarms})
        self.patch(node_service, "run", lambda *command: str(clock.seconds()))
        node_service.wait_for(lambda: "not ready" if clock.seconds() < 300 else "")

    def test_long_transfer(self) -> None:
        """A snapshot that is arriving counts as progress."""
        self.wait()
        self.assertEqual(self.clock.seconds(), 300)

    def test_unreadable(self) -> None:
        """Snapshots that the node cannot read do not, so the change is undone."""
        self.assertIn("makes no progress", str(self.assertRaises(InstallError, self.wait, "snapshot_wrong")))
