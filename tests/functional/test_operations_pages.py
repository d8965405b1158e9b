"""Runs the commands of the pages about operations on real nodes.

Their output has ids, sizes and times that differ in each run, so only its words are compared with the page.
"""

import re
import subprocess
import sys

from tests import marks
from tests.functional.manual_commands import commands_of
from tests.functional.processes import ROOT, FunctionalTestCase, Node, environment, free_port


def words(line: str) -> list[str]:
    """Return the words of a line, without numbers, ids and paths."""
    return [word for word in line.split() if not re.search(r"[\d/]", word)]


class OperationsPagesTests(FunctionalTestCase):
    """Each test prepares the situation that a page describes, and runs all commands of the page in their order."""

    def open_page(self, name: str) -> None:
        """Read the commands of a page; the test fails unless it runs all of them."""
        text = (ROOT / "docs" / name).read_text().replace("```text", "```console")
        self.commands = list(commands_of([line.strip() for line in text.splitlines()]))
        self.addCleanup(lambda: self.assertEqual(self.commands, []))

    def run_next(self, node: Node, *, status: int = 0, address: str = "") -> str:
        """Run the next command for a node, and return its output, which must have the lines that the page shows."""
        command = self.commands.pop(0)
        text = command.text.replace("127.0.0.1:8080", f"127.0.0.1:{node.http_port}")
        text = text.replace("/mnt/archive", "archive").replace("/var/lib/raftkv", str(node.data_dir))
        done = subprocess.run(
            ["bash", "-c", f'raftkv() {{ "{sys.executable}" -m raftkv.cli "$@"; }}; {text}'],
            cwd=self.folder,
            env=environment({"RAFTKV_ADDRESSES": address or node.url}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=100,
            check=False,
        )
        self.assertEqual(done.returncode, status, f"{text}\n{done.stdout}")
        printed = [words(line) for line in done.stdout.splitlines()]
        for line in command.output:
            self.assertIn(words(line), printed, f"{text}\n{line}\n{done.stdout}")
        return done.stdout

    def start_node(self, *, keys: int, **settings: object) -> Node:
        """Start a single node, and write keys with recognizable values."""
        node = self.make_node("node1", **settings)
        node.start()
        self.wait_ready(node)
        for number in range(keys):
            node.set(f"key{number}", f"<value {number}>" * 50)
        return node

    def test_backup(self) -> None:
        """A backup is saved, verified and restored, with and without the archive."""
        self.open_page("backup.md")
        (self.folder / "archive").mkdir()
        node = self.start_node(keys=30, archiveDir="archive")
        self.run_next(node)
        self.run_next(node)
        new = self.make_node("new1", peers={f"new{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)})
        self.assertIn("30 keys as of revision 30", self.run_next(node))
        new.data_dir.rename(new.data_dir.with_name("first"))
        for number in range(5):
            node.set(f"later{number}", "value")
        node.request("POST", "/v1/archive")
        self.assertIn(".entries", self.run_next(node))
        self.assertIn("33 keys as of revision 33", self.run_next(node))

    def test_troubleshooting(self) -> None:
        """A delete is undone, the space of keys is freed, and a damaged log is checked."""
        self.open_page("troubleshooting.md")
        *others, delete, history, undo = self.commands
        self.commands = [delete, history, undo, *others]  # the undo shows the first revisions
        node = self.start_node(keys=0, logSegmentBytes=65536)
        node.set("greeting", "hello")
        for _ in range(3):
            self.run_next(node)
        self.assertEqual(node.request("GET", "/v1/kv/greeting").json["value"], "hello")
        node.set("one-more-key", "value")
        for commands in (3, 2):  # for the disk, and for the memory
            node.set("cache/a", "value")
            for _ in range(commands):
                self.run_next(node)
            self.assertEqual(node.request("GET", "/v1/kv/cache/a").status, 404)
        for number in range(40):
            node.set(f"key{number}", f"<value {number}>" * 50)
        node.kill()
        segment = min((node.data_dir / "log").glob("*.segment"))
        whole = segment.read_bytes()
        segment.write_bytes(whole.replace(b"<value 30>", b"<VALUE 30>"))
        self.run_next(node, status=1)

    @marks.more_programs
    def test_benchmark(self) -> None:
        """A cluster is measured."""
        self.open_page("sizing.md")
        self.assertIn("p99", self.run_next(self.start_node(keys=0)))

    def test_configuration(self) -> None:
        """The errors of a configuration file are listed."""
        self.open_page("configuration.md")
        node = self.make_node("node", electionTimeout=0.3, heartbeatInterval=0.1, logLevel="loud")
        self.run_next(node, status=1)

    def test_monitoring_and_membership(self) -> None:
        """A member that is down is reported, and then removed."""
        peers = {f"node{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = [self.make_node(name, peers=peers) for name in peers]
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)

        def roles() -> list[str]:
            return [member["role"] for member in nodes[0].request("GET", "/v1/cluster").json["members"]]

        self.wait_until(lambda: roles() == ["voter"] * 3, "three voters")
        nodes.pop().stop()
        self.wait_ready(*nodes)
        self.open_page("monitoring.md")
        self.run_next(nodes[0], status=1)
        # Later, since the first account needs all members. tests/acceptance/test_pod_monitor.py runs kubectl.
        scraper_account = [command for command in self.commands if "kubectl" not in command.text]
        self.open_page("membership.md")
        while self.commands:
            self.run_next(nodes[0])
        self.wait_until(lambda: len(roles()) == 2, "two members")
        self.commands = scraper_account
        while self.commands:
            self.run_next(nodes[0], address="unix:data/node1/control.sock")
        self.assertTrue((self.folder / "raftkv.token").read_text().startswith("rkv_"))
        (self.folder / "raftkv.token").unlink()
