"""Each alert rule fires for its fault in a real cluster, ends with it, and fires for no other fault."""

import contextlib
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from unittest import SkipTest

from tests.functional.processes import RAFTKV, Node, free_port
from tests.functional.prometheus import PrometheusTestCase
from tests.functional.smalldisk import SmallDisk

MINUTE_SECONDS = 3
SETTINGS = {"logSegmentBytes": "256KiB", "diskReserve": "1MiB", "electionTimeout": 2, "heartbeatInterval": 0.2}

#: Delays each sync of a node while a file exists.
SLOW_SYNC = """
import os, time
def fdatasync(descriptor, sync=os.fdatasync):
    time.sleep(0.3 * os.path.exists(f"slow.{os.getpid()}"))
    sync(descriptor)
os.fdatasync = fdatasync
"""


class AlertTests(PrometheusTestCase):
    """Three nodes on small disks, and a client that writes through the first leader."""

    timeout = 600

    def setUp(self) -> None:
        if os.geteuid() != 0:
            raise SkipTest("only root can mount disks that outlast their nodes")
        self.disks: list[SmallDisk] = []
        super().setUp()
        (self.folder / "sitecustomize.py").write_text(SLOW_SYNC)
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        for name in peers:
            node = self.make_node(name, peers=peers, limits={"maxLeases": 1, "leaderWait": 0.1}, **SETTINGS)
            self.disks.append(SmallDisk(node, "32m"))
            node.start(first_path=str(self.folder))
        self.wait_ready(*self.nodes, limit_seconds=120)
        if self._testMethodName != "test_no_backup":
            self.nodes[0].request("GET", "/v1/snapshots/latest")
        self.scrape(self.nodes, minute_ms=1000 * MINUTE_SECONDS)
        self.first = self.leader(self.nodes)
        self.second, self.third = (node for node in self.nodes if node is not self.first)
        self.expected: set[str] = set()
        self.write: Callable[[], object] = lambda: self.first.set("k", "v")

    def _kill_all(self) -> None:
        super()._kill_all()
        for disk in self.disks:
            disk.remove()

    def work(self, minutes: float) -> None:
        """Write for a time on the clock of the rules."""
        end = time.monotonic() + minutes * MINUTE_SECONDS
        while time.monotonic() < end:
            with contextlib.suppress(TimeoutError):  # the alerts judge the cluster
                self.write()
            time.sleep(0.3)

    def expect(self, *alerts: str) -> None:
        """Wait until exactly these alerts fire, and check that only expected ones have ever fired."""
        self.expected.update(alerts)
        for _ in range(40):
            self.work(1)
            if (firing := self.firing()) == set(alerts):
                break
        self.assertEqual(firing, set(alerts))
        fired = self.query('count_over_time(ALERTS{alertstate="firing"}[1h])')
        self.assertLessEqual({labels["alertname"].removeprefix("Raftkv") for labels in fired}, self.expected)

    def restart(self, node: Node) -> None:
        """Stop a node if it runs, start it, and let Prometheus see it."""
        node.stop()
        node.start()
        self.wait_ready(node)
        self.work(0.5)

    def fill(self, node: Node, *, free_bytes: int) -> Path:
        """Return a new file that uses up the disk of a node."""
        path = node.data_dir / "ballast"
        path.write_bytes(bytes(shutil.disk_usage(node.data_dir).free - free_bytes))
        return path

    def test_normal_operation(self) -> None:
        """Writes, a rolling restart, clients' own mistakes and idle time fire nothing."""
        self.work(10)
        for node in (self.second, self.third, self.first):
            self.restart(node)
        self.write = lambda: self.first.request("GET", "/get")
        self.work(12)
        self.expect()

    def test_no_backup(self) -> None:
        """A cluster is reported until a backup has been downloaded from any node."""
        self.expect("NoBackup")
        self.third.request("GET", "/v1/snapshots/latest")
        self.expect()

    def test_failed_backup(self) -> None:
        """A job that cannot save its backup is reported until it has saved one."""
        command = [*RAFTKV, "snapshot", "rotate", "--leave-free=0", "-a", f"127.0.0.1:{self.third.http_port}"]
        subprocess.run([*command, self.folder / "missing" / "backups"], capture_output=True, check=False)
        self.expect("BackupFailed")
        subprocess.run([*command, self.folder / "backups"], capture_output=True, check=True)
        self.expect()

    def test_lost_nodes(self) -> None:
        """One lost node is a warning, and a lost majority is critical."""
        self.third.kill()
        self.expect("NodeDown")
        self.second.kill()
        self.expect("NodeDown", "NoLeader", "RequestsFailing")
        self.second.start()
        self.third.start()
        self.expect()

    def test_isolated_node(self) -> None:
        """A node that runs but does not find its cluster is not ready."""
        self.third.stop()
        address = self.third.settings["httpAddr"]
        stray = self.make_node("stray", httpAddr=address, join=[self.third.settings["rpcAddr"]])
        stray.start()
        self.expect("NodeNotReady")
        stray.stop()
        self.third.start()
        self.expect()

    def test_restarts(self) -> None:
        """A node that is never down for long, but often, is reported."""
        for _ in range(3):
            self.restart(self.third)
        self.expect("NodeRestarting")
        self.expect()

    def test_elections(self) -> None:
        """Six elections in a row are reported."""
        self.work(10)
        for node in (self.second, self.first) * 3:
            self.assertEqual(node.request("POST", "/v1/cluster/transfer-leadership", {"to": node.name}).status, 200)
        self.expect("FrequentElections")
        self.expect()

    def test_slow_disk(self) -> None:
        """A slow disk is reported although no request fails."""
        assert self.third.process is not None
        switch = self.folder / f"slow.{self.third.process.pid}"
        switch.touch()
        self.expect("SlowDisk")
        switch.unlink()
        self.expect()

    def test_limit(self) -> None:
        """A limit that is reached raises its alarm, and the refused requests count as failures."""
        lease = self.first.request("POST", "/v1/leases", {"ttl": 600}).json["lease"]
        self.expect("Alarm")
        self.write = lambda: self.first.request("POST", "/v1/leases", {"ttl": 600})
        self.expect("Alarm", "RequestsFailing")
        self.write = lambda: self.first.request("DELETE", f"/v1/leases/{lease}")
        self.expect()

    def test_memory(self) -> None:
        """Little memory is reported while all writes still succeed."""
        used_bytes = self.third.status()["machine"]["memory_used_bytes"]
        for limit_bytes, alerts in ((int(used_bytes / 0.64), ["Alarm"]), (0, [])):
            self.third.configure(limits={"maxMemoryBytes": limit_bytes})
            self.third.signal(signal.SIGHUP)
            self.expect(*alerts)

    def test_full_disks(self) -> None:
        """Little space is reported first, then a follower without space, then a majority without space."""
        # A state that fits into the reserve is sent to a full follower, which then may be not ready instead of behind.
        for number in range(12):
            self.first.request("PUT", f"/v1/kv/large{number}", os.urandom(100_000))
        self.work(1)
        ballast = self.fill(self.third, free_bytes=2 << 20)
        self.expect("LowDiskSpace")
        ballast.unlink()
        self.fill(self.third, free_bytes=0)
        self.write = lambda: self.first.set(f"k{time.monotonic()}", os.urandom(20_000).hex())
        self.expect("LowDiskSpace", "Alarm", "NodeBehind")
        other = self.fill(self.second, free_bytes=0)
        self.expect("LowDiskSpace", "Alarm", "NodeBehind", "WritesRefused", "RequestsFailing")
        ballast.unlink()
        other.unlink()
        self.write = lambda: self.first.set("k", "v")
        self.expect()
