"""``raftkv lock`` and ``elect`` with real programs."""

import json
import os
import shlex
import signal
import stat
import sys

from raftkv.client.sync import KVClient
from tests.functional.commands import CommandTestCase
from tests.functional.processes import RAFTKV

# Ignores SIGTERM. Its children keep the output open while they live: an orphan, and one in another process group.
_STUBBORN = ("sh", "-c", "trap '' TERM HUP; (sleep 50 &); timeout 50 sh -c 'echo running; sleep 50' & wait")


# Counts in a key until it is refused or "stop" exists. Then it prints what has ended it.
_DAEMON = """
import os
from raftkv.client import LockNotHeld
from raftkv.client.sync import KVClient
os.setsid()
with KVClient.from_env() as client:
    try:
        while client.increment("n") and not os.path.exists("stop"):
            pass
        print("stopped")
    except LockNotHeld as error:
        print(error)
"""


class DaemonTests(CommandTestCase):
    """A script that leaves a daemon behind, and then ends with the status in the file ``end``."""

    def start(self, *command: str) -> None:
        self.start_node()
        self.temporary = self.folder / "temporary"
        self.temporary.mkdir()
        self.variables = {**self.variables, "TMPDIR": str(self.temporary)}
        self.client = self.enterContext(KVClient(self.nodes[0].url))
        self.addCleanup((self.folder / "stop").touch)
        script = 'env -0 >variables; "$0" -c "$1" & until [ -s end ]; do sleep 0.05; done; exit $(cat end)'
        self.holder = self.spawn(*command, "--", "sh", "-c", script, sys.executable, _DAEMON)
        self.wait_for_writes()

    def wait_for_writes(self) -> None:
        wanted = int(self.client.get("n") or 0) + 5
        self.wait_until(lambda: int(self.client.get("n") or 0) > wanted, "the daemon's writes")

    def call_in_daemon(self, line: str, status: int = 0) -> str:
        pairs = (each.partition("=") for each in (self.folder / "variables").read_text().split("\0"))
        variables = {name: text for name, _, text in pairs if name.startswith("RAFTKV_")}
        done = self.raftkv(*shlex.split(line), variables=variables)
        self.assertEqual(done.returncode, status, done)
        return done.stderr

    def is_kept_from_cleaner(self) -> bool:
        (marker,) = self.temporary.iterdir()
        return bool(marker.stat().st_mode & stat.S_ISVTX)

    def test_success(self) -> None:
        """No write of the daemon fails, even during the release. Its commands write too, unless they name the lock."""
        self.start("elect", "e")
        (self.folder / "end").write_text("0")
        self.assertEqual(self.holder.wait(60), 0)
        self.wait_for_writes()
        (self.folder / "stop").touch()
        self.assertEqual(self.holder.stdout.read(), "stopped\n")
        self.call_in_daemon("set k v")
        self.call_in_daemon("txn --then 'set l v'")
        self.call_in_daemon("set k late --lock elections/e=1", status=3)
        self.assertEqual(list(self.temporary.iterdir()), [])

    def test_failure(self) -> None:
        """After a script's failure, the daemon and its commands stay fenced until a cleaner takes the file."""
        self.start("lock", "deploy")
        self.assertTrue(self.is_kept_from_cleaner())
        (self.folder / "end").write_text("7")
        self.assertEqual(self.holder.wait(60), 7)
        self.assertRegex(self.holder.stdout.readline(), "'deploy'.*RAFTKV_LOCK.*lock=False")
        self.assertIn("RAFTKV_LOCK", self.call_in_daemon("set k v", status=3))
        self.assertFalse(self.is_kept_from_cleaner())

    def test_frozen_holder(self) -> None:
        """The fence stays if the script succeeds while the command is frozen, also after a cleaner of its folder."""
        self.start("lock", "deploy", "--ttl", "120")
        (marker,) = self.temporary.iterdir()
        marker.unlink()
        self.wait_until(marker.exists, "the file")
        self.holder.send_signal(signal.SIGSTOP)
        (self.folder / "end").write_text("0")
        self.client.unlock("deploy")  # as the end of its lease would
        self.assertIn("is not held", self.holder.stdout.readline())
        self.call_in_daemon("set k v", status=3)
        self.holder.send_signal(signal.SIGCONT)
        self.assertEqual(self.holder.wait(60), 3)
        self.call_in_daemon("set k v", status=3)
        self.assertTrue(self.is_kept_from_cleaner())


