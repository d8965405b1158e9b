"""The base class for tests that back up and restore real processes."""

import json
import subprocess
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.commands import run_here
from tests.functional.processes import RAFTKV, Node, environment, free_port

MARGIN = 1_000_000_000


class BackupTestCase(ClusterTestCase):
    """Helpers for the tests of backups."""

    def run_command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run ``raftkv snapshot`` to its end."""
        return run_here(self.folder, "snapshot", *arguments)

    def facts(self, done: subprocess.CompletedProcess[str]) -> dict[str, Any]:
        """Return the JSON output of a command."""
        self.assertEqual(done.returncode, 0, done.stderr)
        value: dict[str, Any] = json.loads(done.stdout)
        return value

    def save(self, node: Node, file: str) -> Deferred[subprocess.CompletedProcess[str]]:
        """Download a backup while the reactor runs."""
        command = [*RAFTKV, "snapshot", "save", file, "--address", node.url, "--json"]
        saved: Deferred[subprocess.CompletedProcess[str]] = deferToThread(
            subprocess.run, command, cwd=self.folder, env=environment(), capture_output=True, text=True, timeout=60
        )
        return saved

    def make_other_cluster(self, *options: str) -> tuple[list[Node], list[dict[str, Any]]]:
        """Restore a backup into three data directories, and start a cluster on them."""
        peers = {f"m{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [self.make_node(name, peers=peers) for name in peers]
        told = [
            self.facts(self.run_command("restore", *options, "--config", node.path.name, "--json")) for node in nodes
        ]
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        return nodes, told
