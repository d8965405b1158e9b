"""Commands as the first process of a container, for which Linux drops each signal without a handler."""

import os
import shutil
import signal
import subprocess
from pathlib import Path

from twisted.trial.unittest import SkipTest

from tests.functional.commands import CommandTestCase
from tests.functional.processes import RAFTKV

CONTAINER = ("unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc")
TERMINATED = 128 + signal.SIGTERM


class FirstProcessTests(CommandTestCase):
    def setUp(self):
        if not shutil.which("unshare") or subprocess.run([*CONTAINER, "true"], capture_output=True).returncode:
            raise SkipTest("this user cannot create a process namespace")
        super().setUp()
        self.start_node()

    def contained(self, *arguments):
        return self.spawn(*arguments, command=(*CONTAINER, *RAFTKV))

    def terminate(self, container):
        os.kill(int(Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text()), signal.SIGTERM)

    def test_standby(self):
        """A standby ends, leaves the queue and starts nothing. The leader passes the signal on, and waits."""
        script = "trap 'sleep 0.3; echo stopped; exit 7' TERM; echo started; while :; do sleep 0.1; done"
        leader = self.contained("elect", "beat", "--", "sh", "-c", script)
        self.assertEqual(leader.stdout.readline(), "started\n")
        standby = self.contained("elect", "beat", "--", "sh", "-c", script)
        self.wait_until(lambda: self.documents("lock --list")[0]["waiting"], "the standby")
        self.terminate(standby)
        self.assertEqual(standby.wait(30), TERMINATED)
        self.assertEqual(standby.stdout.read(), "")
        self.terminate(leader)
        self.assertEqual(leader.wait(30), 7)
        self.assertIn("stopped\n", leader.stdout.read())
        self.assertEqual(self.documents("lock --list"), [])

    def test_idle_watch(self):
        """A watch that waits for changes ends."""
        self.call("set k 1")
        watch = self.contained("watch", "k", "--from-revision", "1")
        watch.stdout.readline()
        self.terminate(watch)
        self.assertEqual(watch.wait(30), TERMINATED)

    def test_watch_with_command(self):
        """A watch lets its running command finish, and starts none for the next change."""
        self.call("set k 1")
        self.call("set k 2")
        script = "echo began; until test -e go; do sleep 0.1; done; sleep 0.3; echo finished"
        watch = self.contained("watch", "k", "--from-revision", "1", "--", "sh", "-c", script)
        self.assertEqual(watch.stdout.readline(), "began\n")
        self.terminate(watch)
        (self.folder / "go").touch()
        self.assertEqual(watch.wait(30), TERMINATED)
        self.assertEqual(watch.stdout.read(), "finished\n")
