"""``raftkv elect``."""

from types import SimpleNamespace

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.cli import lock_commands, main
from tests.unit.client.fakecluster import FakeCluster


class TerminalTests(SynchronousTestCase):
    """At a terminal, a candidate first reads the leader, to name it."""

    def test_no_leader_to_name(self) -> None:
        """If that read times out, only a candidate with ``--wait`` gives up."""

        def refuse(request: object) -> None:
            raise errors.NoLeader

        cluster = FakeCluster(1)
        self.addCleanup(cluster.close)
        cluster.before["GET /v1/elections/e"] = refuse
        self.patch(lock_commands, "sys", SimpleNamespace(stderr=SimpleNamespace(isatty=lambda: True)))
        self.patch(lock_commands, "_hold", lambda *_: print("elected"))
        command = ["elect", "e", "--timeout", "0.3", "-a", *cluster.addresses]
        self.assertEqual(CliRunner().invoke(main, [*command, "--wait", "5"]).exit_code, 1)
        self.assertIn("elected", CliRunner().invoke(main, command).output)
