"""The field ``etcd_namespace`` in a cluster that is upgraded and downgraded node by node."""

from __future__ import annotations

import subprocess

from tests.functional.processes import RAFTKV, environment
from tests.support.released.programs import MixedClusterTestCase

USER = "/v1/auth/users/app"


class MixedTests(MixedClusterTestCase):
    release = "d4a9355"
    timeout = 400

    def test_beside_release(self) -> None:
        """The field needs all members and survives a snapshot. The release returns after its removal."""
        old, new, other = nodes = self.make_mixed_cluster()
        document = new.control("PUT", USER, {"roles": ["admin"]}).json
        token = new.control("POST", "/v1/auth/tokens", {"user": "app"}).json["token"]
        new.control("PUT", "/v1/namespaces/shop", {})
        new.control("POST", "/v1/auth/close", {"plaintext": True})
        for node in nodes:
            node.headers = {"Authorization": f"Bearer {token}"}

        def assert_writes_reach(namespace: str) -> None:
            for node in nodes:
                self.assertEqual(node.request("POST", "/v3/kv/put", {"key": "aw=="}).status, 200)
                self.assertTrue(node.control("DELETE", f"/ns/{namespace}/v1/kv/k").json["deleted"])
            self.assert_same_state(nodes)

        for leader in (old, new):
            self.make_leader(leader)
            self.assertEqual(other.control("PUT", USER, document).status, 200)
            refusal = other.control("PUT", USER, {"etcd_namespace": "shop"})
            self.assertEqual(refusal.json["error"]["message"], "feature level 6 is not supported by n1")
            assert_writes_reach("default")
        self.restart_with(old, None)
        self.assertEqual(new.control("GET", "/v1/status").json["feature_level"], 2)

        self.wait_until(lambda: other.control("PUT", USER, {"etcd_namespace": "shop"}).status == 200, "the field")
        self.assertEqual(other.control("POST", "/v1/snapshots").status, 200)
        self.restart_with(other, None)
        assert_writes_reach("shop")
        self.assertEqual(new.control("POST", "/v1/cluster/feature-level", {"level": 5}).status, 409)
        for words in ("user set app --etcd-namespace default", "feature-level 5"):
            command = [*RAFTKV, *words.split(), "-a", new.url]
            subprocess.run(
                command, cwd=self.folder, env=environment({"RAFTKV_TOKEN": token}), capture_output=True, check=True
            )
        self.restart_with(old, self.release)
        self.make_leader(old)
        assert_writes_reach("default")
