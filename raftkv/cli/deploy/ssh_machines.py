"""Runs ``install.sh`` on machines, through the user's ssh and sudo.

The remote commands are constants. The folder and the request travel as a tar file on standard input, into a temporary
folder of root that is removed afterwards.
"""

import io
import json
import shlex
import subprocess
import tarfile
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final

from raftkv.cli.deploy.machine.programs import LACKS_PROGRAM
from raftkv.cli.failures import Failure

#: Its arguments are the needed space in MiB, and the option of ``install.sh``. A lock shows that a folder is used.
_SCRIPT: Final = (
    'trap "" HUP PIPE; cd /; echo; '  # a login script may have begun a line, which would be shown with the keys
    'command -v tar >/dev/null || { echo "tar is missing; install it"; exit 1; }; '
    'for old in /var/tmp/raftkv-deploy.*; do [ -O "$old" ] && flock -n "$old" rm -rf "$old"; done; '
    'free=$(df -m --output=avail /var/tmp | tail -n 1 | tr -d " "); [ "$free" -ge "$1" ] || '
    '{ echo "/var/tmp has $free MiB of free space, and needs $1 MiB; make room there"; exit 1; }; '
    'folder=$(mktemp -d /var/tmp/raftkv-deploy.XXXXXXXX) || exit; exec 8<"$folder"; flock 8; '
    'if reason=$(tar -xmf - -C "$folder" 2>&1); then sh "$folder/install.sh" "$2"; '
    'else echo "cannot write in /var/tmp: $reason" | head -n 1; false; fi; status=$?; rm -rf "$folder"; exit $status'
)
#: A login script may print something before it.
_PROBE: Final = """sh -c 'echo " $(uname -m) $(id -u) $(command -v sudo >/dev/null; echo $?)"'"""
_OPTIONS: Final = ("RemoteCommand=none", "ControlMaster=auto", "ControlPersist=300", "ClearAllForwardings=yes")
_SSH_FAILED: Final = 255
_MIB: Final = 1 << 20
_PROGRESS_SECONDS: Final = 2


