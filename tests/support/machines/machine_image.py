"""The files that all containers share."""

import atexit
import os
import shutil
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from unittest import SkipTest

from benchmarks.hosts.namespaces import missing
from raftkv.cli.bundle import Bundle
from tests.functional.processes import ROOT
from tests.support.bundles import unpack, wheel

BASE = ROOT / ".components" / "machine-root"
PASSWORD = "it's a $ecret"  #: of the login ``asked``; sudo does not ask ``ops`` for one
WITH_PIP = "a013b68"  #: 0.12.0, the last release that was installed with pip
_PYTHON = (ROOT / ".python-version").read_text().strip()
_PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")


@cache
def workspace() -> Path:
    """Return a folder that lasts as long as this process, or skip the test if containers cannot run."""
    if missing() or not (BASE.exists() and shutil.which("systemd-nspawn") and shutil.which("ssh")):
        raise SkipTest("the containers are not installed: they need root, and 'make components'")
    if subprocess.run(["unshare", "--mount", "--net", "true"], capture_output=True, check=False).returncode:
        raise SkipTest("this machine allows no namespaces")
    folder = Path(tempfile.mkdtemp(prefix="raftkv-machines-"))
    atexit.register(shutil.rmtree, folder)
    return folder


@cache
def first_layer(*, has_python: bool) -> Path:
    """Return the files that a new machine has above Debian's: two logins, and no Python at all.

    :param has_python: for the installer of 0.12.0, which needs Python, and raftkv's dependencies for pip.
    """
    layer = workspace() / f"first-{has_python}"
    if not (workspace() / "id").exists():
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", workspace() / "id"], check=True)
    (layer / "srv").mkdir(parents=True)
    shutil.copy(workspace() / "id.pub", layer / "srv")
    python = "rm -rf /opt/python /usr/local/bin/python* /usr/bin/python* /usr/lib/python* /usr/local/lib/python*"
    if has_python:
        download = [*_PIP, "download", "--only-binary=:all:", "--dest", layer / "srv/wheels", wheel(WITH_PIP)]
        subprocess.run([*download, "--python-version", _PYTHON, "--constraint", ROOT / "constraints.txt"], check=True)
        next(layer.glob("srv/wheels/raftkv-*")).unlink()
        python = r"printf '[global]\nno-index = true\nfind-links = /srv/wheels\n' > /etc/pip.conf"
    _build(
        layer,
        [BASE],
        python,
        "for user in ops asked; do useradd --create-home --shell /bin/bash $user",
        "install -D -m 644 /srv/id.pub /home/$user/.ssh/authorized_keys; done",
        'echo "asked:$PASSWORD" | chpasswd',
        r"printf 'ops ALL=(ALL) NOPASSWD: ALL\nasked ALL=(ALL) ALL\nDefaults !fqdn\n' > /etc/sudoers.d/logins",
        "rm -r /etc/systemd/system/timers.target.wants; : > /etc/resolv.conf; : > /etc/machine-id",
    )
    return layer


@cache
def program_layer(program: Bundle) -> Path:
    """Return a layer in which a bundle is unpacked but not in use, as after an upgrade. That saves time."""
    layer = workspace() / f"program-{program.id}"
    folder = unpack(program, layer / "opt/raftkv-programs" / program.id)
    subprocess.run([folder / "bin/python", "-Im", "compileall", "-qfx", "/tests?/", folder / "lib"], check=True)
    return layer


def overlay(top: Path, below: list[Path], root: Path) -> str:
    """Return the command that mounts some layers, the highest first."""
    work = top.with_name(f"{top.name}.work")
    for each in (top, work, root):
        each.mkdir(parents=True, exist_ok=True)
    return f"mount -t overlay -o lowerdir={':'.join(map(str, below))},upperdir={top},workdir={work} none {root}"


def _build(layer: Path, below: list[Path], *lines: str) -> None:
    root = workspace() / "root"
    script = f'{overlay(layer, below, root)}; mount --bind /dev {root}/dev; exec chroot {root} sh -ec "$0"'
    variables = {"PATH": os.defpath + ":/usr/sbin:/usr/local/bin", "PASSWORD": PASSWORD}
    subprocess.run(["unshare", "--mount", "sh", "-ec", script, "\n".join(lines)], env=variables, check=True)
