"""The programs on a machine: a folder for each id, and the link ``/opt/raftkv`` to the one in use.

``install.sh`` unpacks them, and removes each one that has the mark ``ID.unused``. A program of 0.12.0 is a virtual
environment with the id of its wheel. One whose files differ from its bundle's has the mark ``ID.damaged``; while it is
in use, the intact copy gets the folder ``ID-2``.
"""

import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftkv.cli.deploy.machine.system import InstallError, System

LACKS_PROGRAM: Final = 75  #: exit status of ``install.sh`` if it needs a bundle
_COMMAND: Final = "/usr/local/bin/raftkv"
_PACKAGES: Final = {"memory": "raftkv", "rocksdb": "rocksdict", "lmdb": "lmdb"}


class LacksProgram(InstallError):
    """The machine needs a bundle."""


class Programs:
    """The programs of one machine."""

    def __init__(self, system: System) -> None:
        self._system = system
        self.link = system.path("/opt/raftkv")
        self._folder = system.path("/opt/raftkv-programs")

    def installed(self) -> Path | None:
        """Return the program in use; ``None`` if there is none that works."""
        return self.link.resolve() if _works(self.link, "memory") else None

    def damaged(self) -> Path | None:
        """Return the program in use if it is damaged."""
        return self.link.resolve() if _is_damaged(self.link) else None

    def find(self, ids: Sequence[str], engine: str) -> Path | None:
        """Return a program with one of some ids and with an engine, if possible the one in use.

        :param ids: empty for the one in use.
        """
        present = self.link.resolve()
        candidates = [present] if not ids or id_of(present) in ids else []
        candidates += [(self._folder / name).resolve() for each in reversed(ids) for name in (each, f"{each}-2")]
        return next((each for each in candidates if _works(each, engine)), None)

    def normalize(self) -> None:
        """Move an environment of 0.11.0 to the other programs. Its paths stay valid through the link."""
        if self.link.is_dir() and not self.link.is_symlink():
            shutil.rmtree(moved := self._folder / "unknown", ignore_errors=True)
            self._folder.mkdir(exist_ok=True)
            self.use(Path(shutil.move(self.link, moved)))

    def use(self, program: Path) -> None:
        """Switch the link."""
        partial = self.link.with_name("raftkv.partial")
        partial.unlink(missing_ok=True)
        partial.symlink_to(program)
        partial.replace(self.link)

    def link_command(self) -> None:
        """Put the command on the search path, unless another file has its name there."""
        if self.link.exists() and not os.path.lexists(path := self._system.path(_COMMAND)):
            try:
                path.symlink_to("/opt/raftkv/bin/raftkv")
            except OSError as error:  # the node does not need it
                self._system.say(f"{_COMMAND} is not created: {error.strerror}")

    def keep_only(self, program: Path, previous: Path | None) -> None:
        """Mark all other programs as unused. A damaged one is no way back, so the one before it stays instead."""
        is_repair = previous and _is_damaged(previous)
        for each in list(self._folder.resolve().glob("*/")):
            mark = each.with_name(f"{each.name}.unused")
            if each in (program, previous) and not _is_damaged(each):
                mark.unlink(missing_ok=True)
            elif _is_damaged(each) or not is_repair:
                mark.touch()


def id_of(program: Path) -> str:
    """Return the id of a program."""
    return program.name.removesuffix("-2")


def version_of(program: Path) -> str:
    """Return the version of raftkv in a program."""
    return next((each.stem.partition("-")[2] for each in program.glob("lib/*/site-packages/raftkv-*.dist-info")), "")


def _is_damaged(program: Path) -> bool:
    return Path(f"{program.resolve()}.damaged").exists()


def _works(program: Path, engine: str) -> bool:
    """Return whether a program has an engine, and is complete."""
    python = program / "bin/python"
    version = python.resolve().name  # an upgrade of the system can give an environment another Python
    has_engine = any(program.glob(f"lib/{version}*/site-packages/{_PACKAGES[engine]}"))
    return has_engine and python.exists() and python.with_name("raftkv").exists() and not _is_damaged(program)