class LockCommandTests(CommandTestCase):
    """Programs that run under a lock."""

    def setUp(self) -> None:
        super().setUp()
        self.start_node()

    def test_one_at_a_time(self) -> None:
        """A candidate runs after the leader has resigned, with a larger token that fences its writes."""
        first = self.spawn("elect", "e", "--value", "one", "--label", "web\x1b[2J")
        self.assertEqual(first.stdout.readline(), "elections/e=1\n")
        observer = self.spawn("elect", "e", "--observe")
        self.assertEqual(observer.stdout.readline(), "one\n")
        self.assertEqual(self.call("elect e --leader"), "one\n")
        self.assertEqual(self.documents("elect e --wait 0", status=3)[0]["error"]["code"], "lock_held")
        script = f"{shlex.join(RAFTKV)} set k $RAFTKV_LOCK_TOKEN; exit 7"
        second = self.spawn("elect", "e", "--label", "next\n", "sh", "-c", script)
        self.wait_until(lambda: self.documents("lock --list")[0]["waiting"], "the second candidate")
        self.assertRegex(self.call("lock --list"), r"label +waiters\n.* web\\x1b\[2J +next\\n\n")
        self.assertEqual(self.documents("lock --list")[0]["waiters"], ["next\n"])
        self.assertEqual(self.documents("elect e --leader")[0]["leader"]["label"], "web\x1b[2J")
        self.call("get k", status=1)
        first.terminate()
        self.assertEqual((first.wait(30), second.wait(30)), (0, 7))
        self.assertGreater(int(self.call("get k")), 1)
        self.call("set k late", RAFTKV_LOCK="elections/e=1", status=3)
        (self.folder / "late").write_text('{"key": "k", "value": "late"}')
        self.call(f"import {self.folder / 'late'}", RAFTKV_LOCK="elections/e=1", status=3)
        self.call("elect e --leader", status=1)
        self.assertIn("command not found", self.call("lock l -- no-such-program", status=127))

    def test_python_program(self) -> None:
        """Its client from ``from_env()`` cannot write after the loss of the lock, unless it opts out."""
        script = """
import signal
from raftkv.client.sync import KVClient
signal.signal(signal.SIGTERM, signal.SIG_IGN)
client = KVClient.from_env()
client.set("k", "held")
client.unlock("job")
KVClient.from_env(lock=False).set("other", "free")
client.set("k", "late")
"""
        self.spawn("lock", "job", "--ttl", "120", "--", sys.executable, "-c", script).wait(60)
        self.assertEqual(self.call("get other"), "free")
        self.assertEqual(self.call("get k"), "held")

    def test_semaphore(self) -> None:
        """A semaphore is one row, and in JSON its locks name it. An export can leave its queue out."""
        node = self.nodes[0]
        with KVClient(node.url) as client, client.semaphore("s", 1, ttl=600, label="web-1") as slot:
            place = "s.semaphore/" + "0" * 16
            lease = node.request("POST", f"/v1/locks/{place}", {"ttl": 600}).json["lease"]
            client.set(place, "1", lease=lease)
            client.set("stock", "5")
            (row,) = self.call("lock --list").splitlines()[1:]
            self.assertRegex(row, rf"^s +- +- +- +1 +semaphore, 1 of 1 held: web-1 \(lease {slot.lease}\) +no label$")
            found = [(each["name"], each["semaphore"]["is_holder"]) for each in self.documents("lock --list")]
            self.assertEqual(found, [(place, False), (slot.fence.name, True)])
            exported = self.raftkv("export", "--skip-leased")
            self.assertEqual([json.loads(line)["key"] for line in exported.stdout.splitlines()], ["stock"])
            self.assertIn("2 keys with a lease left out", exported.stderr)

    def test_script_without_interpreter(self) -> None:
        """An executable text without ``#!`` is run by the shell."""
        (self.folder / "job").write_text('echo "got $1"\n')
        (self.folder / "job").chmod(0o755)
        self.assertEqual(self.raftkv("lock", "l", "--", "./job", "a b").stdout, "got a b\n")

    def test_signals(self) -> None:
        """A program gets signals and the terminal, and does not survive a killed ``raftkv lock``."""
        stopped = self.spawn("lock", "a", "sh", "-c", "echo running; sleep 100")
        killed = self.spawn("lock", "b", *_STUBBORN)
        typed, keyboard = self.spawn_at_terminal("lock", "c", "cat")
        os.write(keyboard, b"running\n")
        for each in (stopped, killed, typed):
            self.assertEqual(each.stdout.readline(), "running\n")
        stopped.terminate()
        killed.kill()
        os.write(keyboard, b"\x03")
        for each, status in ((stopped, 143), (killed, -9), (typed, 130)):
            self.assertEqual((each.communicate(timeout=30)[0], each.returncode), ("", status))
        self.assertEqual([self.call(f"lock {name} --release") for name in "ac"], ["not held\n"] * 2)

    def test_children_of_interrupted_program(self) -> None:
        """If a signal ends a script, the lock is held until its children end, or until a second signal."""
        script = ("sh", "-c", "(trap '' TERM INT; echo running; timeout 50 cat $0) & wait")
        for name in "ab":
            os.mkfifo(self.folder / name)
        stopped = self.spawn("lock", "a", *script, "a")
        typed, keyboard = self.spawn_at_terminal("lock", "b", *script, "b")
        for each in (stopped, typed):
            self.assertEqual(each.stdout.readline(), "running\n")
        with open(self.folder / "b", "w"):
            with open(self.folder / "a", "w"):
                stopped.terminate()
                os.write(keyboard, b"\x03")
                for each in (stopped, typed):
                    self.assertIn("Waiting for the child processes of sh", each.stdout.readline())
                self.assertEqual([each["name"] for each in self.documents("lock --list")], ["a", "b"])
            os.write(keyboard, b"\x03")
            for each, status in ((stopped, 143), (typed, 130)):
                self.assertEqual((each.communicate(timeout=30)[0], each.returncode), ("", status))

    def test_lost(self) -> None:
        """A program and its children are stopped if the lock is taken away, or the cluster does not answer."""
        taken, _ = self.spawn_at_terminal("lock", "a", "--ttl=3", "--timeout=2", *_STUBBORN)
        cut_off = self.spawn("lock", "b", "--ttl=3", "--timeout=2", *_STUBBORN)
        for each in (taken, cut_off):
            self.assertEqual(each.stdout.readline(), "running\n")
        self.assertEqual(self.call("lock a --release"), "released\n")
        for each in (taken, cut_off):
            self.assertIn("could not be renewed, so sh was stopped", each.communicate(timeout=30)[0])
            self.assertEqual(each.returncode, 3)
            self.nodes[0].signal(signal.SIGSTOP)
