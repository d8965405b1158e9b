"""The files that install and describe the package; ``tests/acceptance/test_packages.py`` builds and installs it."""

from __future__ import annotations

import runpy
import shutil
import subprocess
import sys
import zipfile
from configparser import ConfigParser
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from twisted.trial.unittest import SkipTest, SynchronousTestCase

from tests.functional.processes import ROOT


class PackagingTests(SynchronousTestCase):
    """The Makefile and ``setup.py``."""

    def test_make_cluster(self) -> None:
        """In a new clone, ``make cluster`` installs raftkv and its requirements, but no tools for developers."""
        make = shutil.which("make")
        if make is None:
            raise SkipTest("make is not installed")
        command = [make, "--dry-run", f"VENV={self.mktemp()}", "cluster"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
        (installation,) = (line for line in done.stdout.splitlines() if " pip install " in line)
        self.assertTrue(installation.endswith(" --editable ."), installation)

    def test_constraints(self) -> None:
        """Each requirement is pinned to a version in its range, and the file has only pins, so it names no index."""
        lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
        pinned = {}
        for pin in map(Requirement, lines):
            self.assertRegex(str(pin.specifier), r"^==[\w.]+$")
            pinned[canonicalize_name(pin.name)] = str(pin.specifier).removeprefix("==")
        settings = ConfigParser()
        settings.read(ROOT / "setup.cfg")
        groups = (settings["options"]["install_requires"], *settings["options.extras_require"].values())
        for wanted in map(Requirement, " ".join(groups).split()):
            self.assertIn(pinned[canonicalize_name(wanted.name)], wanted.specifier, f"{wanted}: run make upgrade")

    def test_import_from_an_archive(self) -> None:
        """The package can be imported from a ZIP file, as that of ``zipapp``."""
        archive = Path(self.mktemp()).absolute()
        with zipfile.ZipFile(archive, "w") as packed:
            packed.write(ROOT / "raftkv/__init__.py", "raftkv/__init__.py")
        program = f"import sys; sys.path.insert(0, {str(archive)!r}); import raftkv; print(raftkv.__file__)"
        done = subprocess.run([sys.executable, "-IS", "-c", program], capture_output=True, text=True, check=False)
        self.assertEqual((done.stderr, done.stdout), ("", f"{archive}/raftkv/__init__.py\n"))

    def test_links_of_the_description(self) -> None:
        """On a package index, links and images lead to the repository; without its address, only text is left."""
        description = runpy.run_path(str(ROOT / "setup.py"))["description"]
        readme = "[Disks](docs/disks.md#full) and [Raft](https://raft.github.io)\n![keys](docs/keys.png)"
        self.assertEqual(
            description(readme, "https://example.com/raftkv"),
            "[Disks](https://example.com/raftkv/blob/main/docs/disks.md#full) and [Raft](https://raft.github.io)\n"
            "![keys](https://example.com/raftkv/raw/main/docs/keys.png)",
        )
        self.assertEqual(description(readme, ""), "Disks and [Raft](https://raft.github.io)\n")
