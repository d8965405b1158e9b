"""How a node starts, refuses to start, and stops."""

import os
import re
import signal
import socket
import sys
from pathlib import Path

import yaml
from twisted.trial.unittest import SkipTest

from tests.functional.broken_sync import BROKEN_SYNC
from tests.functional.processes import ROOT, TWISTD, FunctionalTestCase, Node, free_port
from tests.functional.worker_test_case import is_alive

APPLICATION = """
from twisted.application import service

from raftkv.tap import Options, makeService

options = Options()
options.parseOptions(["--config", "node.yaml"])
application = service.Application("raftkv")
makeService(options).setServiceParent(application)
"""

RECORD_IMPORTS = """
import sys

def record(event, arguments):
    if event == "import" and arguments[0].startswith("raftkv."):
        with open("imported", "a") as file:
            print(arguments[0], file=file)

sys.addaudithook(record)
"""


def stop_daemon(case: FunctionalTestCase, pidfile: Path) -> None:
    """Stop a daemon, and wait for the end of its process, which still logs after it has removed the pid file."""
    pid = int(pidfile.read_text())
    os.kill(pid, signal.SIGTERM)
    case.wait_until(lambda: not is_alive(pid), "the end of the daemon")


class StopTests(FunctionalTestCase):
    """Signals and errors that stop a node."""

    forks_nodes = False

    def test_signals(self) -> None:
        """SIGTERM and SIGINT stop a node with status 0, and its data is kept."""
        node = self.make_node()
        for number, value in ((signal.SIGTERM, "0"), (signal.SIGINT, "2")):
            node.start()
            self.wait_ready(node)
            self.assertEqual(node.set("k", value).status, 200)
            node.signal(number)
            self.assertEqual(node.wait(), 0, node.log())
            self.assertNotIn("Traceback", node.log())
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.get("k"), "2")

    def test_without_client(self) -> None:
        """A node and its HTTP worker import no module of the client, from their start to their stop."""
        (self.folder / "sitecustomize.py").write_text(RECORD_IMPORTS)
        node = self.make_node(tls=True, httpWorkers=1, archiveDir="archive")
        node.start(first_path=str(self.folder))
        self.wait_ready(node)
        self.wait_until(lambda: re.search(r"HTTP worker \d+ is ready", node.log()), "the worker")
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertEqual(node.request("POST", "/v3/kv/range", {"key": "aw=="}).status, 200)
        for path in ("/", "/metrics", "/v1/cluster"):
            self.assertEqual(node.request("GET", path).status, 200)
        self.assertEqual(node.stop(), 0)
        imported = (self.folder / "imported").read_text().split()
        self.assertEqual(imported.count("raftkv.errors"), 2)  # once in each process
        self.assertEqual([name for name in imported if name.split(".")[1] == "client"], [])

    def test_reactor(self) -> None:
        """A node uses its own reactor unless another one is selected."""
        node = self.make_node()
        for option, name in ((), "raftkv.daemon.node_reactor.NodeReactor"), (("--reactor=poll",), "PollReactor"):
            node.options = ("-n", *option)
            node.start()
            self.wait_ready(node)
            self.assertEqual(node.set("k", name).status, 200)
            self.assertEqual(node.stop(), 0, node.log())
            self.assertIn(name, node.log())

    def test_stop_of_a_node_that_has_no_majority(self) -> None:
        """A node that cannot reach the others stops cleanly."""
        nodes = self.make_cluster()
        survivor, *others = nodes
        for node in others:
            node.kill()
        self.assertEqual(survivor.stop(), 0, survivor.log())

    def test_failing_disk(self) -> None:
        """A failed sync stops the process with a non-zero status and a last line that has the reason (B43)."""
        patch = self.folder / "patch"
        patch.mkdir()
        (patch / "sitecustomize.py").write_text(BROKEN_SYNC)
        node = self.make_node()
        node.start(first_path=str(patch))
        self.wait_ready(node)
        self.assertEqual(node.set("k", "kept").status, 200)
        (self.folder / "break").touch()
        try:
            answer = node.set("k", "lost")
        except OSError:
            pass  # the process may be gone before it answers
        else:
            self.assertGreaterEqual(answer.status, 500)
        self.assertEqual(node.wait(), 70, node.log())
        said = [line for line in node.log().splitlines() if "n1 stopped:" in line]
        self.assertEqual(len(said), 1)
        self.assertIn("Input/output error", said[0])
        (self.folder / "break").unlink()
        node.start()
        self.wait_ready(node)
        self.assertIn(node.get("k"), ("kept", "lost"))


