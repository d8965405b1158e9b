"""``httpWorkers``: the tests of the API once more through workers, and failures of their processes."""

import itertools
import json
import os
import re
import signal
import socket
import struct
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from twisted.trial.unittest import SkipTest

from raftkv.client.sync import KVClient
from tests.functional.processes import environment
from tests.functional.worker_test_case import WorkerTestCase, is_alive
from tests.unit.daemon.workers import test_worker_faults
from tests.unit.daemon.workers.repeated_cases import repeat, suite_of

for topic in (
    *("conditional_requests", "spellings", "error_responses", "lease_routes", "lock_routes", "range_routes"),
    *("transaction_routes", "snapshot_routes", "cluster_routes", "dashboard_routes", "etcd_gateway"),
):
    repeat(globals(), f"tests.unit.web.test_{topic}")
repeat(
    globals(),
    "tests.unit.web.test_watch_routes",
    "test_buffer",
    "test_server_stops",
    "test_cut_off",
    "test_slow_reader",
)
repeat(
    globals(),
    "tests.unit.web.test_http_connection",
    *("test_client_that_does_not_read", "test_long_answers_pause_with_the_transport", "test_read_ahead_is_bounded"),
    "test_connection_that_does_not_end",
)
for topic in ("access_journal", "logins", "revocation", "route_rights"):
    repeat(globals(), f"tests.unit.access.test_{topic}")
for topic in ("tls", "reload", "credentials", "secrets", "invalid_clients", "keyvalue", "watching", "etcd_grpc"):
    repeat(globals(), f"tests.functional.test_{topic}")
for seed in range(2, 10):
    name = f"FaultSeed{seed}Tests"
    globals()[name] = type(name, (test_worker_faults.FaultTests,), {"seed": seed})

EMBEDDED = """
import sys
from twisted.internet import task, threads
from urllib.request import urlopen
from raftkv.embedding import embed_node

async def main(reactor):
    for _ in range(2):
        node = embed_node(sys.argv[1], on_failure=print)
        node.startService()
        metrics = lambda: urlopen(f"http://{node.http_addr}/metrics").read()
        while b"raftkv_http_workers 2" not in await threads.deferToThread(metrics):
            await task.deferLater(reactor, 0.1)
        await node.stopService()
        print("children:", open("/proc/thread-self/children").read().split())

task.react(main)
"""


