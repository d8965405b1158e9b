"""A node for ``greenprograms``."""

import re
import subprocess
import sys

from tests.functional.processes import FunctionalTestCase, environment, require_package

CHECKS = ["calls", "waits", "renewal", "timeout", "interruption", "streams", "native_thread", "fork"]


class GreenTestCase(FunctionalTestCase):
    """Runs the program beside a node."""

    def setUp(self) -> None:
        super().setUp()
        self.node = self.make_node()
        self.node.start()
        self.wait_ready(self.node)
        self.variables = {"RAFTKV_URL": self.node.url}

    def check_program(self, library: str, when: str) -> None:
        """All checks of the program pass, and it ends without an error."""
        require_package(library)
        command = [sys.executable, "-m", "tests.functional.greenprograms", library, when]
        try:
            done = subprocess.run(
                command, env=environment(self.variables), capture_output=True, text=True, timeout=60, check=False
            )
        except subprocess.TimeoutExpired as frozen:
            self.fail(f"{library}, patched {when}: frozen after {frozen.stdout!r}")
        # eventlet misses one lock of the module threading, in any program. A lock of ours would raise the number.
        errors = re.sub(r"^1 RLock\(s\) were not greened.*\n", "", done.stderr)
        self.assertEqual((errors, done.stdout.split(), done.returncode), ("", CHECKS, 0), f"{library}, patched {when}")