class RefusedStartTests(FunctionalTestCase):
    """Refused starts print one line without a traceback and return a non-zero status, also as a daemon."""

    def refused(self, node: Node, *parts: str) -> None:
        """Check that a node does not start, in the foreground and as a daemon."""
        for mode in (("-n",), ()):
            self.assert_refused(self.run_twistd(*mode, "raftkv", "--config", node.path.name), *parts)

    def test_wrong_configuration(self) -> None:
        """An error in the configuration is reported with file, line, key, found and expected value."""
        node = self.make_node(logLevel="loud")
        self.refused(node, "n1.yaml, line ", "raft.logLevel: found text 'loud', expected one of debug, info, warn")

    def test_missing_configuration(self) -> None:
        """A missing --config or file is reported."""
        self.assert_refused(self.run_twistd("-n", "raftkv"), "--config is missing")
        done = self.run_twistd("-n", "raftkv", "--config", "none.yaml")
        self.assert_refused(done, "none.yaml: the configuration file cannot be read: No such file or directory")

    def test_port_in_use(self) -> None:
        """If a port is in use, the message names its setting."""
        for setting in ("rpcAddr", "httpAddr", "raft.bindAddr"):
            with socket.create_server(("127.0.0.1", free_port())) as taken:
                address = f"127.0.0.1:{taken.getsockname()[1]}"
                node = self.make_node(**{setting.removeprefix("raft."): address})
                self.refused(node, f"{setting}: cannot listen on {address}: the port is in use")

    def test_data_directory_in_use(self) -> None:
        """A second process on a data directory is refused, and the first one continues."""
        first = self.make_node()
        first.start()
        self.wait_ready(first)
        second = self.make_node("n2", dataDir="data/n1")
        self.refused(second, str(first.data_dir), "is in use by another process")
        self.assertEqual(first.set("k", "v").status, 200)

    def test_data_directory_of_another_node(self) -> None:
        """The data directory of another node is refused."""
        first = self.make_node()
        first.start()
        self.wait_ready(first)
        first.stop()
        self.refused(self.make_node("n2", dataDir="data/n1"), str(first.data_dir), "n1", "n2")

    def test_data_directory_that_cannot_be_made(self) -> None:
        """A data directory that cannot be created is refused."""
        (self.folder / "file").write_text("in the way")
        self.refused(self.make_node(dataDir="file/data"), "file/data", "Not a directory")


