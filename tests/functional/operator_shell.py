"""A shell for the commands of ``docs/rolling-upgrades.md``, in which folders stand for the machines."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping

from twisted.internet.threads import deferToThread

from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.manual_commands import commands_of
from tests.functional.processes import RAFTKV, ROOT, environment

#: Functions in place of programs that need other machines. systemctl asks the test, and waits until that is done.
PRELUDE = """
node_command() { touch "../$1.$host"; while [ -e "../$1.$host" ]; do sleep 0.05; kill -0 $$ || exit; done; }
sudo() {
    case "$*" in
        "systemctl stop raftkv" | "systemctl start raftkv" | "systemctl reload raftkv") node_command "$2" ;;
        "systemctl restart raftkv") node_command stop; node_command start ;;
        "/opt/raftkv/bin/pip uninstall -y raftkv") node_command uninstall; rm -r installed ;;
        "/opt/raftkv/bin/pip install "*) shift 2; python3 -m pip install --no-deps --target installed "$@" ;;
        "/opt/raftkv/bin/raftkv "*) shift; raftkv "${@#/etc/raftkv/}" ;;
        "curl "*) shift; curl "${@/#"/var/lib/raftkv"/../data/$host}" ;;
        *) echo "unknown: sudo $*" >&2; return 1 ;;
    esac
}
scp() { cp "$1" "$2" "${3%.example:}/"; }
ssh() ( host=${1%.example}; shift; cd "$host" && eval "$*" )
"""


def section(heading: str) -> str:
    """Return a section of the page."""
    return (ROOT / "docs" / "rolling-upgrades.md").read_text().split(f"# {heading}\n")[1].partition("\n## ")[0]


def release_table() -> list[tuple[str, str]]:
    """Return the version and the commit in each row of the table of releases, the newest first."""
    return re.findall(r"(?m)^\| ([\d.]+).*? \| `([\w.]+)` \|", section("Releases"))


def commands_in(text: str) -> list[str]:
    """Return the commands in a part of the page, each with its continued lines."""
    return [
        "\n".join([command.text, *(line[2:] for line in command.output if line.startswith("> "))])
        for command in commands_of([line.strip() for line in text.splitlines()])
    ]


class OperatorTestCase(ClusterTestCase):
    """Nodes that a shell restarts. Each runs the program in ``NAME/installed``.

    :cvar python: the body of the shell's function ``python3``.
    :ivar variables: more environment variables of the shell.
    """

    python = f'{shlex.quote(sys.executable)} "$@"'
    variables: Mapping[str, str] = {}

    def start_machines(self, program: str) -> None:
        """Start all nodes with the program in a folder."""
        for node in self.nodes:
            (self.folder / node.name).mkdir(exist_ok=True)
            (self.folder / node.name / "installed").symlink_to(program)
            node.start(first_path=program)
        self.wait_ready(*self.nodes, limit_seconds=120)

    async def type(self, *commands: str) -> None:
        """Run commands, which must succeed, while the reactor serves the test's clients."""
        for command in commands:
            await deferToThread(self._run_command, command)

    def _run_command(self, text: str) -> None:
        ports = {f"{node.name}.example:8080": f"127.0.0.1:{node.http_port}" for node in self.nodes}
        connect = " ".join(f"--connect-to {name}:{address}" for name, address in ports.items())
        for name, address in ports.items():
            text = text.replace(f"-a {name.removesuffix(':8080')}", f"-a {address}")
        script = [
            PRELUDE,
            f'curl() {{ command curl {connect} "$@"; }}',
            f'raftkv() {{ {shlex.join(RAFTKV)} "$@"; }}',
            f"python3() {{ {self.python}; }}",
            *(each for each in commands_in(section("Upgrade the nodes")) if "() {" in each),
            text,
        ]
        with (self.folder / "shell.out").open("ab") as output:
            shell = subprocess.Popen(
                ["bash", "-c", "\n".join(script)],
                cwd=self.folder,
                env=environment(self.variables),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )
        self.addCleanup(shell.kill)
        while shell.poll() is None:
            for request in self.folder.glob("*.node?"):
                self._control(*request.name.split("."))
                request.unlink()
            time.sleep(0.02)
        self.assertEqual(shell.returncode, 0, (self.folder / "shell.out").read_text())

    def _control(self, action: str, name: str) -> None:
        """Do what the shell requests; a start returns when the node is ready, as with the unit for systemd."""
        node = next(node for node in self.nodes if node.name == name)
        if action == "stop":
            self.assertEqual(node.stop(), 0)
        elif action == "reload":
            self.assertEqual(node.request("POST", "/v1/reload", limit=60).status, 200)
        elif action == "uninstall":
            self.assertFalse(node.is_running)
        else:
            node.start(first_path=str((self.folder / name / "installed").resolve(strict=True)))
            self.wait_ready(node, limit_seconds=120)