class ProcessTests(WorkerTestCase):
    """Workers as processes."""

    def test_kills_under_load(self) -> None:
        """Each increment of a client is applied once while workers are killed."""
        node = self.make_node(httpWorkers=2)
        node.start()
        self.wait_ready(node)
        stop = threading.Event()

        def count() -> list[int]:
            values: list[int] = []
            # While no worker responds, the node takes new connections itself, and keeps them.
            while not stop.is_set():
                with KVClient([node.url]) as client:
                    values += (client.increment("n").value for _ in range(50))
            return values

        with ThreadPoolExecutor() as pool:
            counting = [pool.submit(count) for _ in range(4)]
            try:
                for kills in range(4):
                    served = self.metric(node, "worker_requests_total")
                    self.wait_until(lambda n=served: self.metric(node, "worker_requests_total") > n + 100, "load")
                    os.kill(self.workers(node, kills + 2)[kills], signal.SIGKILL)
            finally:
                stop.set()
        values = sorted(itertools.chain.from_iterable(each.result() for each in counting))
        self.assertEqual(values, [*range(1, int(node.get("n")) + 1)])

    def test_failing_start(self) -> None:
        """While workers cannot load the certificates, the node serves, and tries less and less often."""
        node = self.make_node(tls=True, httpWorkers=1)
        node.start()
        (worker,) = self.workers(node, 1)
        key = self.certs.path / "n1" / "tls.key"
        moved = key.rename(key.with_suffix(".moved"))
        os.kill(worker, signal.SIGKILL)
        self.wait_until(lambda: "another in 2 seconds" in node.log(), "three failures", 60)
        self.assertEqual(re.findall(r"another in (\S+) seconds", node.log())[:3], ["0.5", "1", "2"])
        self.assertRegex(node.log(), r"HTTP worker \d+: .*tls.key: cannot be read")
        self.connect(node)
        moved.rename(key)
        self.workers(node, 2)

    def test_frozen_worker(self) -> None:
        """A worker that does not respond is replaced, which ends its connections."""
        node = self.make_node(httpWorkers=1)
        node.start()
        (worker,) = self.workers(node, 1)
        connection = self.connect(node)
        os.kill(worker, signal.SIGSTOP)
        self.assertIsNone(self.put(connection))
        self.workers(node, 2)
        self.assertFalse(is_alive(worker))

    def test_frozen_node(self) -> None:
        """A worker does not collect the input that its node cannot take, and passes all of it on later."""
        node = self.make_node(httpWorkers=1)
        node.start()
        (worker,) = self.workers(node, 1)
        connections = [self.connect(node) for _ in range(400)]
        memory = Path(f"/proc/{worker}/statm")
        before = int(memory.read_text().split()[1])
        node.signal(signal.SIGSTOP)
        for connection in connections:
            connection.request("PUT", "/v1/kv/k", bytes(100_000))
        self.wait_until(lambda: "State:\tS" in Path(f"/proc/{worker}/status").read_text(), "the worker to wait")
        self.assertLess((int(memory.read_text().split()[1]) - before) * os.sysconf("SC_PAGE_SIZE"), 10 * 2**20)
        node.signal(signal.SIGCONT)
        self.assertEqual({connection.getresponse().status for connection in connections}, {200})

    def test_reset_connections(self) -> None:
        """Connections that are reset on their way to a worker, like health checks, leave nothing behind."""
        node = self.make_node(httpWorkers=1)
        node.start()
        (worker,) = self.workers(node, 1)

        def idle_descriptors() -> int:
            self.connect(node).close()  # is accepted after all earlier connections
            self.wait_until(lambda: self.metric(node, "connections") == 1, "the end of the connections")
            return len(os.listdir(f"/proc/{worker}/fd"))

        before = idle_descriptors()
        for _ in range(1000):
            with socket.create_connection(("127.0.0.1", node.http_port)) as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.assertEqual(idle_descriptors(), before)
        self.assertNotIn("Traceback", node.log())

    def test_daemon(self) -> None:
        """Workers are children of the daemon. If all processes get SIGTERM, a watch still ends in order."""
        node = self.make_node(httpWorkers=2)
        node.output = node.data_dir / "raftkv.log"
        self.assertEqual(self.run_twistd("raftkv", "--config", node.path.name).returncode, 0)
        workers, daemon = self.workers(node), int((node.data_dir / "raftkv.pid").read_text())
        self.assertIn(f"PPid:\t{daemon}\n", Path(f"/proc/{workers[0]}/status").read_text())
        self.assertRegex(Path(f"/proc/{workers[0]}/cmdline").read_text(), r"raftkv.daemon.workers\0\d+\0\d+\0$")
        connection = self.connect(node)
        connection.request("GET", "/v1/watch?key=k", headers={"Accept": "text/event-stream"})
        watch = connection.getresponse()
        for pid in (*workers, daemon):
            os.kill(pid, signal.SIGTERM)
        self.assertIn(b"event: progress", watch.read())  # raises an error without the last chunk
        self.wait_until(lambda: not is_alive(daemon), "the end of the node")
        self.assertFalse(any(map(is_alive, workers)))
        self.assertNotIn("failed", node.log())

    def test_other_user(self) -> None:
        """Workers run as the node's user. If that may not run Python, the node serves without them."""
        self.folder.parent.chmod(0o755)
        if os.geteuid() or not all(folder.stat().st_mode & 0o001 for folder in self.folder.parents):
            raise SkipTest("needs root, and a folder that others may enter")
        node = self.make_node(httpWorkers=1)
        node.options = ("-n", "--uid=65534", "--gid=65534")
        node.start()
        self.wait_ready(node)
        self.wait_until(lambda: "HTTP worker" in node.log(), "the start of a worker")
        self.connect(node)
        if "Permission denied" not in node.log():
            status = Path(f"/proc/{self.workers(node, 1)[0]}/status").read_text()
            self.assertIn("Uid:" + "\t65534" * 4, status)

    def test_embedded(self) -> None:
        """An embedded node has workers while it runs, and leaves neither a process nor its port."""
        command = [sys.executable, "-c", EMBEDDED, self.make_node(httpWorkers=2).path]
        done = subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, timeout=90, check=False)
        self.assertEqual((done.stdout, done.stderr), (b"children: []\n" * 2, b""))

    def test_benchmark(self) -> None:
        """The benchmark finds processor time in workers exactly if they are on."""
        command = [sys.executable, "-m", "benchmarks.http_workers", "--json", "--rounds=1", "--workers=1"]
        done = subprocess.run(command, env=environment(), capture_output=True, timeout=300, check=True)
        rows = [json.loads(line) for line in done.stdout.splitlines()]
        self.assertEqual([(row["workers"], row["workers_us"] > 0) for row in rows], [("off", False), ("on", True)] * 6)


def test_suite():
    """Return the tests of this module; trial calls this."""
    return suite_of(globals())