class ForegroundTests(FunctionalTestCase):
    """``twistd -n raftkv``."""

    forks_nodes = False

    def test_unused_libraries(self) -> None:
        """A node without TLS and encryption does not load the library ``cryptography``, which is large."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        libraries = Path(f"/proc/{node.process.pid}/maps").read_text()
        self.assertIn("/msgpack/", libraries)
        self.assertNotIn("/cryptography/", libraries)

    def test_original_nine_settings(self) -> None:
        """The example with the nine original settings starts a single node, and SIGKILL loses no data."""
        text = (ROOT / "conf" / "single.yaml").read_text()
        settings = yaml.safe_load(text)
        self.assertEqual(sorted(settings), ["httpAddr", "raft", "rpcAddr"])
        self.assertEqual(len(settings) - 1 + len(settings["raft"]), 9)
        http_port = free_port()
        settings["httpAddr"] = f"127.0.0.1:{http_port}"
        settings["rpcAddr"] = f"127.0.0.1:{free_port()}"
        settings["raft"]["bindAddr"] = f"127.0.0.1:{free_port()}"
        node = Node(self.folder, "single", settings, http_port)
        self.nodes.append(node)
        for start in range(3):
            node.start()
            self.wait_ready(node)
            for number in range(start):
                self.assertEqual(node.get(f"k{number}"), "v")
            self.assertEqual(node.set(f"k{start}", "v").status, 200)
            node.kill()

    def test_stale_pid_file_of_twistd(self) -> None:
        """A twistd.pid in the working directory never prevents a start."""
        for content in (str(os.getpid()), "rubbish"):
            (self.folder / "twistd.pid").write_text(content)
            node = self.make_node()
            node.start()
            self.wait_ready(node)
            self.assertEqual(node.stop(), 0)
            self.assertEqual((self.folder / "twistd.pid").read_text(), content)

    def test_path_with_a_variable(self) -> None:
        """The data directory may be named by a variable; its absolute path is logged."""
        node = self.make_node(dataDir="$KV_DATA/n1")
        node.wrapper = ("env", f"KV_DATA={self.folder}/data")
        node.start()
        self.wait_ready(node)
        self.wait_logged(node, f"data directory: {node.data_dir}\n")
        self.assertTrue((node.data_dir / "meta").exists())

    def test_log_level(self) -> None:
        """With logLevel warn, a normal start and stop log nothing."""
        node = self.make_node(logLevel="warn", limits={"slowRequest": "1h"})  # a stall would be logged
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.stop(), 0)
        self.assertEqual(node.log(), "")

    def test_other_machines_in_the_log(self) -> None:
        """A node on public interfaces says that it refuses other machines, and warns of each waiver."""
        local = self.make_node()
        port = free_port()
        public = self.make_node("n2", rpcAddr=f":{free_port()}", httpAddr=f":{port}")
        public.http_port = port
        for node, count in ((local, 0), (public, 1)):
            node.start()
            self.wait_ready(node)
            self.wait_logged(node, "has caught up")
            self.assertEqual(node.log().count("serves only its own machine"), count)
        public.configure(tls={"mode": "plaintext"}, auth={"anonymous": True})
        self.assertCountEqual(public.request("POST", "/v1/reload").json["applied"], ["tls.mode", "auth.anonymous"])
        self.wait_logged(public, "with tls.mode: plaintext, connections are not encrypted")
        self.wait_logged(public, "with auth.anonymous: true")

    def test_every_interface(self) -> None:
        """A node that listens on all interfaces responds over IPv4 and, if available, over IPv6."""
        port = free_port()
        node = self.make_node(httpAddr=f":{port}")
        node.http_port = port
        node.start()
        self.wait_ready(node)
        with socket.create_connection(("localhost", port), timeout=5):
            pass


class OtherProgramTests(FunctionalTestCase):
    """Nodes in Twisted programs other than ``twistd raftkv``."""

    def check_runs(self, node: Node, *, status: int = 0) -> None:
        """Start a node, write to it and stop it."""
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.set("k", "v").status, 200)
        self.assertEqual(node.stop(), status, node.log())
        self.assertNotIn("Traceback", node.log())

    def test_twist(self) -> None:
        """``twist raftkv`` runs a node, with the log level of its configuration."""
        node = self.make_node(logLevel="warn", limits={"slowRequest": "1h"})  # a stall would be logged
        node.command = (sys.executable, "-m", "twisted", "raftkv", "--config", node.path.name)
        self.check_runs(node)
        self.assertEqual(node.log(), "")

    def test_application_file(self) -> None:
        """The ``.tac`` file of the manual runs a node beside another service."""
        example = (ROOT / "docs" / "examples" / "node.tac").read_text()
        self.check_application(example, status=-signal.SIGTERM)  # twistd's own behaviour

    def test_application_of_the_plugin(self) -> None:
        """A ``.tac`` file can use the options and the service of the twistd plugin, too."""
        self.check_application(APPLICATION, status=0)

    def check_application(self, text: str, *, status: int) -> None:
        """Run a ``.tac`` file."""
        node = self.make_node()
        (self.folder / "node.tac").write_text(text.replace("node.yaml", node.path.name))
        node.command = (*TWISTD, "-ny", "node.tac")
        self.check_runs(node, status=status)


class UserTests(FunctionalTestCase):
    """``twistd --uid nobody --gid nogroup raftkv``, as root."""

    def setUp(self) -> None:
        super().setUp()
        if os.geteuid() != 0:
            raise SkipTest("only root can start a node as another user")
        self.options = ("--uid=65534", "--gid=65534")
        self.folder.parent.chmod(0o755)  # trial's own, for this test alone
        for folder in (self.folder, *self.folder.parents):
            if not folder.stat().st_mode & 0o001:
                raise SkipTest(f"others may not enter {folder}")

    def fill_segment(self, node: Node) -> None:
        """Write until the log has begun another segment."""
        for number in range(12):
            self.assertEqual(node.set(f"k{number}", "x" * 100_000).status, 200, node.log())
        self.assertGreater(len(list((node.data_dir / "log").iterdir())), 1)

    def test_tls(self) -> None:
        """The node's user must be able to read the key; root can use the control socket."""
        node = self.make_node(tls=True)
        node.options = ("-n", *self.options)
        self.assert_refused(self.run_twistd(*node.options, "raftkv", "-c", node.path.name), "tls.key: cannot be read")
        os.chown(self.certs.path / "n1" / "tls.key", 65534, 65534)
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.control("POST", "/v1/reload").status, 200)
        self.assertEqual(node.request("POST", "/v3/kv/range", b'{"key": "aw=="}').status, 200)  # it needs protobuf

    def test_files(self) -> None:
        """All files belong to the user of the node, in the foreground and as a daemon; so do a pid file and a log in a
        folder of root.
        """
        node = self.make_node(logSegmentBytes=1024 * 1024)
        node.options = ("-n", *self.options)
        node.start()
        self.wait_ready(node)
        self.fill_segment(node)
        self.assertEqual(node.stop(), 0, node.log())
        for more in ((), ("--pidfile=mine.pid", "--logfile=mine.log")):
            done = self.run_twistd(*self.options, *more, "raftkv", "--config", node.path.name)
            self.assertEqual((done.returncode, done.stderr), (0, ""))
            self.wait_ready(node)
            self.fill_segment(node)
            pidfile = self.folder / "mine.pid" if more else node.data_dir / "raftkv.pid"
            owners = {path: path.stat().st_uid for path in (pidfile, node.data_dir / "control.sock")}
            stop_daemon(self, pidfile)  # a running node renames files
            owners |= {path: path.stat().st_uid for path in (*node.data_dir.rglob("*"), *self.folder.glob("mine.*"))}
            self.assertEqual({path for path, uid in owners.items() if uid != 65534}, set())
            self.assertFalse(pidfile.exists() and pidfile.read_text())

    def test_files_of_root(self) -> None:
        """A data directory with files of root is refused, with the command that corrects it."""
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        node.stop()
        arguments = (*self.options, "raftkv", "--config", node.path.name)
        self.assert_refused(self.run_twistd(*arguments), f"chmod o+x {node.data_dir.parent}")
        node.data_dir.parent.chmod(0o755)
        self.assert_refused(
            self.run_twistd(*arguments),
            f"{node.data_dir} belongs to root",
            f"chown -R nobody:nogroup {node.data_dir}",
        )


