"""The locks of etcd's Go client, on connections that overload a real node."""

import json
import subprocess
from pathlib import Path

from tests.functional.processes import STEADY, FunctionalTestCase
from tests.tools.conformance.suites import run_go

ONLY_NODES = True


class OverloadedLockTests(FunctionalTestCase):
    timeout = 900

    def test_mutex_and_election(self) -> None:
        """While a follower refuses the load, it serves every release, and no key of a lock is left."""
        program = Path(self.mktemp()).resolve()
        run_go(["build"], program, str(Path(__file__).with_name("overloaded_locks.go")))
        nodes = self.make_cluster(3, **STEADY)
        follower = next(each for each in nodes if each is not self.leader(nodes))
        counts = json.loads(subprocess.check_output([program, f"127.0.0.1:{follower.http_port}"], timeout=300))
        self.assertGreater(counts["load refused"], 100)
        names = "unlock", "resign", "resign of a waiter", "keys left"
        self.assertEqual([counts.get(name) for name in names], [20, 20, 20, 0], counts)
