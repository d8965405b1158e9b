"""An older program joins a cluster whose feature level was lowered."""

from __future__ import annotations

import subprocess

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import RAFTKV, environment
from tests.support.released.programs import released_program


class LoweredLevelTests(ClusterTestCase):
    def test_older_program_joins(self):
        """It gets a snapshot instead of the entries of the higher level, also from a leader that was downgraded."""
        first = self.make_node("n1")
        first.start()
        self.wait_ready(first)
        self.assertEqual(first.request("POST", "/v1/increment", {"key": "n", "ttl": 300}).status, 200)
        self.assertEqual(first.status()["feature_level"], 1)
        command = [*RAFTKV, "feature-level", "0", "-a", first.url]
        subprocess.run(command, env=environment(), capture_output=True, check=True)
        self.assertEqual(first.stop(), 0)
        joining = self.make_node("n2", join=[f"127.0.0.1:{first.rpc_port}"])
        for node in (first, joining):
            node.start(first_path=released_program("0.1.0-early"))
        self.wait_ready(first, joining)
        self.assertEqual(joining.get("n"), "1")
