"""How long the installer waits for a node. Stand-ins replace the node, the machine's programs and the time."""

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv.cli.deploy.machine.node_service import NodeService
from raftkv.cli.deploy.machine.system import InstallError
from tests.unit.cli.fake_machines import FakeMachine


class SnapshotTests(SynchronousTestCase):
    """A node receives snapshots all the time, and is ready after five minutes."""

    def wait(self, *alarms: str) -> None:
        self.machine = machine = FakeMachine(Path(self.mktemp()))
        machine.call = lambda method, path: {"applied_index": 7, "alarms": alarms}
        machine.run = lambda *command: str(machine.now())
        NodeService(machine).wait_for(lambda: "not ready" if machine.now() < 300 else "")

    def test_long_transfer(self) -> None:
        """A snapshot that is arriving counts as progress."""
        self.wait()
        self.assertEqual(self.machine.now(), 300)

    def test_unreadable(self) -> None:
        """Snapshots that the node cannot read do not, so the change is undone."""
        self.assertIn("makes no progress", str(self.assertRaises(InstallError, self.wait, "snapshot_wrong")))
