"""The installed releases: a virtual environment for each wheel, and the link ``/opt/raftkv`` to the one in use."""

from __future__ import annotations

import hashlib
import re
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftkv.cli.deploy.machine.system import InstallError, run, say

LINK: Final = Path("/opt/raftkv")
_FOLDER: Final = Path("/opt/raftkv-programs")
_ENGINE_PACKAGES: Final = {"rocksdb": "rocksdict", "lmdb": "lmdb"}


def wheel_id(data: bytes) -> str:
    """Return the name of a wheel's content, since two wheels can have one version."""
    return hashlib.sha256(data).hexdigest()[:16]


def installed() -> Path | None:
    """Return the environment in use; ``None`` if there is none that works."""
    return LINK.resolve() if _works(LINK) else None


def wheel_of(environment: Path) -> str:
    """Return the id of the wheel in an environment."""
    return "unknown" if environment == LINK else environment.name  # 0.11.0 installed directly into that folder


def engines_of(environment: Path) -> set[str]:
    """Return the storage engines that an environment has."""
    found = {name for name, each in _ENGINE_PACKAGES.items() if any(environment.glob(f"lib/*/site-packages/{each}"))}
    return {"memory", *found}


def prepare(wheel: Path | None, engine: str, pip_options: Sequence[str]) -> Path:
    """Return an environment with a wheel and an engine. A running node is not affected.

    :param wheel: ``None`` for the installed one.
    """
    present = installed()
    # The data may still be in the files of the present engine.
    engines = {engine, *engines_of(LINK)} - {"memory"}
    if present and (wheel is None or wheel_id(wheel.read_bytes()) == wheel_of(present)):
        environment = present
    elif wheel is None:
        raise InstallError("raftkv is not installed; expected the path of its wheel as an argument")
    elif not _works(environment := _FOLDER / wheel_id(wheel.read_bytes())):
        say(f"installing {wheel.name} in {environment}")
        run(sys.executable, "-I", "-m", "venv", "--clear", environment)
        _pip(environment, *pip_options, str(wheel.absolute()))
    for name in sorted(engines - engines_of(environment)):
        say(f"installing the engine {name}")
        # With "raftkv[NAME]", pip could take another raftkv from the index.
        metadata = next(environment.glob("lib/*/site-packages/raftkv-*.dist-info/METADATA")).read_text()
        _pip(environment, *pip_options, *re.findall(rf"(?m)^Requires-Dist: (.*); extra == .{name}.$", metadata))
    return environment


def normalize() -> None:
    """Move an environment of 0.11.0 to the others. Its paths stay valid through the link."""
    if LINK.is_dir() and not LINK.is_symlink():
        moved = _FOLDER / wheel_of(LINK)
        shutil.rmtree(moved, ignore_errors=True)
        _FOLDER.mkdir(exist_ok=True)
        use(Path(shutil.move(LINK, moved)))


def use(environment: Path) -> None:
    """Switch the link."""
    partial = LINK.with_name("raftkv.partial")
    partial.unlink(missing_ok=True)
    partial.symlink_to(environment)
    partial.replace(LINK)


def keep_only(*environments: Path | None) -> None:
    """Remove all other environments."""
    for each in set(_FOLDER.iterdir()).difference(environments):
        shutil.rmtree(each)


def _pip(environment: Path, *arguments: str) -> None:
    run(environment / "bin/python", "-I", "-m", "pip", "install", "--quiet", *arguments)
    run("sync", "--file-system", environment)


def _works(environment: Path) -> bool:
    """Return whether an environment is complete, and still has its Python. pip writes the script last."""
    python = environment / "bin/python"
    version = python.resolve().name  # an upgrade of the system can give python3 another version
    return python.exists() and python.with_name("raftkv").exists() and any(environment.glob(f"lib/{version}*"))
