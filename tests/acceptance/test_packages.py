"""The source distribution and the wheel, as users install them from a package index."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from typing import ClassVar

from raftkv import __version__
from raftkv.cli.bundle import ARCHITECTURES
from tests.functional.processes import ROOT, FunctionalTestCase, free_port
from tests.support.bundles import bundle

LINK = re.compile(r"\]\((?!https?:)([^)]*)\)")
# Its container is a process. It shows the order of the calls, and nothing about Docker.
DOCKER = """#!/bin/sh
cd "$(dirname "$0")"
echo "$1" >>calls
case $1 in
run) raftkv run --data-dir data --http-addr "$RAFTKV_ADDRESSES" >node.out 2>&1 & echo $! ;;
exec) shift 2; exec "$@" ;;
rm) kill "$4" ;;
esac
"""


class PackageTests(FunctionalTestCase):
    """Both packages, built once, and the wheel in an environment of its own."""

    timeout = 900
    home: ClassVar[Path]

    def setUp(self) -> None:
        super().setUp()
        # One for all tests of a run, beside their folders.
        type(self).home = Path("packages").resolve()
        if not (self.home / "installed").exists():
            shutil.rmtree(self.home, ignore_errors=True)
            unwanted = shutil.ignore_patterns(
                ".*", "_trial_temp*", "data", "*.egg-info", "build", "dist", "__pycache__"
            )
            shutil.copytree(ROOT, self.home / "source", ignore=unwanted, symlinks=True)
            self.call(sys.executable, "-m", "build", "--outdir", str(self.home / "dist"), str(self.home / "source"))
            self.call(sys.executable, "-m", "venv", str(self.home / "venv"))
            self.call(self.installed("pip"), "install", "--quiet", str(next((self.home / "dist").glob("*.whl"))))
            (self.home / "installed").touch()

    def installed(self, command: str) -> str:
        """Return the path of a command in the environment."""
        return str(self.home / "venv" / "bin" / command)

    def environment(self) -> dict[str, str]:
        """Return the variables of a user's shell; like pipx, it has only the command ``raftkv`` on the path."""
        bin_folder = self.folder / "bin"
        bin_folder.mkdir(exist_ok=True)
        if not (bin_folder / "raftkv").exists():
            (bin_folder / "raftkv").symlink_to(self.installed("raftkv"))
        return {"PATH": f"{bin_folder}:/usr/local/bin:/usr/bin:/bin", "HOME": str(self.folder), "LANG": "C.UTF-8"}

    def call(self, *command: str) -> str:
        """Run a command, which must succeed, in the test's folder; return its output."""
        done = subprocess.run(
            command, cwd=self.folder, env={**os.environ, "PYTHONPATH": ""}, capture_output=True, text=True, check=False
        )
        self.assertEqual(done.returncode, 0, done.stdout[-10_000:] + done.stderr[-10_000:])
        return done.stdout

    def test_source_distribution(self) -> None:
        """The source distribution has the example configurations and the manual, but no tests."""
        with tarfile.open(next((self.home / "dist").glob("*.tar.gz"))) as archive:
            names = {name.partition("/")[2] for name in archive.getnames()}
        for path in (
            "conf/node1.yaml",
            "deploy/systemd/raftkv.service",
            "docs/quickstart.md",
            "docs/decisions/index.md",
            "README.md",
            "SECURITY.md",
            "LICENSE",
        ):
            self.assertIn(path, names)
        self.assertEqual([name for name in names if name.startswith(("tests", "docs/_build"))], [])

    def test_description(self) -> None:
        """The description for package indexes needs no clone; the README's links lead to files."""
        with zipfile.ZipFile(next((self.home / "dist").glob("*.whl"))) as wheel:
            metadata = next(name for name in wheel.namelist() if name.endswith("METADATA"))
            description = wheel.read(metadata).decode().partition("\n\n")[2]
        self.assertIn("$ raftkv cluster", description)
        self.assertIn("## Limits", description)
        self.assertNotRegex(description, r"\.venv|[$`] ?make |in a clone")
        self.assertEqual(LINK.findall(description), [])
        for target in LINK.findall((ROOT / "README.md").read_text()):
            self.assertTrue((ROOT / target.partition("#")[0]).exists(), target)

    def test_init(self) -> None:
        """``raftkv init`` has its files without a clone, including those that are links in the source."""
        self.call(self.installed("raftkv"), "init", "a.example")
        for written, source in (("a.example/raftkv.service", "systemd"), ("alerts.yml", "prometheus")):
            path = self.folder / "raftkv-cluster" / written
            self.assertEqual(path.read_text(), (ROOT / "deploy" / source / path.name).read_text())

    def test_without_the_extra(self) -> None:
        """``raftkv bundle`` names the extra that it needs."""
        command = [self.installed("raftkv"), "bundle", next((self.home / "dist").glob("*.whl"))]
        done = subprocess.run(command, cwd=self.folder, env=self.environment(), capture_output=True, text=True)
        self.assertRegex(done.stderr, r"^Error: building a bundle needs the extra 'deploy'.*\n$")

    def test_one_node(self) -> None:
        """``raftkv run --data-dir`` runs a node, although the command ``twistd`` is not on the path."""
        self.assertIsNone(shutil.which("twistd", path=self.environment()["PATH"]))
        address = f"127.0.0.1:{free_port()}"
        output = self.folder / "node.out"
        node = subprocess.Popen(
            ["raftkv", "run", "--data-dir", "data", "--http-addr", address],
            cwd=self.folder,
            env=self.environment(),
            stdout=output.open("w"),
            stderr=subprocess.STDOUT,
        )
        self.addCleanup(node.wait, 90)
        self.addCleanup(node.terminate)
        self.wait_until(lambda: "has caught up" in output.read_text() or node.poll() is not None, "the node", 90)
        self.assertIsNone(node.poll(), output.read_text())
        done = subprocess.run(
            ["raftkv", "set", "-a", address, "greeting", "hello"],
            cwd=self.folder,
            env=self.environment(),
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual((done.returncode, done.stdout), (0, "revision 1\n"), done.stderr)
        self.assertTrue((self.folder / "data" / "log").is_dir())

    def test_cluster_in_an_empty_folder(self) -> None:
        """``raftkv cluster`` runs in an empty folder, and the commands that it suggests work in another terminal."""
        empty = self.folder / "empty"
        empty.mkdir()
        output = self.folder / "cluster.out"
        cluster = subprocess.Popen(
            ["raftkv", "cluster"], cwd=empty, env=self.environment(), stdout=output.open("w"), stderr=subprocess.STDOUT
        )
        self.addCleanup(cluster.wait, 90)
        self.addCleanup(cluster.terminate)
        self.wait_until(lambda: "Ctrl-C to stop" in output.read_text() or cluster.poll() is not None, "the cluster", 90)
        self.assertIsNone(cluster.poll(), output.read_text())
        suggested = output.read_text().partition("another terminal:\n")[2].partition("The dashboard")[0]
        done = subprocess.run(
            ["bash", "-ec", suggested],
            cwd=self.folder,
            env=self.environment(),
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertTrue(done.stdout.startswith("revision 1\nhello"), done.stdout)
        self.assertIn('"value":"hello"', done.stdout)
        cluster.send_signal(signal.SIGINT)
        self.assertEqual(cluster.wait(90), 0, output.read_text())
        self.assertEqual([path.name for path in empty.iterdir()], ["raftkv-data"])


class PublicationTests(FunctionalTestCase):
    """The commands of the workflow for a version's tag, in a copy of the source."""

    timeout = 900

    def setUp(self) -> None:
        super().setUp()
        self.source = self.folder / "source"
        unwanted = shutil.ignore_patterns(".*", "_trial_temp*", "data", "*.egg-info", "dist", "tests", "__pycache__")
        shutil.copytree(ROOT, self.source, ignore=unwanted)
        shutil.copytree(ROOT / ".ci", self.source / ".ci")

    def step(self, *arguments: str, status: int = 0, **variables: str) -> str:
        """Run a step; return its output and its errors."""
        done = subprocess.run(
            [self.source / ".ci/packages", *arguments],
            env={**os.environ, "PYTHON": sys.executable, "PYTHONPATH": "", **variables},
            capture_output=True,
            text=True,
            check=False,
        )
        self.assertEqual(done.returncode, status, done.stdout[-5000:] + done.stderr[-5000:])
        return done.stdout + done.stderr

    def test_tag(self) -> None:
        """Only the tag of the source's version is accepted."""
        self.step("version", f"v{__version__}")
        for tag in (__version__, f"v{__version__}0", ""):
            self.assertIn(f"expected 'v{__version__}', got '{tag}'", self.step("version", tag, status=1))
        self.assertIn("usage:", self.step("version", status=2))

    def test_distributions(self) -> None:
        """Both distributions pass twine and work together. Each has classifiers, a description and the owner's URL."""
        settings = self.source / "setup.cfg"
        settings.write_text(re.sub(r"(?m)^url = .*\n", "", settings.read_text()))
        settings.write_text(settings.read_text().replace("[metadata]", "[metadata]\nurl = https://example.com/kv"))
        self.assertEqual(self.step("build").count("PASSED"), 4)
        for name in ("raftkv", "raftkv-client"):
            (path,) = self.source.glob(f"dist/{name}/*.whl")
            with zipfile.ZipFile(path) as wheel:
                metadata = wheel.read(next(each for each in wheel.namelist() if each.endswith("METADATA"))).decode()
            self.assertIn("Classifier: Programming Language :: Python :: 3.14\n", metadata)
            self.assertIn("Home-page: https://example.com/kv\n", metadata)
            self.assertIn(f"\n\n# {name}\n", metadata)
            self.assertEqual(LINK.findall(metadata), [])
        self.assertIn(f"both wheels of {__version__} work", self.step("start"))

    def test_bundles(self) -> None:
        """Both bundles are built from the wheel of the source archive, and have the ids of a clone's."""
        self.step("build")
        self.assertIn(f"the bundle of {__version__} works", self.step("bundles"))
        check = ["sha256sum", "--check", "SHA256SUMS"]
        built = set(subprocess.check_output(check, cwd=self.source / "dist/bundles", text=True).split(": OK\n")[:-1])
        self.assertEqual(built, {bundle(architecture=each).path.name for each in ARCHITECTURES})

    def test_image(self) -> None:
        """The step for the image writes to its container, and removes it. A failed build fails the step."""
        docker = self.folder / "docker"
        docker.write_text(DOCKER)
        docker.chmod(0o755)
        variables = {
            "PATH": f"{self.folder}:{Path(sys.executable).parent}:{os.defpath}",
            "RAFTKV_ADDRESSES": f"127.0.0.1:{free_port()}",
        }
        self.assertIn("the image raftkv:local works", self.step("image", "raftkv:local", **variables))
        self.assertRegex((self.folder / "calls").read_text(), r"^build\nrun\n(exec\n){2,}logs\nrm\n$")
        docker.write_text("#!/bin/sh\nexit 7\n")
        self.step("image", "raftkv:local", status=7, **variables)


class OldCloneTests(FunctionalTestCase):
    """A clone from which an older version was installed."""

    timeout = 300

    def test_removed_modules(self) -> None:
        """Neither distribution includes modules that the last installation has left in the folder ``build``."""
        clone = self.folder / "data"
        shutil.copytree(
            ROOT, clone, ignore=shutil.ignore_patterns(".*", "_trial_temp*", "data", "tests", "__pycache__")
        )
        for project in (clone, clone / "deploy" / "raftkv-client"):
            left = project / "build" / "lib" / "raftkv" / "outdated.py"
            left.parent.mkdir(parents=True, exist_ok=True)
            left.touch()
            subprocess.run([sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "."], cwd=project, check=True)
            with zipfile.ZipFile(next(project.glob("*.whl"))) as wheel:
                self.assertIn("raftkv/errors.py", wheel.namelist())
                self.assertNotIn("raftkv/outdated.py", wheel.namelist())
