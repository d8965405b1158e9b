"""The programs on a machine: a folder for each id, and the link ``/opt/raftkv`` to the one in use.

``install.sh`` unpacks them, and removes each one that has the mark ``ID.unused``. A program of 0.12.0 is a virtual
environment with the id of its wheel.
"""

import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from raftkv.cli.deploy.machine.system import InstallError, System

LACKS_PROGRAM: Final = 75  #: exit status of ``install.sh`` if it needs a bundle
_PACKAGES: Final = {"memory": "raftkv", "rocksdb": "rocksdict", "lmdb": "lmdb"}


class LacksProgram(InstallError):
    """The machine needs a bundle."""


class Programs:
    """The programs of one machine."""

    def __init__(self, system: System) -> None:
        self.link = system.path("/opt/raftkv")
        self._folder = system.path("/opt/raftkv-programs")

    def installed(self) -> Path | None:
        """Return the program in use; ``None`` if there is none that works."""
        return self.link.resolve() if _works(self.link, "memory") else None

    def find(self, ids: Sequence[str], engine: str) -> Path | None:
        """Return a program with one of some ids and with an engine, if possible the one in use.

        :param ids: empty for the one in use.
        """
        present = self.link.resolve()
        candidates = [present] if not ids or present.name in ids else []
        candidates += [(self._folder / each).resolve() for each in reversed(ids)]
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

    def keep_only(self, *programs: Path | None) -> None:
        """Mark all other programs as unused."""
        for each in list(self._folder.resolve().glob("*/")):
            mark = each.with_name(f"{each.name}.unused")
            if each in programs:
                mark.unlink(missing_ok=True)
            else:
                mark.touch()


def version_of(program: Path) -> str:
    """Return the version of raftkv in a program."""
    return next((each.stem.partition("-")[2] for each in program.glob("lib/*/site-packages/raftkv-*.dist-info")), "")


def _works(program: Path, engine: str) -> bool:
    """Return whether a program has an engine, and is complete."""
    python = program / "bin/python"
    version = python.resolve().name  # an upgrade of the system can give an environment another Python
    has_engine = any(program.glob(f"lib/{version}*/site-packages/{_PACKAGES[engine]}"))
    return has_engine and python.exists() and python.with_name("raftkv").exists()
