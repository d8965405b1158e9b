"""A node under systemd: its messages, and the unit."""

import os
import re
import shlex
import shutil
import signal
import subprocess
from pathlib import Path
from random import Random

from tests.functional.processes import RAFTKV, ROOT, FunctionalTestCase, Node, environment
from tests.unit.daemon.notify_socket import Receiver

ANALYZE = shutil.which("systemd-analyze")
UNIT = ROOT / "deploy" / "systemd" / "raftkv.service"


class SystemdTests(FunctionalTestCase):
    """``Type=notify`` and the unit."""

    def test_notifications(self) -> None:
        """A node reports that it is ready, its role, and its stop."""
        node = self.make_node()
        node.command = (*RAFTKV, "run", node.path.name)
        address = f"raftkv-test-{node.http_port}"
        receiver = Receiver(f"\0{address}")
        self.addCleanup(receiver.close)
        node.wrapper = ("env", f"NOTIFY_SOCKET=@{address}", "WATCHDOG_USEC=30000000")
        node.start()
        self.wait_until(lambda: "READY=1" in receiver.receive(), "the node to report that it is ready")
        self.assertEqual(node.request("GET", "/health/ready").status, 200)
        node.signal(signal.SIGTERM)
        self.assertEqual(node.wait(), 0)
        lines = [line for line in receiver.receive() if "not ready" not in line]
        self.assertIn("WATCHDOG=1", lines)
        self.assertEqual(
            [line for line in lines if line != "WATCHDOG=1"],
            ["READY=1", "STATUS=leader in term 1", "STOPPING=1", "STATUS=stopping"],
        )

    def hang(self, node: Node) -> None:
        """Block the reactor in a read of the configuration, and wait until the other threads have finished their work.

        Python reads the stacks without a lock, and can crash on that of a running thread.
        """
        node.path.unlink()
        os.mkfifo(node.path)
        self.addCleanup(os.close, os.open(node.path, os.O_RDWR))
        node.signal(signal.SIGHUP)
        threads = Path(f"/proc/{node.process.pid}/task")
        samples: list[list[str]] = []

        def is_asleep() -> bool:
            samples.append([path.read_text() for path in threads.glob("*/status")])  # these count context switches
            return samples[-5:] == samples[-1:] * 5 and all("State:\tS" in each for each in samples[-1])

        self.wait_until(is_asleep, "all threads to sleep")

    def test_watchdog_trace(self) -> None:
        """The watchdog's signal ends a hanging node with its stacks, although LMDB takes over faulthandler."""
        name = (re.findall(r"(?m)^WatchdogSignal=(.*)", UNIT.read_text()) or ["SIGABRT"])[0]
        node = self.make_node(engine="lmdb")
        node.wrapper = ("prlimit", "--core=0", "env", "--default-signal")
        node.start()
        self.wait_ready(node)
        node.set("a", "1")
        self.assertEqual(node.request("POST", "/v1/snapshots", limit=60).status, 200)
        self.hang(node)
        node.signal(signal.Signals[name])
        self.assertEqual(node.wait(), -signal.Signals[name])
        self.assertRegex(node.log(), r"(?s) in logged_reload\n.* in mainLoop\n")
        self.assertEqual({path.read_bytes().strip(b"\0") for path in node.data_dir.glob("engine/*/fault")}, {b""})

    def run_lines(self, unit: str, key: str) -> int:
        """Run the commands of a unit in order, as systemd does; return the status of the first that fails, or 0."""
        text = UNIT.with_name(unit).read_text().replace("/var/lib/", "data/").replace("%%", "%").replace("$$", "$")
        text = text.replace("/opt/raftkv/bin/raftkv", " ".join(RAFTKV))
        variables = environment(dict(re.findall(r"(?m)^Environment=(\w+)=(.*)", text)))
        for line in re.findall(rf"(?m)^{key}=(.*)", text):
            done = subprocess.run(shlex.split(line), cwd=self.folder, env=variables, capture_output=True, check=False)
            if done.returncode:
                return done.returncode
        return 0

    def test_backup(self) -> None:
        """The job recovers from a full volume, and reports one that is too small."""
        node = self.make_node("raftkv")
        volume = self.folder / "data" / "raftkv-backups"
        volume.mkdir(parents=True)
        if subprocess.run(
            ["mount", "-t", "tmpfs", "-o", "size=900k", "none", volume], capture_output=True, check=False
        ).returncode:
            self.skipTest("this user cannot mount a small volume")  # type: ignore[no-untyped-call]
        self.addCleanup(subprocess.run, ["umount", volume], check=True)
        node.start()
        self.wait_ready(node)
        node.request("PUT", "/v1/kv/a", Random(1).randbytes(200_000))
        for day in range(1, 5):
            (volume / f"2001010{day}T000000Z.snapshot").write_bytes(node.request("GET", "/v1/snapshots/latest").body)
        # This makes the next backup larger than each of these, so that it replaces two.
        node.request("PUT", "/v1/kv/more", Random(3).randbytes(10_000))

        def metric(name: bytes) -> float:
            return float(
                re.findall(
                    rb"(?m)^raftkv_%b_backup_timestamp_seconds (.*)" % name, node.request("GET", "/metrics").body
                )[0]
            )

        self.assertEqual(self.run_lines("raftkv-backup.service", "ExecStart"), 0)
        kept, saved = sorted(volume.glob("2*")), metric(b"last")
        self.assertEqual((len(kept), metric(b"failed")), (3, 0))
        node.request("PUT", "/v1/kv/b", Random(2).randbytes(400_000))
        self.assertEqual(self.run_lines("raftkv-backup.service", "ExecStart"), 1)
        self.assertEqual((sorted(volume.glob("2*")), metric(b"last")), (kept, saved))
        self.assertGreater(metric(b"failed"), 0)

    def test_reload(self) -> None:
        """The reload of a refused file fails."""
        node = self.make_node("raftkv")
        node.start()
        self.wait_ready(node)
        self.assertEqual(self.run_lines(UNIT.name, "ExecReload"), 0)
        node.path.write_text("unknown: 1")
        self.assertEqual(self.run_lines(UNIT.name, "ExecReload"), 1)

    def test_units(self) -> None:
        """The units are valid, and systemd rates the isolation of the services as good."""
        if ANALYZE is None:
            self.skipTest("systemd-analyze is not installed")  # type: ignore[no-untyped-call]
        for unit in UNIT.parent.iterdir():  # their program is not installed here
            text = unit.read_text().replace("/opt/raftkv/bin/raftkv", shutil.which("true") or "")
            (self.folder / unit.name).write_text(text)
        services = list(self.folder.glob("*.service"))
        for arguments in (
            ("verify", *services, *self.folder.glob("*.timer")),
            ("security", "--offline=yes", "--threshold=25", *services),
        ):
            done = subprocess.run([ANALYZE, *arguments], capture_output=True, text=True, timeout=60, check=False)
            self.assertEqual((done.returncode, done.stderr), (0, ""), done.stdout)
