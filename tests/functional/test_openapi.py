"""Schemathesis, which generates requests from ``/openapi.json``, against a real node."""

import os
import subprocess
import sys
from pathlib import Path

from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.processes import require_package

#: Not tested: new members would be contacted at generated addresses, and watches do not end.
_EXCLUDED = "^/v1/cluster/members$|^/v1/watch$|/observe$"


class OpenApiTests(ClosedNodeTestCase):
    """The description of the HTTP API.

    :cvar phases: those of Schemathesis; the acceptance tests add another one.
    :cvar min_audit_entries: fewer would mean that these phases have changed almost nothing.
    """

    phases = "fuzzing"
    min_audit_entries = 20

    def test_conforms(self) -> None:
        """A node answers an administrator's generated requests, valid and invalid ones, as its description says."""
        require_package("schemathesis")
        # No lease ends during the test, and no request waits for a lock: the next requests depend on the responses.
        node = self.closed_node(limits={"minLeaseTTL": 3600, "maxLockWait": 0.1})
        self.certs.add_user("alice")  # unlike a token or password, a certificate survives the generated requests
        certificate = self.certs.user_path("alice")
        done = subprocess.run(
            [
                *(sys.executable, "-m", "schemathesis.cli"),
                *("--config-file", Path(__file__).with_name("schemathesis.toml")),
                *("run", f"{node.url}/openapi.json", "--phases", self.phases, "--max-examples", "10"),
                # With more threads, the order of the requests varies.
                *("--seed", "1", "--workers", "1", "--no-shrink", "--request-timeout", "20"),
                *("--exclude-path-regex", _EXCLUDED, "--warnings", "off", "--continue-on-failure"),
                *("--tls-verify", self.certs.authority_path, "--request-cert", certificate),
                *("--request-cert-key", certificate.with_suffix(".key")),
            ],
            cwd=self.folder,
            env={**os.environ, "PYTHONHASHSEED": "0"},
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        self.assertEqual(done.returncode, 0, done.stdout[-20_000:] + done.stderr)
        self.assertEqual(self.administer("GET", "/v1/status")["alarms"], [])
        alice = self.administer("GET", "/v1/auth/users/alice")
        self.assertEqual((alice["roles"], alice["disabled"]), (["admin"], False), "later requests were only refused")
        self.assertGreater(len(self.administer("GET", "/v1/audit?user=alice")["entries"]), self.min_audit_entries)
