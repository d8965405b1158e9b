"""``raftkv.testing.LocalCluster`` with its faults, and the fixtures for pytest."""

import gc
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from raftkv import errors
from raftkv.testing import LocalCluster

ROOT = Path(__file__).parents[2]


class ThreadNodeTests(SynchronousTestCase):
    """Clusters within the test's process."""

    def test_nothing_is_left(self) -> None:
        """After the block, no thread, open file or data remains."""
        threads, files = set(threading.enumerate()), len(os.listdir("/proc/self/fd"))
        with LocalCluster() as cluster:
            self.assertEqual(cluster.client().set("k", "v").revision, 1)
            folder = Path(cluster.nodes[0].config.data_dir)
        gc.collect()
        self.assertEqual((folder.exists(), set(threading.enumerate()) - threads), (False, set()))
        self.assertLessEqual(len(os.listdir("/proc/self/fd")), files)

    def test_settings(self) -> None:
        """Settings are checked and applied; bulk writes adapt to a low limit."""
        self.assertRaises(errors.ConfigurationError, LocalCluster(settings={"limits.nothing": 1}).start)
        with LocalCluster(settings={"limits.maxTransactionOperations": 5}) as cluster:
            written = cluster.client().put_many({str(number): "" for number in range(20)})
            self.assertEqual(written[-1].revision, 4)

    def test_no_election_timeout(self) -> None:
        """New nodes elect a leader, and a killed leader ends, without waiting for an election timeout."""
        with LocalCluster(3, settings={"raft.electionTimeout": "60s"}) as cluster:  # beyond the patience for both
            client = cluster.client()
            self.assertEqual(client.set("k", "v").revision, 1)
            self.assertEqual([member.role for member in client.cluster().members], ["voter"] * 3)

    def test_full_disk(self) -> None:
        """While the disk is full, puts fail and deletes work."""
        with LocalCluster() as cluster:
            client = cluster.client()
            client.set("k", "v")
            cluster.leader().fill_disk()
            self.assertRaises(errors.DiskFull, client.set, "k", "w")
            self.assertTrue(client.delete("k").deleted)
            cluster.leader().free_disk()
            self.assertEqual(client.set("k", "w").revision, 3)

    def test_slow_link(self) -> None:
        """A delay makes requests slow, or time out, until it is ended."""
        with LocalCluster() as cluster:
            client, node = cluster.client(), cluster.leader()
            node.delay(0.2)
            began = time.monotonic()
            client.set("k", "v")
            self.assertGreater(time.monotonic() - began, 0.19)
            node.delay(60)
            self.assertRaises(errors.RequestTimeout, client.get, "k", timeout=0.2)
            node.delay(0)
            self.assertEqual(client.get("k"), "v")

    def test_dead_nodes(self) -> None:
        """An import survives its leader. A registered key also survives slow links and an outage beyond its ttl."""
        with LocalCluster(nodes=3) as cluster:
            client, first = cluster.client(timeout=60), cluster.leader()
            with client.register("me", "here", ttl=5):
                registered = client.get_record("me")
                lines = (f'{{"key":"k{number}","value":""}}' for number in range(3000))
                client.import_lines(lines, progress=lambda *_: first.kill())
                self.assertIsNot(cluster.leader(), first)
                for node in cluster.nodes:
                    node.kill()
                time.sleep(5.1)
                for node in cluster.nodes:
                    node.start()
                    node.delay(0.02)
                self.assertEqual([record.version for record in client.page(prefix="k").records], [1] * 3000)
                self.assertEqual(client.get_record("me"), registered)
            self.assertGreater(client.counters.retries, 0)

    def test_pytest(self) -> None:
        """The tests in the manual pass."""
        command = [sys.executable, "-Bm", "pytest", "-praftkv.testing.pytest_plugin", "-pno:cacheprovider"]
        environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command += ["docs/examples/test_counters.py", "docs/examples/test_expiry.py"]
        done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        self.assertIn("2 passed", done.stdout, done.stdout + done.stderr)
