"""Runs the commands of the README and of the quick start exactly as they are written.

They use the default ports, so each page gets a network of its own, in which no other program listens.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from twisted.trial.unittest import SkipTest

from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT, FunctionalTestCase, environment

#: Enables the loopback interface of a new network, and keeps the network until its standard input is closed.
HOLD_NETWORK = """
import fcntl, socket, struct, sys
SIOCSIFFLAGS, IFF_UP = 0x8914, 1
fcntl.ioctl(socket.socket(), SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", IFF_UP))
print("ready", flush=True)
sys.stdin.read()
"""
INSTALLATION = ("git clone ", "pipx ", "pip ")
SERVERS = ("make cluster", "raftkv cluster", "raftkv run ")
STARTED = re.compile(r"Ctrl-C to stop|has caught up|waiting for an answer")
#: These differ in each run.
VARIABLE = (
    (r"\bpid \d+", "pid N"),
    (r"node\d leads in term \d+", "node leads"),
    (r"(can lose a node:) .*", r"\1"),  # just after the start, a node may not be connected yet
    (r"(leader  |follower)(  127.*?:\d+).*", r"role\2"),
)


def comparable(lines: Sequence[str]) -> list[str]:
    """Return lines without what differs in each run."""
    text = "\n".join(lines)
    for pattern, same in VARIABLE:
        text = re.sub(pattern, same, text)
    return text.splitlines()


class FirstStepsTests(FunctionalTestCase):
    """The pages that a new user reads first."""

    timeout = 300

    def setUp(self) -> None:
        super().setUp()
        unshare, nsenter = shutil.which("unshare"), shutil.which("nsenter")
        if not unshare or not nsenter:
            raise SkipTest("unshare and nsenter are not installed")
        network = subprocess.Popen(
            [unshare, "--net", sys.executable, "-c", HOLD_NETWORK],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.addCleanup(network.communicate)
        assert network.stdout is not None
        if network.stdout.readline() != "ready\n":
            raise SkipTest("this user cannot create a network namespace")
        self.inside = (nsenter, f"--net=/proc/{network.pid}/ns/net")
        self.server: subprocess.Popen[str] | None = None
        self.addCleanup(self.stop_server)
        shutil.copytree(ROOT / "conf", self.folder / "conf")
        command = self.folder / ".venv" / "bin" / "raftkv"
        command.parent.mkdir(parents=True)
        command.write_text(f'#!/bin/sh\nexec {sys.executable} -m raftkv.cli "$@"\n')
        command.chmod(0o755)
        command.with_name("twistd").symlink_to(Path(sys.executable).with_name("twistd"))

    def shell(self, text: str) -> list[str]:
        """Return the command line that runs a text in bash, in the network."""
        curl = 'curl() { command curl --silent --max-time 20 "$@"; }'
        return [*self.inside, "bash", "-c", f"PATH=$PWD/.venv/bin:$PATH; {curl}\n{text}"]

    def start_server(self, text: str) -> list[str]:
        """Stop the running server, start another one, and return its output when it serves clients."""
        self.stop_server()
        text = text.replace("make cluster", "raftkv cluster")  # without the installation
        output = self.folder / "server.out"
        self.server = subprocess.Popen(
            self.shell(f"exec {text}"),  # in place of bash, which would not pass on signals
            cwd=self.folder,
            env=environment(),
            stdin=subprocess.DEVNULL,
            stdout=output.open("w"),
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.wait_until(lambda: STARTED.search(output.read_text()) or self.server.poll() is not None, text, 90)
        self.assertIsNone(self.server.poll(), output.read_text())
        return output.read_text().splitlines()

    def stop_server(self) -> None:
        """Stop the server and its nodes."""
        if self.server is not None:
            self.server.terminate()
            self.server.wait(90)

    def check(self, page: Path) -> None:
        """Run the commands of a page in their order, and compare the output; then run its Python code, and stop."""
        text = page.read_text()
        for name, settings in re.findall(r"```yaml\n# (\S+)\n(.*?)```", text, re.DOTALL):
            (self.folder / name).write_text(settings)
        commands = [each for each in commands_of(text.splitlines()) if not each.text.startswith(INSTALLATION)]
        self.assertGreater(len(commands), 5)
        for command in commands:
            with self.subTest(command=command.text):
                if command.text.startswith(SERVERS):
                    printed = self.start_server(command.text)[: len(command.output)]
                else:
                    if command.text.startswith(("twistd ", ".venv/bin/twistd ")):  # a daemon, on the server's ports
                        self.stop_server()
                    printed = self.output_of(self.shell(command.text))
                self.assertEqual(comparable(printed), comparable(command.output))
        for code in re.findall(r"```python\n(.*?)```", text, re.DOTALL):
            self.output_of([*self.inside, sys.executable, "-c", code])
        for inline in re.findall(r"`(\S*raftkv set .*?)`", text):
            self.assertTrue(inline.startswith(".venv/bin/"), f"make cluster does not put {inline!r} on the path")
            self.output_of(self.shell(inline))
        [stop] = re.findall(r"`(kill .*?)`", text)
        self.output_of(self.shell(stop))

    def output_of(self, command: list[str]) -> list[str]:
        """Run a command, which must succeed, and return the lines that it prints."""
        done = subprocess.run(
            command, cwd=self.folder, env=environment(), capture_output=True, text=True, timeout=60, check=False
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.splitlines()

    def test_readme(self) -> None:
        """The README."""
        self.check(ROOT / "README.md")
        self.wait_until(lambda: not [*self.folder.glob("data/*/raftkv.pid")], "the node to stop")

    def test_quick_start(self) -> None:
        """The quick start."""
        shutil.rmtree(self.folder / "conf")
        self.check(ROOT / "docs" / "quickstart.md")
        self.wait_until(lambda: len([*self.folder.glob("raftkv-data/*/raftkv.pid")]) == 1, "the two nodes to stop")
