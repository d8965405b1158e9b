"""Debian with systemd under QEMU, with software emulation and without a network device."""

from __future__ import annotations

import json
import select
import shutil
import subprocess
from pathlib import Path
from typing import Any

from tests.functional.processes import ROOT

BASE = ROOT / ".components" / "debian-12-systemd"
CLONE = "/root/raftkv"  #: the working directory of commands
_PATIENCE_SECONDS = 1800

# It is not ordered after anything, so that it can observe a boot that hangs.
_AGENT_UNIT = f"""
[Unit]
StartLimitIntervalSec=0
[Service]
ExecStart=/usr/bin/python3 -I tests/tools/systemd/guest_agent.py
WorkingDirectory={CLONE}
Restart=always
RestartSec=1
"""


def make_root(root: Path) -> None:
    """Create the files of a machine that has a copy of the repository."""
    assert BASE.exists(), f"{BASE} is missing; run make systemd"
    subprocess.run(["cp", "-aT", BASE, root], check=True)
    names = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT, text=True)
    for name in filter(lambda name: (ROOT / name).is_file(), names.splitlines()):
        target = root / CLONE[1:] / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, target)
    (root / "etc/hostname").write_text("localhost\n")
    units = root / "etc/systemd/system"
    (units / "agent.service").write_text(_AGENT_UNIT)
    (units / "multi-user.target.wants/agent.service").symlink_to("../agent.service")
    shutil.rmtree(units / "timers.target.wants")  # Debian's daily jobs


def pack(root: Path, image: Path) -> None:
    """Replace a root by a disk image with its files."""
    subprocess.run(["mke2fs", "-qt", "ext4", "-d", root, image, "6G"], stdout=subprocess.DEVNULL, check=True)
    shutil.rmtree(root)


class VirtualMachine:
    """A running machine. Its changes survive a reboot, but do not reach the image.

    :param folder: receives the output of the console, and a transcript of the commands.
    """

    def __init__(self, image: Path, folder: Path) -> None:
        self._folder = folder
        self._is_up = False
        (kernel,) = BASE.glob("boot/vmlinuz-*")
        command = [
            *("qemu-system-x86_64", "-accel", "tcg", "-cpu", "Westmere,+rdrand", "-m", "2560"),
            *("-nodefaults", "-nic", "none", "-display", "none", "-serial", f"file:{folder}/console.out"),
            # The guest's clock counts instructions, so that slow emulation does not end its time limits.
            *("-icount", "shift=0"),
            # The kernel has the driver of NVMe built in. With fixed addresses, QEMU translates Python only once.
            *("-kernel", str(kernel), "-append", "root=/dev/nvme0n1 rw console=ttyS0 norandmaps mitigations=off"),
            *("-drive", f"id=disk,if=none,format=raw,snapshot=on,file={image}", "-device", "nvme,drive=disk,serial=1"),
            *("-chardev", "stdio,id=agent", "-device", "virtio-serial"),
            *("-device", "virtserialport,chardev=agent,name=commands"),
        ]
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def run(self, script: str) -> tuple[int, str]:
        """Run a script as root, and return its status and output."""
        if not self._is_up:
            self._receive("the boot")
            self._is_up = True
        print(json.dumps(script), file=self._process.stdin, flush=True)
        status, output = self._receive(script)
        with (self._folder / "commands.out").open("a") as transcript:
            transcript.write(f"# {script}\n{output}[{status}]\n")
        return status, output

    def reboot(self) -> None:
        """Begin a clean reboot; the next script runs after it."""
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl reboot")
        self._is_up = False

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()

    def _receive(self, what: str) -> Any:
        output = self._process.stdout
        line = select.select([output], [], [], _PATIENCE_SECONDS)[0] and output.readline()
        assert line, f"no result of {what}; see {self._folder}/console.out"
        return json.loads(line)
