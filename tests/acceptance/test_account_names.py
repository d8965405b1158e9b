"""Names of feature level 5 in a cluster that is upgraded and downgraded node by node."""

from __future__ import annotations

import subprocess

from tests.functional.processes import RAFTKV, environment
from tests.support.released.programs import MixedClusterTestCase

USER = "/v1/auth/users/system:Apiserver"


class MixedTests(MixedClusterTestCase):
    release = "0.2.0"
    timeout = 300

    def test_beside_release(self) -> None:
        """Such a name needs all members. The release returns after its removal, with the name in its audit trail."""
        old, new, other = nodes = self.make_mixed_cluster()
        for leader in (old, new):
            self.make_leader(leader)
            self.assertEqual(other.control("PUT", f"/v1/auth/users/{leader.name}", {}).status, 200)
            refusal = other.control("PUT", USER, {})
            self.assertEqual(refusal.json["error"]["message"], "feature level 5 is not supported by n1")
        self.restart_with(old, None)
        self.assertEqual(new.status()["feature_level"], 2)

        self.wait_until(lambda: other.control("PUT", USER, {}).status == 200, "the user")
        self.assertEqual(new.control("POST", "/v1/cluster/feature-level", {"level": 4}).status, 409)
        self.assertEqual(new.control("DELETE", USER).status, 200)
        command = [*RAFTKV, "feature-level", "4", "-a", f"unix:data/{new.name}/control.sock"]
        subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, check=True)
        self.restart_with(old, self.release)
        self.make_leader(old)
        self.assertIn(b"system:Apiserver", old.control("GET", "/v1/audit").body)
        self.assert_same_state(nodes)
