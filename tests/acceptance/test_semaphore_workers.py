"""Blocking clients on a real node of the newest release, which knows nothing of semaphores."""

from __future__ import annotations

import signal
import time
from concurrent.futures import ThreadPoolExecutor

from raftkv.client.sync import KVClient
from tests.functional.processes import FunctionalTestCase
from tests.support.released.programs import released_program


class WorkerTests(FunctionalTestCase):
    """One node."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start(first_path=released_program("0.3.0"))
        self.wait_ready(self.node)

    def test_upgrade(self) -> None:
        """Twelve workers never exceed three slots, while the node is killed and upgraded."""
        inside, counts = set(), []

        def work(number: int) -> None:
            with KVClient(self.node.url, timeout=120) as client:
                for _ in range(5):
                    with client.semaphore("s", 3, ttl=120, wait=None) as slot:
                        inside.add(number)
                        time.sleep(0.2)
                        counts.append(len(inside))
                        if client.increment("turns", lock=slot).value == 20:
                            self.node.kill()
                            self.node.start()
                        inside.remove(number)

        with ThreadPoolExecutor(12) as workers:
            list(workers.map(work, range(12)))
        self.assertEqual((max(counts), self.node.get("turns")), (3, "60"))

    def test_lead(self) -> None:
        """Elected work starts again after a pause of the node that ends with the time limit of its write."""
        tokens = []

        def job(leadership) -> None:
            tokens.append(leadership.token)
            if len(tokens) == 1:
                self.node.process.send_signal(signal.SIGSTOP)
                try:
                    client.increment("n", lock=leadership, timeout=2)
                finally:
                    self.node.process.send_signal(signal.SIGCONT)

        with KVClient(self.node.url) as client:
            client.election("e").lead(job, "me", ttl=60)
        self.assertEqual(len(tokens), 2)
