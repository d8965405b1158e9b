"""Runs ``install.sh`` on machines, through the user's ssh and sudo.

The remote commands are constants. The folder and the request travel as a tar file on standard input, into a temporary
folder of root that is removed afterwards.
"""

from __future__ import annotations

import io
import json
import shlex
import subprocess
import tarfile
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from raftkv.cli.failures import Failure

_SCRIPT: Final = (
    'trap "" HUP PIPE; folder=$(mktemp -d -p /var/tmp) || exit; '
    'tar -xmf - -C "$folder" && sh "$folder/install.sh" --request; status=$?; rm -rf "$folder"; exit $status'
)
_SSH_FAILED: Final = 255


class Unreachable(Failure):
    """ssh has failed. The message has its output, since a changed host key looks like a dead machine otherwise."""

    def __init__(self, host: str, output: str) -> None:
        super().__init__(f"{host}: {output.strip() or 'the connection of ssh has ended'}", "unreachable")


class SshMachines:
    """The connections of one run. ssh keeps each open, so that it asks for a password or a host key only once.

    :param sockets: a private folder with a short path.
    :param ask_password: asks the user for the password of sudo on a host.
    :param report: shows a line of a host's progress.
    """

    def __init__(self, sockets: Path, ask_password: Callable[[str], str], report: Callable[[str, str], None]) -> None:
        self._sockets = sockets
        self._ask_password = ask_password
        self._report = report
        self._passwords: dict[str, bytes] = {}  # of the hosts that need one, with the line end
        self._hosts: list[str] = []

    def connect(self, host: str) -> None:
        """Connect, and find out how sudo works there."""
        self._hosts.append(host)
        if not self._try(host, "sudo -n true", b""):
            return
        for password in dict.fromkeys(self._passwords.values()):
            if not self._try(host, "sudo -S -k -p '' true", password):
                self._passwords[host] = password
                return
        self._passwords[host] = f"{self._ask_password(host)}\n".encode()
        if reason := self._try(host, "sudo -S -k -p '' true", self._passwords[host]):
            raise Failure(f"{host}: sudo has failed: {reason}", "failed")

    def request(self, host: str, files: Mapping[str, bytes | Path], name: str, **keywords: object) -> Any:
        """Call a method of the installer with a folder, and return its result."""
        # With -k, sudo always reads the password, so tar never gets it.
        sudo = "sudo -S -k -p ''" if host in self._passwords else "sudo -n"
        command = self._ssh(host, f"{sudo} sh -c {shlex.quote(_SCRIPT)}")
        answer: dict[str, Any] = {}
        lines = []
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as ssh:
            assert ssh.stdin is not None
            assert ssh.stdout is not None
            with suppress(BrokenPipeError), ssh.stdin:  # the output has the reason
                ssh.stdin.write(self._passwords.get(host, b""))
                # The request comes last, so a folder that has arrived only in part is not used.
                _pack(ssh.stdin, {**files, "request.json": json.dumps([name, keywords]).encode()})
            for line in (each.decode(errors="replace").rstrip() for each in ssh.stdout):
                if line.startswith(('{"result": ', '{"error": ')):
                    with suppress(ValueError):  # the connection has ended within the line
                        answer = json.loads(line)
                elif line:
                    lines.append(line)
                    self._report(host, line)
        if "result" in answer:
            return answer["result"]
        if not answer and ssh.returncode == _SSH_FAILED:
            raise Unreachable(host, "".join(lines[-1:]))
        raise Failure(f"{host}: {answer.get('error') or ''.join(lines[-1:]).removeprefix('Error: ')}", "failed")

    def may_run_node(self, host: str) -> bool:
        """Return whether a machine does not confirm that its node is stopped. This needs neither sudo nor a file."""
        return bool(self._try(host, "systemctl is-active raftkv | grep -qx -e inactive -e failed", b""))

    def close(self) -> None:
        """End the connections."""
        for host in self._hosts:
            if (self._sockets / str(self._hosts.index(host))).exists():
                subprocess.run(self._ssh(host, "", "-O", "exit"), capture_output=True, check=False)

    def _try(self, host: str, command: str, given: bytes) -> str:
        """Run a command; return why it has failed, or an empty text."""
        done = subprocess.run(self._ssh(host, command), input=given, capture_output=True, check=False)
        output = done.stderr.decode(errors="replace")
        if done.returncode == _SSH_FAILED:
            raise Unreachable(host, output)
        return (output.strip() or f"status {done.returncode}") if done.returncode else ""

    def _ssh(self, host: str, command: str, *flags: str) -> list[str]:
        socket = self._sockets / str(self._hosts.index(host))
        options = ("ControlMaster=auto", f"ControlPath={socket}", "ControlPersist=300")
        limits = ("ConnectTimeout=10", "ServerAliveInterval=10")
        return [
            "ssh",
            "-T",
            *flags,
            *(f"-o{each}" for each in (*options, *limits)),
            "--",
            host,
            *filter(None, [command]),
        ]


def _pack(stream: IO[bytes], files: Mapping[str, bytes | Path]) -> None:
    with tarfile.open(fileobj=stream, mode="w|") as archive:
        for name, source in files.items():
            with source.open("rb") if isinstance(source, Path) else io.BytesIO(source) as file:
                entry = tarfile.TarInfo(name)
                entry.size = file.seek(0, io.SEEK_END)
                file.seek(0)
                archive.addfile(entry, file)
