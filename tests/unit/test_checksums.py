"""Which library computes checksums."""

from __future__ import annotations

import os
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from raftkv import checksums

SCRIPT = """
import sys
for name in {missing}:
    sys.modules[name] = None
from raftkv import checksums
print(checksums.IS_FAST, checksums.value(b"123456789"), checksums.extend(checksums.value(b"1234"), b"56789"))
"""
EXPECTED = 0xE3069283  #: of 123456789, as in RFC 3720


class ChecksumTests(SynchronousTestCase):
    """CRC-32C."""

    def run_without(self, *missing: str) -> str:
        """Return what a process finds that lacks these modules."""
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        command = [sys.executable, "-c", SCRIPT.format(missing=missing)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment, check=True)
        self.assertEqual(done.stderr, "")
        return done.stdout.strip()

    def test_value(self) -> None:
        """The checksums are those of the standard, and are computed in C."""
        self.assertEqual(checksums.value(b"123456789"), EXPECTED)
        self.assertEqual(checksums.extend(checksums.value(b"1234"), b"56789"), EXPECTED)
        self.assertTrue(checksums.IS_FAST)

    def test_without_c_library(self) -> None:
        """Another library takes the place of google-crc32c without its C part; without either it is slow."""
        self.assertEqual(self.run_without("google_crc32c.cext"), f"True {EXPECTED} {EXPECTED}")
        self.assertEqual(self.run_without("google_crc32c.cext", "crc32c"), f"False {EXPECTED} {EXPECTED}")