class NeedsBundle(Failure):
    """The machine has no program for a request."""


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
        self._options: dict[str, list[str]] = {}  # of ssh
        self._sudo: dict[str, str] = {}

    def connect(self, host: str) -> str:
        """Connect, and find out how to become root there; return the machine's architecture."""
        socket = self._sockets / str(len(self._options))
        self._options[host] = [*_OPTIONS, f"ControlPath={socket}"]
        self._options[host] += _time_limits(self._run(host, "", b"", "-G").stdout.decode(errors="replace"))
        probe = self._run(host, _PROBE, b"")
        if probe.returncode or len(words := probe.stdout.decode(errors="replace").split()) < 3:
            reason = (probe.stderr or probe.stdout).decode(errors="replace").strip()
            raise Unreachable(host, f"its login runs no command: {reason}")
        architecture, user, sudo_status = words[-3:]
        if user != "0" and sudo_status != "0":
            raise Failure(f"{host}: sudo is missing", "failed", advice="install it, or log in as root")
        self._sudo[host] = "" if user == "0" else self._find_sudo(host)
        return architecture

    def request(self, host: str, files: Mapping[str, bytes | Path], request: object) -> Any:
        """Call a method of the installer with a folder, and return its result."""
        # The request comes last, so a folder that has arrived only in part is not used.
        return self._run_script(host, {**files, "request.json": json.dumps(request).encode()}, "--request")

    def check(self, host: str, script: bytes, *, repairs: bool) -> None:
        """Let ``install.sh`` fail if the program in use differs from its bundle.

        :param repairs: whether it only marks each such program, so that later requests replace it.
        """
        self._run_script(host, {"install.sh": script}, "--check-all" if repairs else "--check")

    def tidy(self, host: str, script: bytes) -> None:
        """Let ``install.sh`` remove the programs that no request has put to use."""
        self._run_script(host, {"install.sh": script}, "--tidy")

    def may_run_node(self, host: str) -> bool:
        """Return whether a machine does not confirm that its node is stopped. This needs neither sudo nor a file."""
        return bool(self._try(host, "systemctl is-active raftkv | grep -qx -e inactive -e failed", b""))

    def close(self) -> None:
        """End the connections."""
        for number, host in enumerate(self._options):
            if (self._sockets / str(number)).exists():
                subprocess.run(self._ssh(host, "", "-O", "exit"), capture_output=True, check=False)

    def _run_script(self, host: str, files: Mapping[str, bytes | Path], option: str) -> Any:
        size = sum(each.stat().st_size if isinstance(each, Path) else len(each) for each in files.values())
        needed = size // _MIB + 2 if size > _MIB else 0  # on a full disk, root may still have room for a small folder
        command = self._ssh(host, f"{self._sudo[host]} sh -c {shlex.quote(_SCRIPT)} sh {needed} {option}")
        answer: dict[str, Any] = {}
        lines = []
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as ssh:
            assert ssh.stdin is not None
            assert ssh.stdout is not None
            with suppress(BrokenPipeError), ssh.stdin:  # the output has the reason
                ssh.stdin.write(self._passwords.get(host, b""))
                self._send(host, ssh.stdin, files)
            for line in (each.decode(errors="replace").rstrip() for each in ssh.stdout):
                if line.startswith(('{"result": ', '{"error": ')):
                    with suppress(ValueError):  # the connection has ended within the line
                        answer = json.loads(line)
                elif line:
                    lines.append(line)
                    self._report(host, line)
        if "result" in answer or (option != "--request" and not ssh.returncode):
            return answer.get("result")
        if ssh.returncode == LACKS_PROGRAM:
            raise NeedsBundle(f"{host} lacks the program", "failed", advice="give it, as in: raftkv deploy ./raftkv")
        if not answer and ssh.returncode == _SSH_FAILED:
            raise Unreachable(host, "".join(lines[-1:]))
        raise Failure(f"{host}: {answer.get('error') or ''.join(lines[-1:]).removeprefix('Error: ')}", "failed")

    def _find_sudo(self, host: str) -> str:
        if not self._try(host, "sudo -n true", b""):
            return "sudo -n"
        sudo = "sudo -S -k -p ''"  # with -k, it always reads the password, so tar never gets it
        for password in dict.fromkeys(self._passwords.values()):
            if not self._try(host, f"{sudo} true", password):
                self._passwords[host] = password
                return sudo
        if not (given := self._ask_password(host)):  # it would count as a failed login
            raise Failure(f"{host}: sudo needs a password", "failed", advice="type it, or give it on standard input")
        self._passwords[host] = f"{given}\n".encode()
        if reason := self._try(host, f"{sudo} true", self._passwords[host]):
            raise Failure(f"{host}: sudo has failed: {reason}", "failed", advice="check the password and the login")
        return sudo

    def _send(self, host: str, stream: IO[bytes], files: Mapping[str, bytes | Path]) -> None:
        """Write a tar file, and report the progress of large files."""
        for name, source in files.items():
            with source.open("rb") if isinstance(source, Path) else io.BytesIO(source) as file:
                entry, due = tarfile.TarInfo(name), 0.0
                entry.size = file.seek(0, io.SEEK_END)
                file.seek(0)
                stream.write(entry.tobuf())
                while data := file.read(_MIB):
                    if entry.size > _MIB and time.monotonic() > due:
                        self._report(host, f"sending {name}: {file.tell() // _MIB} of {entry.size // _MIB} MiB")
                        due = time.monotonic() + _PROGRESS_SECONDS
                    stream.write(data)
                stream.write(bytes(-entry.size % tarfile.BLOCKSIZE))
        stream.write(bytes(tarfile.RECORDSIZE))

    def _try(self, host: str, command: str, given: bytes) -> str:
        """Run a command; return why it has failed, or an empty text."""
        done = self._run(host, command, given)
        return (done.stderr.decode(errors="replace").strip() or f"status {done.returncode}") if done.returncode else ""

    def _run(self, host: str, command: str, given: bytes, *flags: str) -> subprocess.CompletedProcess[bytes]:
        done = subprocess.run(self._ssh(host, command, *flags), input=given, capture_output=True, check=False)
        if done.returncode == _SSH_FAILED:
            raise Unreachable(host, done.stderr.decode(errors="replace"))
        return done

    def _ssh(self, host: str, command: str, *flags: str) -> list[str]:
        options = (f"-o{each}" for each in self._options[host])
        return ["ssh", "-T", *flags, *options, "--", host, *filter(None, [command])]


def _time_limits(configuration: str) -> list[str]:
    """Return the options with which ssh notices a dead machine, except those that the user has decided.

    :param configuration: the output of ``ssh -G``.
    """
    found = {name: value for name, _, value in (line.partition(" ") for line in configuration.splitlines())}
    has_proxy = found.keys() & {"proxycommand", "proxyjump"}  # its own login would count too
    limits = ["ConnectTimeout=10"] if found.get("connecttimeout") == "none" and not has_proxy else []
    return limits + (["ServerAliveInterval=10"] if found.get("serveraliveinterval") == "0" else [])
