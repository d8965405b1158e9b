"""The lowest and the newest versions that ``setup.cfg`` allows, installed and run."""

import configparser
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SkipTest, TestCase

from tests.functional.processes import ROOT, environment

SUITE = (
    "tests.unit.test_tap",
    "tests.unit.daemon",
    "tests.unit.cli.test_cluster_command",
    "tests.unit.client.test_kvclient",
    "tests.unit.client.test_native",
    "tests.unit.client.test_http_transport",
    "tests.unit.persistence.test_segmented_log",
    "tests.unit.protocols.test_rpc",
    "tests.unit.snapshot",
    "tests.unit.transport",
    "tests.unit.access.test_logins",
    "tests.unit.web.test_etcd_gateway",
    "tests.unit.etcd.test_etcd_services",
    "tests.unit.common.discovery",
    "tests.unit.web.test_cluster_routes",
    "tests.unit.web.test_http_connection",
    "tests.functional.test_start_and_stop.StopTests.test_signals",
    "tests.functional.test_start_and_stop.DaemonTests.test_daemon",
    "tests.functional.test_keyvalue",
)


def requirements() -> list[str]:
    """Return ``name>=version`` for each library that the product needs."""
    settings = configparser.RawConfigParser()
    settings.read(ROOT / "setup.cfg")
    return settings["options"]["install_requires"].split()


class VersionRangeTests(TestCase):
    """An environment of its own."""

    timeout = 900

    def run_here(self, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command in the root of the repository."""
        return subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, text=True, check=False)

    def test_lowest(self) -> None:
        """A short suite passes with the lowest versions."""
        self.run_suite([line.replace(">=", "==") for line in requirements()])

    def test_newest(self) -> None:
        """A short suite passes with the newest versions, which pip installs without ``constraints.txt``."""
        self.run_suite(requirements())

    def run_suite(self, libraries: list[str]) -> None:
        folder = Path(self.mktemp()).resolve()
        made = self.run_here(sys.executable, "-m", "venv", str(folder))
        self.assertEqual(made.returncode, 0, made.stderr)
        python = str(folder / "bin" / "python")
        pip = (python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        installed = self.run_here(*pip, *libraries, "h11")  # for the fake nodes
        if "Could not find a version" in installed.stderr or "ConnectionError" in installed.stderr:
            raise SkipTest(f"no package index can be reached: {installed.stderr}")
        self.assertEqual(installed.returncode, 0, installed.stderr)
        done = self.run_here(python, "-m", "twisted.trial", f"--temp-directory={folder}/trial", *SUITE)
        self.assertEqual(done.returncode, 0, done.stdout[-10_000:] + done.stderr[-1000:])
