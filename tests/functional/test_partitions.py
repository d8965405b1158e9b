"""The manual's recipe for workers that share partitions, with real nodes and worker processes."""

import signal
import subprocess
import sys
from collections import Counter

from raftkv.client.sync import KVClient
from tests.functional.processes import FunctionalTestCase, environment

PARTITIONS = 64
# A step reads its number, takes a while, and counts its run. Only the fence keeps a former owner from counting again.
WORKER = """
import os, signal, sys, time
from tests.functional.copied_share import share
from raftkv.client import Put
from raftkv.client.sync import KVClient

def work(partition, leadership):
    while not leadership.wait_for_stop(0):
        step = int(client.get(f"next/{partition}") or 0)
        time.sleep(2)
        client.transaction(success=[Put(f"next/{partition}", str(step + 1)), Put(f"ran/{partition}/{step}", pid)])

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
pid = str(os.getpid())
with KVClient.from_env() as client:
    share(client, "shop/", work, ttl=4)
"""


class PartitionTests(FunctionalTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.make_cluster()
        self.client = KVClient([node.url for node in self.nodes])
        self.addCleanup(self.client.close)

    def start_worker(self) -> subprocess.Popen[bytes]:
        addresses = {"RAFTKV_ADDRESSES": ",".join(node.url for node in self.nodes)}
        with (self.folder / "workers.log").open("ab") as log:
            variables = environment(addresses)
            worker = subprocess.Popen([sys.executable, "-c", WORKER], env=variables, stderr=log)
        self.addCleanup(worker.wait)
        self.addCleanup(worker.kill)
        return worker

    def steps(self) -> list:
        """Return the records of all steps, the latest last."""
        return sorted(self.client.range(prefix="ran/"), key=lambda record: record.mod_revision)

    def wait_shared(self, *workers: subprocess.Popen[bytes]) -> dict[str, int]:
        """Wait until each partition has made a new step in one of these workers; return the process of each."""
        since = max((record.mod_revision for record in self.steps()), default=0)

        def owners() -> dict[str, int] | None:
            found = {each.key.split("/")[1]: int(each.value) for each in self.steps() if each.mod_revision > since}
            uncontested = (lock for lock in self.client.locks() if lock.label and not lock.waiting)
            is_settled = found == {lock.name.split("/")[-1]: int(lock.label.split(":")[-1]) for lock in uncontested}
            is_shared = len(found) == PARTITIONS and {*found.values()} == {worker.pid for worker in workers}
            return found if is_settled and is_shared else None

        return self.wait_until(owners, "a step of each partition", 40)

    def test_faults(self) -> None:
        """Partitions follow joins, stops, kills and a suspension, also with a killed leader; no step runs twice."""
        first = self.start_worker()
        self.wait_shared(first)
        second, third = self.start_worker(), self.start_worker()
        before = self.wait_shared(first, second, third)
        self.assertGreater(min(Counter(before.values()).values()), 3)

        first.terminate()
        after = self.wait_shared(second, third)
        self.assertEqual(first.wait(), 0)
        self.assertEqual({before[each] for each in before if before[each] != after[each]}, {first.pid})

        second.send_signal(signal.SIGSTOP)  # in the middle of its steps
        self.wait_shared(third)
        second.send_signal(signal.SIGCONT)
        self.wait_shared(second, third)

        third.kill()
        self.leader(self.nodes).kill()
        self.wait_shared(second, self.start_worker())

        steps = self.steps()
        self.assertEqual([record.key for record in steps if record.version != 1], [])
        for partition, count in Counter(record.key.split("/")[1] for record in steps).items():
            self.assertIn(f"ran/{partition}/{count - 1}", {record.key for record in steps}, "a step is missing")
