"""The files that install and describe the package; ``tests/acceptance/test_packages.py`` builds and installs it."""

import re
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


class ClientDistributionTests(SynchronousTestCase):
    def test_shared_modules(self) -> None:
        """raftkv-client has each module of the top level that its packages import."""
        shipped = re.search(r'"raftkv": \{([^}]*)\}', (ROOT / "deploy/raftkv-client/setup.py").read_text())[1]
        paths = [path for name in ("client", "common") for path in ROOT.glob(f"raftkv/{name}/**/*.py")]
        source = "".join(path.read_text() for path in paths if "native" not in path.parts)
        imported = set(re.findall(r"from raftkv\.(\w+) import", source))
        modules = {name for name in imported if (ROOT / "raftkv" / f"{name}.py").exists()}
        self.assertEqual(
            modules - set(re.findall(r"\w+", shipped)), set(), "add these to deploy/raftkv-client/setup.py"
        )


class PackagingTests(SynchronousTestCase):
    """The Makefile and ``setup.py``."""

    def setUp(self) -> None:
        self.programs = Path(self.mktemp()).absolute()
        self.programs.mkdir()

    def fake_python(self, name: str, version: tuple[int, int], *, has_venv: bool = True) -> None:
        """Add a Python to the path of :meth:`make`. Its pip fails."""
        changes = f"import sys; sys.version_info = {version}; sys.modules['ensurepip'] = {'sys' if has_venv else None}"
        script = f"""[ "$1" = -c ] && exec '{sys.executable}' -IS -c "{changes}; $2"; echo no wheel of crc32c; exit 1"""
        (self.programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (self.programs / name).chmod(0o755)

    def make(self, *arguments: str) -> list[str]:
        """Return the standard output of ``make``, on a machine that has only the fake Pythons."""
        for name in ("make", "awk", "getconf", "tail", "touch"):
            if (program := shutil.which(name)) is None:
                raise SkipTest(f"{name} is not installed")
            if not (self.programs / name).exists():
                (self.programs / name).symlink_to(program)
        venv = Path(self.mktemp()).absolute()
        venv.mkdir()
        command = [self.programs / "make", f"VENV={venv}", *arguments]
        variables = {"PATH": str(self.programs)}
        return subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True).stdout.splitlines()

    def test_make_cluster(self) -> None:
        """In a new clone, ``make cluster`` installs raftkv and its requirements, but no tools for developers."""
        (installation,) = (line for line in self.make("--dry-run", "cluster") if " pip install " in line)
        self.assertIn(" --editable . ", installation)

    def test_supported_python_first(self) -> None:
        """``make`` passes over a Python that is too new or lacks ``venv``, if another one is on the path."""
        self.fake_python("python3", (3, 16))
        self.fake_python("python3.14", (3, 14), has_venv=False)
        self.fake_python("python3.15", (3, 15))
        self.assertIn("python='python3.15'", " ".join(self.make("--dry-run", "cluster")))

    def test_newest_python_first(self) -> None:
        """``make cluster`` and ``make test`` prefer Python 3.15, and ``make lint`` takes 3.14."""
        self.fake_python("python3.14", (3, 14))
        self.fake_python("python3.15", (3, 15))
        for target, python in (("cluster", "python3.15"), ("test", "python3.15"), ("lint", "python3.14")):
            self.assertEqual({*re.findall("python='(.*?)'", " ".join(self.make("--dry-run", target)))}, {python})

    def test_tools_replace_environment(self) -> None:
        """``make lint`` replaces an environment of Python 3.15 if it finds 3.14, and keeps one of 3.14."""
        self.fake_python("python", (3, 15))
        self.assertIn("Install Python 3.14", self.make("lint", f"BIN={self.programs}")[-1])
        self.fake_python("python3.14", (3, 14))
        self.assertIn("again, with Python 3.14", self.make("lint", f"BIN={self.programs}")[0])
        self.fake_python("python", (3, 14))
        self.assertNotIn("again, with", " ".join(self.make("lint", f"BIN={self.programs}")))

    def test_advice(self) -> None:
        """Without a usable Python, the last lines of ``make`` say what to install."""
        self.assertIn("Install Python 3.15", self.make("cluster")[-1])
        self.fake_python("python3", (3, 13))
        self.assertIn("Install Python 3.15", self.make("cluster")[-1])
        self.fake_python("python3", (3, 14), has_venv=False)
        self.assertIn("apt install python3-venv", self.make("cluster")[-1])

    def test_failed_installation(self) -> None:
        """If pip fails, its error is followed by both remedies: compilers, or a new environment with Python 3.14."""
        self.fake_python("python", (3, 15))
        self.fake_python("pip", (3, 15))
        lines = self.make("cluster", f"BIN={self.programs}")
        self.assertIn("no wheel of crc32c", lines)
        self.assertIn("install a C compiler", lines[-2])
        self.assertRegex(lines[-1], r"^Or remove /.*Install Python 3\.14")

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
            self.assertIn(
                pinned.get(canonicalize_name(wanted.name), "0"), wanted.specifier, f"{wanted}: run make upgrade"
            )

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
