"""A node under systemd: its messages, and the unit."""

from __future__ import annotations

import shutil
import signal
import subprocess
from pathlib import Path

from tests.daemon.notify_socket import Receiver
from tests.functional.processes import RAFTKV, ROOT, FunctionalTestCase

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

    def test_unit(self) -> None:
        """The unit is valid, and systemd rates its isolation as good."""
        if ANALYZE is None:
            self.skipTest("systemd-analyze is not installed")  # type: ignore[no-untyped-call]
        # The program of the unit is not installed here.
        unit = self.folder / UNIT.name
        unit.write_text(UNIT.read_text().replace("/opt/raftkv/bin/raftkv", str(Path(shutil.which("true") or ""))))
        for arguments in (("verify",), ("security", "--offline=yes", "--threshold=25")):
            done = subprocess.run(
                [ANALYZE, *arguments, str(unit)], capture_output=True, text=True, timeout=60, check=False
            )
            self.assertEqual((done.returncode, done.stderr), (0, ""), done.stdout)
