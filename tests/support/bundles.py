"""Wheels and bundles of this checkout and of releases. A bundle is built once, for all processes and later runs."""

import atexit
import fcntl
import hashlib
import shutil
import subprocess
import tempfile
import time
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from unittest import SkipTest

from raftkv.cli.bundle import Bundle, build_bundle, build_wheel, read_bundle
from tests.functional.processes import ROOT
from tests.support.released.programs import released_program

_CACHE = ROOT / ".components" / "bundles"
_KEPT_SECONDS = 4 * 3600  # after its last use; longer than any run
_PACKAGING = ("setup.py", "setup.cfg", "pyproject.toml", "MANIFEST.in", "README.md", "LICENSE", "constraints.txt")


def copy_source(folder: Path) -> Path:
    """Copy what a build needs of this checkout into a new folder, and return that."""
    for name in ("raftkv", "twisted"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__", "dropin.cache"))
    for name in _PACKAGING:
        shutil.copy(ROOT / name, folder)
    return folder


@cache
def wheel(revision: str = "") -> Path:
    """Return the wheel of a release, or of this checkout. It lasts as long as this process."""
    if not find_spec("rattler"):
        raise SkipTest("the extra deploy is not installed")
    folder = Path(tempfile.mkdtemp(prefix="raftkv-wheel-"))
    atexit.register(shutil.rmtree, folder)
    if revision:
        shutil.copytree(released_program(revision, paths=()), folder / "source")
    else:
        copy_source(folder / "source")
    return build_wheel(folder / "source", folder)


@cache
def bundle(revision: str = "", architecture: str = "x86_64") -> Bundle:
    """Return the bundle of :func:`wheel`. Others use the same file, so copy it before you change it."""
    builder = sorted(each for each in (ROOT / "raftkv/cli/bundle").iterdir() if each.is_file())
    digest = hashlib.sha256(b"".join(each.read_bytes() for each in (wheel(revision), *builder))).hexdigest()
    folder = _CACHE / f"{architecture}-{digest[:16]}"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        for each in _CACHE.glob("*/lock"):
            if each.stat().st_mtime < time.time() - _KEPT_SECONDS:
                shutil.rmtree(each.parent)
        built = next(folder.glob("*.tar.gz"), None)
        return read_bundle(built) if built else build_bundle(wheel(revision), architecture, folder)


def unpack(built: Bundle, folder: Path) -> Path:
    """Unpack a bundle as a user does, and return the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-xzf", built.path, "-C", folder], check=True)
    return folder
