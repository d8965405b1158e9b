"""The base class of tests that run an unpacked bundle."""

import os
import subprocess
from pathlib import Path

from raftkv.cli.bundle import Bundle
from tests.functional.processes import PATIENCE_SECONDS, FunctionalTestCase, Node
from tests.support.bundles import unpack

#: Loads each compiled module of a bundle, and prints the libraries that were loaded.
LOAD_ALL = """
import ctypes, pathlib, sys
for folder in map(pathlib.Path, sys.path[-2:]):
    for path in folder.rglob("*.so"):
        ctypes.CDLL(path)
print(*{line.split(maxsplit=5)[-1] for line in open("/proc/self/maps") if ".so" in line}, sep="", end="")
"""
GLIBC_LIBRARY = r"/(ld|lib(c|m|dl|rt|util|pthread))[-.][^/]*$"


class BundleTestCase(FunctionalTestCase):
    timeout = 900

    def unpack(self, built: Bundle) -> Path:
        """Unpack a bundle for this test."""
        return unpack(built, self.folder / "data/a bundle")  # that folder is deleted after the nodes have ended

    def bare(self, *variables: str) -> tuple[str, ...]:
        """Return a wrapper that hides this checkout and its environment."""
        return ("env", "-i", f"PATH={os.defpath}", f"HOME={self.folder}", *variables)

    def output(self, *command: str | Path, limit_seconds: float = PATIENCE_SECONDS) -> str:
        """Run a command in the test's folder, and return its output. It must succeed."""
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=limit_seconds)
        self.assertEqual(done.returncode, 0, done.stdout[-5000:] + done.stderr[-5000:])
        return done.stdout

    def start(self, node: Node, *twistd: str | Path, limit_seconds: float = PATIENCE_SECONDS) -> None:
        """Start a node with a command for twistd, and check that it serves a write."""
        node.command = (*self.bare(), *map(str, twistd), "-n", "--pidfile=", "raftkv", "--config", node.path.name)
        node.start()
        self.wait_ready(node, limit_seconds=limit_seconds)
        self.assertEqual(node.set("greeting", "hello").status, 200)
        self.assertEqual(node.get("greeting"), "hello")

    def libraries_of_worker(self, node: Node) -> str:
        """Wait for a node's HTTP worker, and return its memory map."""

        def find() -> str | None:
            for pid in Path(f"/proc/{node.process.pid}/task/{node.process.pid}/children").read_text().split():
                if "raftkv.daemon.workers" in Path(f"/proc/{pid}/cmdline").read_text():
                    maps = Path(f"/proc/{pid}/maps").read_text()
                    return maps if "msgspec" in maps else None
            return None

        return self.wait_until(find, "a worker")
