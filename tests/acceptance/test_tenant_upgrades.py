"""The fields of tenants in a cluster that is upgraded and downgraded node by node."""

from __future__ import annotations

import subprocess

from tests.functional.processes import RAFTKV, environment
from tests.support.released.programs import MixedClusterTestCase

USER = "/v1/auth/users/app"


class MixedTests(MixedClusterTestCase):
    release = "0.3.0"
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


class WriteLimitTests(MixedClusterTestCase):
    release = "0.4.0"
    timeout = 400

    def test_beside_release(self) -> None:
        """The limits need all members and survive a snapshot. The release returns after their removal."""
        old, new, other = nodes = self.make_mixed_cluster()
        path, limits = "/v1/namespaces/shop", {"max_scan_keys": 1, "write_bytes_per_second": 100_000}
        document = new.control("PUT", path, {"max_keys": 10}).json

        def statuses_of_scans() -> list[int]:
            compare = {"prefix": "", "target": "version", "op": ">", "value": 0}
            scan = {"compare": [compare], "success": [{"op": "delete", "key": "none"}]}
            return [node.request("POST", "/ns/shop/v1/txn", scan).status for node in nodes]

        for key in "ab":
            self.assertEqual(new.control("POST", "/ns/shop/v1/increment", {"key": key}).status, 200)
        for leader in (old, new):
            self.make_leader(leader)
            self.assertEqual(other.control("PUT", path, document).status, 200)
            refusal = other.control("PUT", path, limits)
            self.assertEqual(refusal.json["error"]["message"], "feature level 7 is not supported by n1")
            self.assertEqual(statuses_of_scans(), [200] * 3)
        self.restart_with(old, None)

        self.wait_until(lambda: other.control("PUT", path, limits).status == 200, "the limits")
        self.assertEqual(other.control("POST", "/v1/snapshots").status, 200)
        self.restart_with(other, None)
        self.make_leader(other)
        self.assertEqual(statuses_of_scans(), [507] * 3)
        self.assertEqual(new.control("POST", "/v1/cluster/feature-level", {"level": 6}).status, 409)
        for words in ("namespace set shop --max-scan-keys 0 --write-bytes-per-second 0", "feature-level 6"):
            command = [*RAFTKV, *words.split(), "-a", "unix:control.sock"]
            subprocess.run(command, cwd=new.data_dir, env=environment(), capture_output=True, check=True)
        self.restart_with(old, self.release)
        self.make_leader(old)
        self.assertEqual(statuses_of_scans(), [200] * 3)
        self.assert_same_state(nodes)
