"""The files that all containers share, and the wheels of this checkout and of the last release."""

from __future__ import annotations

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
from raftkv.cli.deploy.machine.programs import wheel_id
from tests.functional.processes import ROOT
from tests.support.released.programs import released_program

BASE = ROOT / ".components" / "machine-root"
PASSWORD = "it's a $ecret"  #: of the login ``asked``; sudo does not ask ``ops`` for one
_PYTHON = (ROOT / ".python-version").read_text().strip()
_PACKAGING = ("setup.py", "setup.cfg", "pyproject.toml", "MANIFEST.in", "README.md", "LICENSE")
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
def wheel(revision: str = "") -> Path:
    """Return the wheel of a release, or of this checkout."""
    source, built = (workspace() / f"{kind}-{revision}" for kind in ("source", "wheel"))
    if revision:
        shutil.copytree(released_program(revision, paths=()), source)
    else:
        for name in ("raftkv", "twisted"):
            shutil.copytree(ROOT / name, source / name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in _PACKAGING:
            shutil.copy(ROOT / name, source)
    subprocess.run([*_PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", built, source], check=True)
    (found,) = built.glob("*.whl")
    return found


@cache
def first_layer() -> Path:
    """Return the files that a new machine has above Debian's: two logins, and raftkv's dependencies for pip."""
    layer = workspace() / "first"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", workspace() / "id"], check=True)
    download = [*_PIP, "download", "--only-binary=:all:", "--dest", layer / "srv/wheels"]
    ours = ["--python-version", _PYTHON, "--constraint", ROOT / "constraints.txt"]
    subprocess.run([*download, *ours, f"{wheel()}[lmdb]"], check=True)
    # The script of this release takes Debian's Python.
    subprocess.run([*download, "--python-version=3.11", wheel("0.11.0")], check=True)
    for each in layer.glob("srv/wheels/raftkv-*"):
        each.unlink()
    shutil.copy(workspace() / "id.pub", layer / "srv")
    _build(
        layer,
        [BASE],
        f"python{_PYTHON} -m compileall -q -x '/(test|tests|site-packages)/' /opt/python/lib/python{_PYTHON}",
        r"printf '[global]\nno-index = true\nfind-links = /srv/wheels\n' > /etc/pip.conf",
        "for user in ops asked; do useradd --create-home --shell /bin/bash $user",
        "install -D -m 644 /srv/id.pub /home/$user/.ssh/authorized_keys; done",
        'echo "asked:$PASSWORD" | chpasswd',
        r"printf 'ops ALL=(ALL) NOPASSWD: ALL\nasked ALL=(ALL) ALL\nDefaults !fqdn\n' > /etc/sudoers.d/logins",
        "rm -r /etc/systemd/system/timers.target.wants; : > /etc/resolv.conf; : > /etc/machine-id",
    )
    return layer


@cache
def program_layer(path: Path) -> Path:
    """Return a layer in which a wheel is installed but not in use, as after an upgrade. That saves pip's time."""
    layer, environment = (
        workspace() / f"program-{path.parent.name}",
        f"/opt/raftkv-programs/{wheel_id(path.read_bytes())}",
    )
    (layer / "tmp").mkdir(parents=True)
    (layer / "tmp").chmod(0o1777)
    shutil.copy(path, layer / "tmp")
    installation = f"{environment}/bin/pip install --quiet /tmp/*.whl; rm /tmp/*.whl"
    _build(layer, [first_layer(), BASE], f"python{_PYTHON} -m venv {environment}", installation)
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
