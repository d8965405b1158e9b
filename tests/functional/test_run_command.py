"""``raftkv run``: one node in the foreground, without the ``twistd`` script."""

import shutil
import signal
import subprocess

from twisted.trial.unittest import SkipTest

from tests.functional.broken_sync import BROKEN_SYNC
from tests.functional.processes import RAFTKV, FunctionalTestCase, Node, environment, free_port


class RunTests(FunctionalTestCase):
    """The command."""

    def make_node(self, *arguments: object, **more: object) -> Node:
        """Return a node that ``raftkv run`` starts."""
        node = super().make_node(*arguments, **more)
        node.command = (*RAFTKV, "run", node.path.name)
        return node

    def refused(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the command, which is expected to end at once."""
        return subprocess.run(
            [*RAFTKV, "run", *arguments],
            cwd=self.folder,
            env=environment(),
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    def test_signals(self) -> None:
        """SIGTERM and SIGINT stop the node with status 0, and it is found again with its data."""
        node = self.make_node()
        for number in (signal.SIGTERM, signal.SIGINT):
            node.start()
            self.wait_ready(node)
            self.assertEqual(node.set(f"k{number}", "v").status, 200)
            node.signal(number)
            self.assertEqual(node.wait(), 0, node.log())
        self.assertIn(f"n1 serves HTTP at {node.url}\n", node.log())
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.get(f"k{signal.SIGTERM}"), "v")

    def test_refused_start(self) -> None:
        """A refused start has status 1 and the same line as with twistd."""
        node = self.make_node(logLevel="loud")
        done = self.refused(node.path.name)
        self.assert_refused(done, "n1.yaml, line ", "raft.logLevel: found text 'loud', expected one of debug, info")
        self.assertEqual(done.returncode, 1)

    def test_fatal_error(self) -> None:
        """A disk error stops the node with status 70."""
        patch = self.folder / "patch"
        patch.mkdir()
        (patch / "sitecustomize.py").write_text(BROKEN_SYNC)
        node = self.make_node()
        node.start(first_path=str(patch))
        self.wait_ready(node)
        (self.folder / "break").touch()
        with self.assertRaises(OSError):
            for _ in range(100):  # the process may answer before it ends
                node.set("k", "v")
        self.assertEqual(node.wait(), 70, node.log())

    def test_log_file(self) -> None:
        """With --logfile, the log is in that file, and standard output is empty."""
        node = self.make_node()
        node.command = (*node.command, "--logfile", "node.log")
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.stop(), 0)
        self.assertEqual(node.log(), "")
        self.assertIn("n1 is leader in term 1", (self.folder / "node.log").read_text())

    def test_data_directory_only(self) -> None:
        """With --data-dir instead of a file, the node is a cluster of one, and keeps the id that its data has."""
        node = self.make_node("alone", dataDir="data")
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertEqual(node.stop(), 0)
        node.http_port = free_port()
        node.command = (*RAFTKV, "run", "--data-dir", "data", "--http-addr", f"127.0.0.1:{node.http_port}")
        node.start()
        self.wait_ready(node)
        self.assertEqual((node.get("k"), node.status()["node_id"]), ("v", "alone"))
        self.wait_logged(node, f"alone serves HTTP at {node.url}\n")

    def test_wrong_options(self) -> None:
        """Wrong options, a port in use and the data of a cluster's member are refused with the right value."""
        cluster = self.make_cluster(3)
        for arguments, expected in (
            ((), "expected either a configuration file, or --data-dir DIR"),
            (("n1.yaml", "--http-addr", ":1"), "set httpAddr in the configuration file"),
            (("--data-dir", "new", "--http-addr", "8080"), "--http-addr: found '8080', expected host:port"),
            (("--data-dir", "new", "--http-addr", f"127.0.0.1:{cluster[0].http_port}"), "the port is in use"),
            (("--data-dir", "data/n1"), "data/n1 has the data of a node that belongs to a cluster"),
        ):
            done = self.refused(*arguments)
            self.assertIn(expected, done.stderr)
            self.assertIn(done.returncode, (1, 2))

    def test_first_process_of_a_container(self) -> None:
        """As the first process of a container, the node stops on SIGTERM while it is still starting."""
        unshare = shutil.which("unshare")
        if (
            not unshare
            or subprocess.run([unshare, "--pid", "--fork", "true"], capture_output=True, check=False).returncode
        ):
            raise SkipTest("this user cannot create a process namespace")
        # The import of a module is interrupted at a known point: it creates a file, and waits.
        patch = self.folder / "patch"
        patch.mkdir()
        (patch / "sitecustomize.py").write_text(
            "import sys\n"
            "class Pause:\n"
            "    def find_spec(self, name, path=None, target=None):\n"
            "        if name == 'raftkv.daemon.composition':\n"
            "            import time; open('importing', 'w').close(); time.sleep(60)\n"
            "sys.meta_path.insert(0, Pause())\n"
        )
        node = self.make_node()
        node.wrapper = (unshare, "--pid", "--fork", "--kill-child")
        node.start(first_path=str(patch))
        self.wait_until((self.folder / "importing").exists, "the start")
        children = subprocess.run(["pgrep", "-P", str(node.process.pid)], capture_output=True, text=True, check=True)
        subprocess.run(["kill", children.stdout.strip()], check=True)
        self.assertEqual(node.wait(10), 0)
