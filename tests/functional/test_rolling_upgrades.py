"""The commands of the page about rolling restarts and upgrades, run under load."""

from __future__ import annotations

import shlex
import subprocess
import time

from twisted.internet.threads import deferToThread

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.load import Load
from tests.functional.manual_commands import commands_of
from tests.functional.processes import RAFTKV, ROOT, environment, free_port, sleep
from tests.released.programs import NEWEST_RELEASE, released_program

PAGE = ROOT / "docs" / "rolling-upgrades.md"

#: Functions of the shell in place of programs that need other machines: an SSH session asks the test to stop and start
#: a node, and waits until that is done. Addresses lead to the nodes of the test.
PRELUDE = """
node_command() { touch "$1.$host"; while [ -e "$1.$host" ]; do sleep 0.05; done; }
systemctl() {
    case "$*" in
        "stop raftkv" | "start raftkv") node_command "$1" ;;
        "restart raftkv") node_command stop; node_command start ;;
        *) echo "unknown: systemctl $*" >&2; return 1 ;;
    esac
}
sudo() {
    case "$*" in
        systemctl*) "$@" ;;
        "/opt/raftkv/bin/pip install ./raftkv") node_command upgrade ;;
        *) echo "unknown: sudo $*" >&2; return 1 ;;
    esac
}
git() { [ "$*" = "-C raftkv pull" ]; }
ssh() { host=${1%.example}; shift; eval "$*"; }
"""


class RollingTests(ClusterTestCase):
    """Three nodes that a shell restarts."""

    timeout = 600
    release = NEWEST_RELEASE

    async def test_commands(self) -> None:
        """The nodes are restarted and upgraded from a released revision, and no acknowledged write is lost."""
        self.program: dict[str, str | None] = dict.fromkeys(("node1", "node2", "node3"), released_program(self.release))
        peers = {name: f"127.0.0.1:{free_port()}" for name in self.program}
        nodes = [self.make_node(name, peers=peers, electionTimeout=1.0, heartbeatInterval=0.1) for name in peers]
        for node in nodes:
            node.start(first_path=self.program[node.name])
        self.wait_ready(*nodes, limit_seconds=120)
        load = Load(nodes, writers=3, pause_seconds=0.03)
        for command in commands_of(PAGE.read_text().splitlines()):
            text = "\n".join([command.text, *(line[2:] for line in command.output if line.startswith("> "))])
            if self.leader(nodes) is not nodes[0]:  # as in the output of the page
                await sleep(1)
                nodes[0].request("POST", "/v1/cluster/transfer-leadership", {"to": "node1"})
            began, failed = time.monotonic(), load.failed
            await deferToThread(self.run_command, text)
            print(
                f"\n      {text.splitlines()[0]} … {time.monotonic() - began:.0f} s, "
                f"{load.acknowledged_since(began)} writes, {load.failed - failed} failed, "
                f"longest pause {load.longest_pause_since(began):.2f} s ",
                end="",
            )
        await load.stop()
        self.assertEqual(set(self.program.values()), {None})
        for node in nodes:
            await self.verify(node, load)
        self.assert_same_state(nodes)

    def run_command(self, text: str) -> None:
        """Run a command in a shell, and do what it requests of the nodes."""
        ports = {f"{node.name}.example:8080": f"127.0.0.1:{node.http_port}" for node in self.nodes}
        connect = " ".join(f"--connect-to {name}:{address}" for name, address in ports.items())
        for name, address in ports.items():
            text = text.replace(f"-a {name.removesuffix(':8080')}", f"-a {address}")
        aliases = f'curl() {{ command curl {connect} "$@"; }}\nraftkv() {{ {shlex.join(RAFTKV)} "$@"; }}\n'
        with (self.folder / "shell.out").open("ab") as output:
            shell = subprocess.Popen(
                ["bash", "-c", PRELUDE + aliases + text],
                cwd=self.folder,
                env=environment(),
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self.addCleanup(shell.kill)
        while shell.poll() is None:
            for request in self.folder.glob("*.node?"):
                self.control(*request.name.split("."))
                request.unlink()
            time.sleep(0.02)
        self.assertEqual(shell.returncode, 0, (self.folder / "shell.out").read_text())

    def control(self, action: str, name: str) -> None:
        """Stop, upgrade or start a node; a start returns when the node is ready, as with the unit for systemd."""
        node = next(node for node in self.nodes if node.name == name)
        if action == "stop":
            self.assertEqual(node.stop(), 0)
        elif action == "upgrade":
            self.assertFalse(node.is_running)
            self.program[name] = None
        else:
            node.start(first_path=self.program[name])
            self.wait_ready(node, limit_seconds=120)
