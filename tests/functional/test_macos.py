"""Nodes, commands and fixtures without the calls that macOS lacks. They are removed; macOS itself is not run."""

import sys

from tests.functional.commands import CommandTestCase
from tests.functional.like_macos import LIKE_MACOS
from tests.functional.processes import ROOT

# Ignores SIGTERM. Its children keep the output open while they live: an orphan, and one in another process group.
_STUBBORN = ("sh", "-c", "trap '' TERM HUP; (sleep 50 &); timeout 50 sh -c 'echo running; sleep 50' & wait")
_FIXTURE = """
import sys
from raftkv.testing import LocalCluster
sys.platform = "darwin"  # only after the imports, since the standard library is that of Linux
with LocalCluster(3) as cluster:
    cluster.leader().kill()
    print(cluster.client().set("k", "v").revision)
"""


class MacOSTests(CommandTestCase):
    """All processes start with :data:`LIKE_MACOS`."""

    def setUp(self) -> None:
        super().setUp()
        self.system = self.folder / "system"
        self.system.mkdir()
        (self.system / "sitecustomize.py").write_text(LIKE_MACOS)
        self.variables = {"PYTHONPATH": f"{self.system.absolute()}:{ROOT}"}

    def test_cluster(self) -> None:
        """``raftkv cluster`` runs a node with a worker and a control socket, whose log syncs with ``F_FULLFSYNC``.
        ``doctor`` checks its machine, and a lost lock stops its program with all children.
        """
        node = self.make_node(httpWorkers=1)
        self.variables = {**self.variables, "RAFTKV_ADDRESSES": node.url}
        cluster = self.spawn("cluster", node.path.name)
        self.addCleanup(cluster.wait, 60)
        self.addCleanup(cluster.terminate)
        self.assertTrue(any("leads in term" in line for line in cluster.stdout))
        self.wait_until(lambda: "is ready" in (node.data_dir / "raftkv.log").read_text().partition("worker")[2], "it")
        (self.system / "full-syncs").write_text("")
        self.expect("revision 1\n", "set", "k", "v", "-a", "unix:data/n1/control.sock")
        synced = {int(inode) for inode in (self.system / "full-syncs").read_text().split()}
        self.assertTrue(synced & {path.stat().st_ino for path in (node.data_dir / "log").iterdir()})
        self.assertIn("writes and syncs a block", self.raftkv("doctor", "--config", node.path.name).stdout)
        holder, _ = self.spawn_at_terminal("lock", "a", "--ttl=3", *_STUBBORN)
        self.assertEqual(holder.stdout.readline(), "running\n")
        self.call("lock a --release")
        self.assertIn("could not be renewed, so sh was stopped", holder.communicate(timeout=30)[0])

    def test_fixture(self) -> None:
        """A ``LocalCluster`` listens on the ports that it has chosen, and survives its leader."""
        done = self.raftkv("-c", _FIXTURE, command=(sys.executable,))
        self.assertEqual(done.stdout, "1\n", done.stderr)
