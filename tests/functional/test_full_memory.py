"""A real node whose data reaches its memory limit."""

import os
import sys

from tests.functional.commands import run_here
from tests.functional.processes import FunctionalTestCase
from tests.tools.rehearsal.machine import memory_bytes

LIMIT_BYTES = 128 * 1024 * 1024


class FullMemoryTests(FunctionalTestCase):
    if sys.platform != "linux":
        skip = "the protection needs Linux"

    def test_refuses_and_resumes(self) -> None:
        """The node refuses puts between 70 % and its limit, the doctor says why, and the manual's way out works."""
        node = self.make_node(limits={"maxMemoryBytes": LIMIT_BYTES}, logSegmentBytes="4MiB", diskReserve="8MiB")
        node.start()
        self.wait_ready(node)
        value = os.urandom(500_000)
        self.assertIn(507, (node.request("PUT", f"/v1/kv/big/{each}", value, limit=60).status for each in range(250)))
        self.assertTrue(0.65 * LIMIT_BYTES < memory_bytes(node.process.pid) < LIMIT_BYTES)
        self.assertRegex(run_here(self.folder, "doctor", "-a", node.url).stdout, r"n1 \d+ of 128 MiB; full at 92 MiB")
        for command in ("delete --prefix big/", "compact --keep 1"):
            self.assertEqual(run_here(self.folder, *command.split(), "-a", node.url).returncode, 0)
        self.wait_until(lambda: node.request("PUT", "/v1/kv/k", value, limit=60).status == 200, "a put")
