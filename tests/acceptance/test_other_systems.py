"""The source uses only what the standard library has on macOS and, in the clients, on Windows."""

import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests.functional.processes import ROOT


class TypeTests(SynchronousTestCase):
    """mypy knows which calls each system has."""

    def check(self, platform: str, *folders: str) -> None:
        """Check folders, but not the modules that they import only for types."""
        command = [sys.executable, "-m", "mypy", "--platform", platform, "--follow-imports=silent", *folders]
        command += ["--cache-dir", f".mypy_cache/{platform}"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=900, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_macos(self) -> None:
        """The whole package passes for macOS."""
        self.check("darwin", "raftkv")

    def test_windows(self) -> None:
        """The clients pass for Windows."""
        self.check("win32", "raftkv/client", "raftkv/common/discovery")
