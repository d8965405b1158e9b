"""A short rehearsal, so that the long ones keep working."""

import signal
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SkipTest

from tests.functional.processes import FunctionalTestCase, environment
from tests.functional.smalldisk import NoSmallDisk, require_small_disks
from tests.tools.rehearsal.machine import family


class RehearsalTests(FunctionalTestCase):
    """``python -m tests.tools.rehearsal``."""

    timeout = 600

    def rehearse(self, *options: str) -> subprocess.Popen[str]:
        try:
            require_small_disks(self.folder)
        except NoSmallDisk as error:
            raise SkipTest(str(error)) from None
        command = [sys.executable, "-m", "tests.tools.rehearsal", "--folder=seeds", *options]
        process = subprocess.Popen(command, cwd=self.folder, env=environment(), stdout=subprocess.PIPE, text=True)
        self.addCleanup(process.__exit__, None, None, None)
        self.addCleanup(process.terminate)
        return process

    def test_short(self) -> None:
        """Clients of all protocols work during three actions, no fault is found, and no file is left."""
        process = self.rehearse("--action=kill_node", "--action=lose_majority", "--action=backup_and_restore")
        output, _ = process.communicate()
        self.assertEqual(process.returncode, 0, output)
        for row in (
            "action: kill_node",
            "action: lose_majority",
            "check: a backup restores",
            "writes: RPC",
            "watch events: etcd",
        ):
            self.assertRegex(output, rf"[1-9][\d,]*  {row}\n")
        self.assertEqual(list((self.folder / "seeds").iterdir()), [])

    def test_interrupted(self) -> None:
        """Ctrl-C ends all processes."""
        process = self.rehearse("--action=compact", "--action=restart_in_turn")
        self.assertTrue(any(" s  compact " in line for line in process.stdout))
        processes = [Path(f"/proc/{pid}/cwd") for pid in family(process.pid)]
        self.assertGreaterEqual(len(processes), 5)
        process.send_signal(signal.SIGINT)
        process.communicate()
        self.assertEqual(process.returncode, 130)
        self.wait_until(lambda: not any(path.exists() for path in processes), "the end of all processes")
