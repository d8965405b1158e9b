"""Machines in a network of their own, and the operator's machine beside them."""

import os
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from benchmarks.hosts.namespaces import Network
from tests.functional.processes import RAFTKV, environment
from tests.support.machines.machine_image import BASE, first_layer, overlay, workspace

HOSTS = tuple(f"node{number}.example" for number in range(1, 10))
_PATIENCE_SECONDS = 900
#: The hierarchies in which systemd tracks its services.
_CGROUPS = [
    path
    for path in map(Path, ("/sys/fs/cgroup", "/sys/fs/cgroup/systemd", "/sys/fs/cgroup/unified"))
    if (path / "cgroup.procs").exists()
]


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 180
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)


class Container:
    """A machine. It keeps its disk from one boot to the next."""

    def __init__(self, folder: Path, layers: Sequence[Path], wrapper: Sequence[str]) -> None:
        self._folder = folder
        self._layers = [*layers, BASE]
        self._wrapper = wrapper
        self._process: subprocess.Popen[bytes] | None = None
        self._init = 0
        self.disk = folder / "disk"  #: the files that differ from the layers

    @property
    def is_on(self) -> bool:
        return self._process is not None

    def switch_on(self, hosts_file: Path) -> None:
        """Begin a boot."""
        root, name = self._folder / "root", self._folder.name
        lines = [overlay(self.disk, self._layers, root), f"cp {hosts_file} {root}/etc/hosts"]
        for each in _CGROUPS:
            lines += [f"mkdir -p {each / name}", f"echo $$ > {each / name}/cgroup.procs"]
        options = "--boot --quiet --keep-unit --register=no --link-journal=no --resolv-conf=off --console=pipe"
        lines.append(f"mount -t tmpfs none /run; exec systemd-nspawn {options} --directory={root} --machine={name}")
        # "ip netns exec" would hide the cgroups.
        command = [
            "nsenter",
            f"--net=/run/netns/{self._wrapper[-1]}",
            "unshare",
            "--mount",
            "sh",
            "-ec",
            "\n".join(lines),
        ]
        with (self._folder / "console.out").open("ab") as console:
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=console, stderr=console)

    def await_boot(self) -> None:
        def has_booted() -> bool:
            assert self._process.poll() is None, (self._folder / "console.out").read_text()
            found = subprocess.run(
                ["pgrep", "-xP", str(self._process.pid), "systemd"], capture_output=True, check=False
            )
            self._init = int(found.stdout or 0)
            return bool(self._init) and self.run("systemctl is-active ssh systemd-user-sessions | uniq")[1] == "active"

        wait_until(has_booted, "a boot")

    def shut_down(self) -> None:
        """Let systemd stop all units, and switch the machine off."""
        os.kill(self._init, signal.SIGRTMIN + 4)
        os.waitid(os.P_PID, self._process.pid, os.WEXITED | os.WNOWAIT)
        self._init = 0
        self.switch_off()

    def switch_off(self) -> None:
        """Kill all processes, as a loss of power does."""
        if self._process:
            with suppress(ProcessLookupError):
                os.kill(self._init or self._process.pid, signal.SIGKILL)
            self._process.wait()
            self._process, self._init = None, 0
            for each in _CGROUPS:
                subprocess.run(
                    ["find", each / self._folder.name, "-type", "d", "-delete"], capture_output=True, check=False
                )

    def run(self, script: str) -> tuple[int, str]:
        """Run a script as root; return its status and its output."""
        command = ["nsenter", "--all", "--target", str(self._init), "bash", "-ec", f"exec 2>&1; {script}"]
        variables = {"PATH": "/usr/sbin:/usr/bin", "HOME": "/root", "LANG": "C.UTF-8"}
        done = subprocess.run(
            command, env=variables, input="", capture_output=True, text=True, timeout=_PATIENCE_SECONDS, check=False
        )
        return done.returncode, (done.stdout + done.stderr).strip()