class DaemonTests(FunctionalTestCase):
    """``twistd raftkv``."""

    def daemonize(self, node: Node, *options: str) -> None:
        """Start a node as a daemon, and wait until it is ready."""
        done = self.run_twistd(*options, "raftkv", "--config", node.path.name)
        self.assertEqual((done.returncode, done.stderr), (0, ""))
        self.wait_ready(node)

    def end(self, pidfile: Path) -> None:
        """Stop a daemon, which must remove its pid file."""
        stop_daemon(self, pidfile)
        self.assertFalse(pidfile.exists())

    def test_daemon(self) -> None:
        """A daemon writes its log and its pid file to its data directory, and stops on SIGTERM."""
        node = self.make_node()
        self.daemonize(node)
        self.assertEqual(node.set("k", "v").status, 200)
        self.end(node.data_dir / "raftkv.pid")
        self.assertRegex((node.data_dir / "raftkv.log").read_text(), "(?s)leader.*Server Shut Down")
        self.assertFalse((self.folder / "twistd.pid").exists())
        self.assertFalse((self.folder / "twistd.log").exists())

    def test_signals(self) -> None:
        """SIGHUP does not end a daemon, and SIGUSR1 begins a new log after the old one was moved."""
        node = self.make_node()
        self.daemonize(node)
        pidfile, log = node.data_dir / "raftkv.pid", node.data_dir / "raftkv.log"
        os.kill(int(pidfile.read_text()), signal.SIGHUP)
        self.wait_until(lambda: "reloaded the configuration" in log.read_text(), "a line about SIGHUP")
        log.rename(node.data_dir / "moved")
        os.kill(int(pidfile.read_text()), signal.SIGUSR1)
        self.wait_until(log.exists, "a new log file")
        self.end(pidfile)
        self.assertIn("Server Shut Down", log.read_text())

    def test_stale_pid_file(self) -> None:
        """A pid file that remains after a crash never prevents a start."""
        node = self.make_node()
        node.data_dir.mkdir(parents=True)
        pidfile = node.data_dir / "raftkv.pid"
        for content in (str(os.getpid()), "rubbish"):
            pidfile.write_text(content)
            self.daemonize(node)
            self.end(pidfile)

    def test_explicit_files_win(self) -> None:
        """--pidfile and --logfile take precedence."""
        node = self.make_node()
        self.daemonize(node, "--pidfile=mine.pid", "--logfile=mine.log")
        self.assertFalse((node.data_dir / "raftkv.pid").exists())
        self.end(self.folder / "mine.pid")
        self.assertIn("leader", (self.folder / "mine.log").read_text())

    def test_standard_pid_file_when_named(self) -> None:
        """--pidfile is respected even if it is twistd's default."""
        node = self.make_node()
        self.daemonize(node, "--pidfile=twistd.pid")
        self.end(self.folder / "twistd.pid")

    def test_data_directory_in_use_by_a_daemon(self) -> None:
        """The lock of the data directory remains after the daemon's fork."""
        node = self.make_node()
        self.daemonize(node)
        second = self.make_node("n2", dataDir="data/n1")
        self.assert_refused(self.run_twistd("raftkv", "--config", second.path.name), "is in use by another process")
        self.end(node.data_dir / "raftkv.pid")
