"""Builds the container image and runs it with chroot, without a container engine.

A root made by debootstrap stands in for the base image. All mounts are private to one command, and end with it.
"""

import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from unittest import SkipTest

from tests.acceptance.container_processes import (
    DOCKERFILE,
    HOST,
    IDENTITY,
    SYSTEM_PATH,
    VARIABLES,
    ContainerTestCase,
    instructions,
)
from tests.functional.processes import ROOT

_BASE = ROOT / ".components" / "image-root"
# With these, apt and pip reach the same sources as on this machine.
_NETWORK_FILES = ("/etc/hosts", "/etc/resolv.conf", "/etc/ssl/certs/ca-certificates.crt")
_NETWORK_VARIABLES = re.compile(r"(?i)(https?|no)_proxy|PIP_(INDEX_URL|DEFAULT_TIMEOUT)")


def _in_root(root: Path, mounts: dict[str, Path], mode: str) -> list[str]:
    """Return the start of a command line that runs in a root.

    :param mounts: files and folders of this machine, by their paths in the root.
    :param mode: of the root, ``ro`` or ``rw``.
    """
    steps = [f"mount --bind -o {mode} {root} {root}", f"mount -t proc proc {root}/proc"]
    steps += [f"mount --bind {source} {root}{target}" for target, source in {"/dev": "/dev", **mounts}.items()]
    return ["unshare", "--mount", "sh", "-ec", "; ".join([*steps, f'exec chroot {root} "$@"']), "sh"]


def run_in_root(root: Path, script: str) -> None:
    """Run a step of an installation with chroot; it must succeed."""
    for path in _NETWORK_FILES:
        (root / path[1:]).write_bytes(Path(path).read_bytes())
    variables = {name: value for name, value in os.environ.items() if _NETWORK_VARIABLES.fullmatch(name)}
    line = [*_in_root(root, {}, "rw"), "sh", "-c", script]
    done = subprocess.run(
        line, env={**variables, "PATH": SYSTEM_PATH}, input="", capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cp", "-aT", source, target], check=True)


class ImageTestCase(ContainerTestCase):
    """Containers that see only the image, which is read-only, and their volume.

    :ivar mounts: for each container, the files and folders of the host that it also sees, by their paths in it.
    """

    def setUp(self) -> None:
        self.mounts: defaultdict[str, dict[str, Path]] = defaultdict(dict)
        super().setUp()

    def build(self) -> None:
        """Run all stages of the container file."""
        if not _BASE.exists():
            raise SkipTest("the root of Debian 12 is not installed")
        for kind, text in re.findall(r"^([A-Z]+) (.*)", DOCKERFILE, re.MULTILINE):
            if kind == "FROM":
                stage = self.root / (text.partition(" AS ")[2] or "image")
                _copy(_BASE, stage)
                version = (stage / "usr/local/bin/python3").readlink().name.removeprefix("python")
                self.assertIn(f"/python:{version}-", text)
            elif kind == "RUN":
                run_in_root(stage, text)
            elif kind == "COPY":
                *sources, target = text.split()
                origin = self.root / sources.pop(0).removeprefix("--from=") if text.startswith("--from=") else ROOT
                for source in sources:
                    _copy(origin / source.lstrip("/"), stage / (target[1:] + source * target.endswith("/")))
            else:
                self.assertIn(kind, ("ENV", "HEALTHCHECK", "USER", "VOLUME", "EXPOSE", "ENTRYPOINT", "CMD"))

    def create_volume(self, name: str) -> None:
        """Give a new container the image's content of its folders, with owner and mode."""
        for target, folder in self._folders(name).items():
            if not folder.exists():
                _copy(self.root / "image" / target[1:], folder)

    def _folders(self, name: str) -> dict[str, Path]:
        return {path: self.root / name / path[1:] for path in instructions("VOLUME")}

    def inside(self, name: str, *command: str) -> list[str]:
        network = ["ip", "netns", "exec", self.root.name + name]
        if name == HOST:
            return [*network, "env", "-i", f"PATH={Path(sys.executable).parent}:{SYSTEM_PATH}", *command]
        mounts = {**self._folders(name), **self.mounts[name], "/etc/hosts": self.hosts_file(name)}
        root = _in_root(self.root / "image", mounts, "ro")
        return [*network, *root, *IDENTITY, "env", "-i", *VARIABLES, *command]