class MachinesTestCase(SynchronousTestCase):
    """An operator with a shell, and containers that have names. ``commands.out`` is the transcript.

    :ivar home: the operator's working directory.
    :ivar layers: further files of each new machine.
    :ivar has_python: whether new machines have Python and pip.
    """

    has_python = False

    def setUp(self) -> None:
        self._disks = Path(tempfile.mkdtemp(dir=workspace()))
        self.addCleanup(shutil.rmtree, self._disks)
        first_layer(has_python=self.has_python)
        self.home = Path(self.mktemp()).resolve()
        (self.home / "bin").mkdir(parents=True)
        self.folder = self.home / "raftkv-cluster"
        self.layers: list[Path] = []
        self.machines: dict[str, Container] = {}
        self.network = Network()
        self.addCleanup(self.network.close)
        lines = [f"{self.network.add_host(name.partition('.')[0])} {name}\n" for name in (*HOSTS, "laptop")]
        (self.home / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        (self.home / "own_hosts").write_text("".join([*lines, Path("/etc/hosts").read_text()]))
        self.log_in_as("ops")
        laptop = f"nsenter --net=/run/netns/{self.network.wrapper('laptop')[-1]}"
        for name in ("ssh", "scp"):
            self.add_program(
                name, f'exec {laptop} /usr/bin/{name} -F {shlex.quote(str(self.home / "ssh_config"))} "$@"'
            )
        # A build needs the network and the caches of the test's own user. No host of the test has a route there.
        builder = shlex.join(["nsenter", f"--net=/proc/{os.getpid()}/ns/net", "env", f"HOME={Path.home()}"])
        command = f'{shlex.join(RAFTKV)} "$@"'
        self.add_program("raftkv", f"case $1 in deploy | bundle) exec {builder} {command}; esac\nexec {command}")

    def log_in_as(self, user: str) -> None:
        options = {"User": user, "IdentityFile": workspace() / "id", "UserKnownHostsFile": self.home / "known_hosts"}
        options |= {"StrictHostKeyChecking": "accept-new", "LogLevel": "error", "IdentityAgent": "none"}
        (self.home / "ssh_config").write_text("".join(f'{name} "{value}"\n' for name, value in options.items()))

    def add_program(self, name: str, script: str) -> None:
        (self.home / "bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.home / "bin" / name).chmod(0o755)

    def boot(self, *hosts: str) -> None:
        """Switch machines on. One that does not exist yet is new."""
        for host in hosts:
            if host not in self.machines:
                folder = Path(tempfile.mkdtemp(prefix="raftkv", dir=self._disks))
                folder = folder.rename(folder.with_name(folder.name.replace("_", "0")))  # it is also a host name
                layers = [*self.layers, first_layer(has_python=self.has_python)]
                self.machines[host] = Container(folder, layers, self.network.wrapper(host.partition(".")[0]))
                self.addCleanup(self.machines[host].switch_off)
            self.machines[host].switch_on(self.home / "hosts")
        for host in hosts:
            self.machines[host].await_boot()

    def destroy(self, *hosts: str) -> None:
        """Switch machines off for ever."""
        for host in hosts:
            self.machines.pop(host).switch_off()

    def start(self, script: str, *, stdin: int = subprocess.PIPE) -> subprocess.Popen[str]:
        """Start a script on the operator's machine, in a process group of its own."""
        prelude = "exec 2>&1; mount --bind own_hosts /etc/hosts\n"
        prelude += "[ ! -e raftkv-cluster/admin.env ] || . raftkv-cluster/admin.env"
        variables = environment({"PATH": f"{self.home / 'bin'}:{os.environ['PATH']}", "HOME": str(self.home)})
        # Tests that a shell has started in the background would ignore Ctrl-C.
        command = [*self.network.wrapper("laptop"), "env", "--default-signal", "bash", "-ec", f"{prelude}\n{script}"]
        return subprocess.Popen(
            command,
            cwd=self.home,
            env=variables,
            stdin=stdin,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def shell(self, *lines: str, status: int | None = 0, given: str = "") -> str:
        """Run the operator's commands, check their status unless that is ``None``, and return their output."""
        began = time.monotonic()
        with self.start(script := "\n".join(lines)) as process:
            output = process.communicate(given, _PATIENCE_SECONDS)[0]
        self.note(f"$ {script}\n{output}[status {process.returncode}, {time.monotonic() - began:.1f} s]")
        if status not in (None, process.returncode):
            self.fail(f"status {process.returncode} of {script}\n{output}\n{self.journals()}")
        return output.strip()

    def on(self, host: str, *lines: str, status: int = 0) -> str:
        """Run commands as root on a machine, check their status, and return their output."""
        found, output = self.machines[host].run("\n".join(lines))
        self.note(f"{host}# {'; '.join(lines)}\n{output}\n[status {found}]")
        self.assertEqual(found, status, f"{lines} on {host}\n{output}")
        return output

    def note(self, text: str) -> None:
        with (self.home / "commands.out").open("a") as transcript:
            print(text, file=transcript)

    def journals(self) -> str:
        command = "journalctl --unit raftkv --lines 15 --no-pager --output short-precise"
        return "\n".join(f"{host}:\n{each.run(command)[1]}" for host, each in self.machines.items() if each.is_on)
