"""Leases and locks of the Python client during outages of a node, and with calls that are cancelled at any moment."""

import contextlib
import time
from random import Random
from typing import Any

from raftkv import errors
from raftkv.client.sync import KVClient
from tests.functional.client_test_case import ClientTestCase, step
from tests.functional.processes import Node


class OneNodeTestCase(ClientTestCase):
    """A single node."""

    timeout = 300

    def setUp(self) -> None:
        super().setUp()
        self.node: Node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)

    def enter(self, run: Any, block: Any) -> None:
        """Enter a context manager, synchronous or not."""
        run(getattr(block, "__aenter__", None) or block.__enter__)


class OutageTests(OneNodeTestCase):
    """The node is killed, and restarted after the leases would have ended."""

    def test_no_key_is_deleted(self) -> None:
        """After an outage, no key of a lease is deleted, whether or not the programs have noticed the
        outage.
        """
        clients = self.make_clients([self.node])
        quiet, told = {}, {}
        for name, (driver, client) in clients.items():
            for leases in (quiet, told):
                leases[name] = client.lease(4)
                self.enter(driver.run, leases[name])
            driver.run(lambda client=client, name=name: client.set(f"quiet/{name}", "1", lease=quiet[name]))
            driver.run(lambda client=client, name=name: client.set(f"told/{name}", "1", lease=told[name]))
            self.enter(driver.run, client.register(f"registered/{name}", "1", ttl=4))
        driver, client = clients["Asyncio"]
        watch = client.watch(only="delete", max_outage=None)
        driver.run(watch.ready)
        losses = [clients[name][0].start(lease.when_lost) for name, lease in told.items()]
        self.node.kill()
        self.assertEqual([loss.result(60) for loss in losses], [True] * len(clients))
        self.node.start()
        self.wait_ready(self.node)
        for name, (driver, client) in clients.items():
            with contextlib.suppress(errors.LeaseNotFound):  # which is the end of a block whose lease was lost
                leave = getattr(told[name], "__aexit__", None) or told[name].__exit__
                driver.run(lambda leave=leave: leave(None, None, None))
            self.enter(driver.run, client.register(f"told/{name}", "2", ttl=4))
        time.sleep(8)
        driver, client = clients["Asyncio"]
        driver.run(lambda: client.delete("quiet/Asyncio"))
        self.assertEqual(driver.run(step(watch)).key, "quiet/Asyncio")
        self.assertEqual(driver.run(lambda: client.count()), 3 * len(clients) - 1)
        self.assertEqual([lease.lost for lease in quiet.values()], [False] * len(clients))


class CancelledAcquisitionTests(OneNodeTestCase):
    """Calls that are cancelled just before or after they acquire a lock."""

    def test_no_lock_stays_taken(self) -> None:
        """A cancelled acquisition leaves the lock free."""
        random = Random(1)
        probe = KVClient(self.node.url)
        self.addCleanup(probe.close)
        for name, (driver, client) in self.make_clients([self.node]).items():
            if name == "Blocking":
                continue  # no thread can be cancelled; tests/unit/client/test_granting.py interrupts one at each moment
            for number in range(300):
                holder = probe.lock(f"{name}/{number}", ttl=60).acquire()
                lock = client.lock(f"{name}/{number}", ttl=60)
                waiting = driver.start(lock.acquire)
                time.sleep(random.random() / 100)
                releasing = self.drivers["Blocking"].start(holder.release)
                time.sleep(random.random() / 100)
                waiting.cancel()
                releasing.result(30)
                with contextlib.suppress(errors.Conflict):  # else it was quicker
                    driver.run(lock.release)
                # What a cancelled caller leaves behind is given back in a moment, not only after 60 seconds.
                probe.lock(f"{name}/{number}", wait=20).acquire().release()
