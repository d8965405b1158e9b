"""Runs the commands in the manual on a real node and compares their output with the pages.

``RAFTKV_REWRITE=1`` updates the pages; review the difference like code.
"""

import os
import re
import shutil
import subprocess
import sys

from tests.functional.manual_commands import Command, commands_of
from tests.functional.processes import ROOT, FunctionalTestCase, environment

ADDRESS = "localhost:8080"  # in the manual
# These differ in each run.
TIME = re.compile(r'"(remaining|held|age)":[0-9.]+')
_COMMANDS = """
curl() { command curl --silent --max-time 20 "$@"; }
raftkv() { "$PYTHON" -m raftkv.cli "$@"; }
"""


class TranscriptTests(FunctionalTestCase):
    """The console blocks of the manual."""

    def test_http_api(self) -> None:
        """The page about the HTTP API."""
        self.check("http-api.md", at_least=20)

    def test_accounts(self) -> None:
        """The page about accounts."""
        self.check("accounts.md", at_least=4, address="unix:data/n1/control.sock")

    def test_examples(self) -> None:
        """The page of examples."""
        self.check("examples.md", at_least=1)

    def test_etcd(self) -> None:
        """The page about etcd's API."""
        if shutil.which("etcdctl") is None:
            self.skipTest("etcdctl is not installed; run make components")
        self.check("etcd.md", at_least=3)

    def test_commands(self) -> None:
        """The page about the ``raftkv`` command."""
        self.check("commands.md", at_least=10)

    def check(self, name: str, *, at_least: int, address: str = "") -> None:
        """Run the commands of a page in order on a new node, and compare their output with the page."""
        page = ROOT / "docs" / name
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        lines = page.read_text().splitlines()
        for text, file in re.findall(r"(?s)```yaml\n(# (\w+\.yaml)\n.*?)```", page.read_text()):
            (self.folder / file).write_text(text)
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"  # for commands that raftkv itself starts
        found: list[tuple[Command, list[str]]] = []
        for command in commands_of(lines):
            text = command.text.replace(ADDRESS, f"127.0.0.1:{node.http_port}")
            done = subprocess.run(
                ["bash", "-c", _COMMANDS + text],
                cwd=self.folder,
                env=environment({"RAFTKV_ADDRESSES": address or node.url, "PYTHON": sys.executable, "PATH": path}),
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=60,
                check=False,
            )
            found.append((command, done.stdout.splitlines()))
        self.assertGreaterEqual(len(found), at_least)
        if os.environ.get("RAFTKV_REWRITE"):
            for command, printed in reversed(found):
                lines[command.first : command.last] = [f"$ {command.text}", *printed]
            page.write_text("\n".join(lines) + "\n")
            return
        for command, printed in found:
            with self.subTest(command=command.text):
                self.assertEqual(
                    [TIME.sub("…", line) for line in printed],
                    [TIME.sub("…", line) for line in command.output],
                )
