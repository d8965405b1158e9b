"""Reserves and the quotas of feature level 4 in a cluster that is upgraded and downgraded node by node."""

from __future__ import annotations

import subprocess

from tests.functional.processes import RAFTKV, environment
from tests.support.released.programs import MixedClusterTestCase


class MixedTests(MixedClusterTestCase):
    """The first node runs the newest release."""

    release = "0.1.0"

    timeout = 300

    def test_beside_release(self) -> None:
        """Reserves need only a new leader. A quota needs all members, and the release returns after its removal."""
        old, new, other = nodes = self.make_mixed_cluster(limits={"maxLeases": 10})
        self.make_leader(new)
        for number in range(10):
            self.assertEqual(old.request("PUT", f"/v1/kv/{number}?ttl=600", b"v").status, 200)
        for path, status in (("/v1/kv/new?ttl=600", 429), ("/v1/kv/0?ttl=600", 200)):
            self.assertEqual(old.request("PUT", path, b"v").status, status)
        self.assertEqual(old.request("POST", "/v1/locks/job", {"ttl": 600}).status, 200)
        self.assertEqual(new.status()["feature_level"], 0)

        document = new.control("PUT", "/v1/namespaces/team", {}).json
        for leader in (old, new):
            self.make_leader(leader)
            self.assertEqual(other.control("PUT", "/v1/namespaces/team", document).status, 200)
            refusal = other.control("PUT", "/v1/namespaces/team", {"max_locks": 1})
            self.assertEqual(refusal.json["error"]["message"], "feature level 4 is not supported by n1")
        self.assert_same_state(nodes)

        self.restart_with(old, None)
        self.wait_until(lambda: new.control("PUT", "/v1/namespaces/team", {"max_leases": 1}).status == 200, "a quota")
        self.assertEqual(old.request("PUT", "/ns/team/v1/kv/a?ttl=600", b"v").status, 200)
        self.assertEqual(old.request("POST", "/ns/team/v1/leases", {"ttl": 600}).status, 507)
        self.assertEqual(new.control("POST", "/v1/cluster/feature-level", {"level": 2}).status, 409)
        self.assertEqual(new.control("PUT", "/v1/namespaces/team", {"max_leases": None}).status, 200)
        command = [*RAFTKV, "feature-level", "2", "-a", f"unix:data/{new.name}/control.sock"]
        subprocess.run(command, cwd=self.folder, env=environment(), capture_output=True, check=True)
        self.restart_with(old, "0.1.0")
        self.assert_same_state(nodes)

    def test_key_of_administrator(self) -> None:
        """The record of such a key needs no higher level, survives a restart, and the release reads its snapshot."""
        old, new, other = nodes = self.make_mixed_cluster()
        self.make_leader(new)
        grants = [{"prefix": "app/", "rights": ["write"]}]
        new.control("PUT", "/v1/auth/roles/app", {"grants": grants})
        new.control("PUT", "/v1/auth/users/ann", {"roles": ["all"]})
        token = new.control("POST", "/v1/auth/tokens", {"user": "ann"}).json["token"]
        as_ann = {"Authorization": f"Bearer {token}"}
        lease = new.request("POST", "/v1/leases", {"ttl": 600}, headers=as_ann).json["lease"]
        self.assertEqual(new.control("PUT", f"/v1/kv/admin/k?lease={lease}", b"v").status, 200)
        self.assertEqual(new.control("PUT", "/v1/auth/users/ann", {"roles": ["app"]}).status, 200)
        revision = new.request("PUT", "/v1/kv/later", b"v").json["revision"]
        self.assertEqual(new.control("POST", "/v1/compact", {"revision": revision}).status, 200)
        self.assert_same_state(nodes)
        for node, program in ((new, None), (other, "0.1.0")):
            self.assertEqual(node.control("POST", "/v1/snapshots").status, 200)
            self.restart_with(node, program)
        for leader in (old, new):
            self.make_leader(leader)
            self.assertEqual(leader.request("POST", f"/v1/leases/{lease}/keepalive", headers=as_ann).status, 200)
        self.assertEqual(new.request("DELETE", f"/v1/leases/{lease}", headers=as_ann).status, 403)
        self.assertEqual(new.status()["feature_level"], 2)
        self.assert_same_state(nodes)
