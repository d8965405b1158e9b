"""Semaphores on real nodes: the last release, and a long queue."""

import asyncio
import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from raftkv.client import aio
from raftkv.client.sync import KVClient
from tests.functional.processes import FunctionalTestCase
from tests.support.released.programs import released_program


class WorkerTests(FunctionalTestCase):
    """One node."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start(first_path=released_program())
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


class LongQueueTests(FunctionalTestCase):
    """Three nodes."""

    def test_tasks(self) -> None:
        """5,000 tasks of one client pass a semaphore with the default ``ttl``."""
        urls = [node.url for node in self.make_cluster()]

        async def work(client: aio.KVClient) -> None:
            async with client.semaphore("api", 5, wait=400):
                await asyncio.sleep(0.01)

        async def run() -> list[BaseException | None]:
            async with aio.KVClient(urls) as client:
                return await asyncio.gather(*(work(client) for _ in range(5000)), return_exceptions=True)

        self.assertEqual(Counter(type(error).__name__ for error in asyncio.run(run()) if error), {})
