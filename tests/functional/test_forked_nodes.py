"""The forks that stand in for new interpreters in the functional tests."""

import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.functional.forked_nodes import can_fork
from tests.functional.processes import FunctionalTestCase


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


class ForkTests(FunctionalTestCase):
    def test_cluster(self) -> None:
        """The nodes come from different interpreters, and so have different hash seeds. Each reports its status."""
        if not can_fork():
            self.skipTest("nodes are not forked here")
        stopped, killed, running = nodes = self.make_cluster()
        self.assertEqual(len({parent_of(parent_of(node.process.pid)) for node in nodes}), 3)
        self.assertEqual(stopped.stop(), 0)
        killed.kill()
        self.assertEqual(killed.wait(), -signal.SIGKILL)
        self.assertRaises(subprocess.TimeoutExpired, running.wait, 0.01)

    def test_threads(self) -> None:
        """Several threads can ask for the pid and the exit status at once."""
        node = self.make_node()
        node.start()
        pool = ThreadPoolExecutor(4)
        self.addCleanup(pool.shutdown, wait=False)
        self.assertEqual(len(set(pool.map(lambda _: node.process.pid, range(4), timeout=30))), 1)
        statuses = [pool.submit(node.wait) for _ in range(4)]
        node.kill()
        self.assertEqual({each.result() for each in statuses}, {-signal.SIGKILL})
