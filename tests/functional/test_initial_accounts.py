"""Clusters whose nodes have ``auth.initial``."""

import re
import shutil
from base64 import b64encode

from raftkv.access.passwords import hash_password
from tests.functional.canaries import PASSWORD
from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import ROOT


class InitialAccountsTests(ClusterTestCase):
    def test_founding(self) -> None:
        """The file of the manual closes a new cluster."""
        (example,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs" / "accounts.md").read_text(), re.DOTALL)
        path = self.folder.resolve() / "accounts.yaml"
        path.write_text(example.replace("$argon2id$…", hash_password(PASSWORD)))
        nodes = self.make_cluster(auth={"initial": str(path)})
        path.unlink()
        for node in nodes:
            self.assertEqual(node.set("kept", "no").status, 401)
            node.headers = {"Authorization": "Basic " + b64encode(f"alice:{PASSWORD}".encode()).decode()}
            self.assertEqual(node.request("POST", "/ns/shop/set", {"key": node.name, "value": "v"}).status, 200)
            self.assertEqual(node.request("POST", "/set", {"key": "kept", "value": "yes", "ttl": 600}).status, 200)
        leader = self.leader(nodes)
        follower = next(node for node in nodes if node is not leader)
        entries = follower.request("GET", "/v1/audit?namespace=shop").json["entries"]
        self.assertEqual(
            [(e["user"], e["address"], e["key"]) for e in entries], [("alice", "127.0.0.1", n.name) for n in nodes]
        )

    def test_cluster_with_data(self) -> None:
        """The file closes a cluster that has keys but no users."""
        (node,) = self.make_cluster(1)
        node.set("k", "secret")
        login = {"user": "alice", "password": PASSWORD}
        node.stop()
        path = self.folder.resolve() / "accounts.yaml"
        path.write_text(f"users: {{alice: {{roles: [admin], password_hash: '{hash_password(PASSWORD)}'}}}}")
        node.configure(auth={"initial": str(path)})
        node.start()
        self.wait_ready(node)
        self.assertEqual(node.request("GET", "/v1/kv/k").status, 401)
        self.assertEqual(node.request("POST", "/v1/auth/login", login).json["user"], "alice")

    def test_quota_without_value(self) -> None:
        """A quota without a value prevents the first start, but no restart of a node that has the accounts."""
        path = self.folder.resolve() / "accounts.yaml"
        path.write_text("users: {alice: {roles: [admin]}}\n")
        (node,) = self.make_cluster(1, auth={"initial": str(path)})
        node.stop()
        path.write_text(path.read_text() + "namespaces:\n  shop:\n    max_bytes:\n")
        node.start()
        self.wait_ready(node)
        node.stop()
        shutil.rmtree(node.data_dir)
        node.start()
        self.assertEqual(node.wait(), 1)
        self.assertIn("line 4: namespaces.shop: max_bytes: found no value", node.log())

    def test_login_without_users(self) -> None:
        """Nobody can log in to a cluster without users."""
        (node,) = self.make_cluster(1)
        self.assertEqual(node.request("POST", "/v1/auth/login", {"user": "alice", "password": PASSWORD}).status, 409)

    def test_opening(self) -> None:
        """A node with the setting refuses to open its cluster, and names the setting."""
        path = self.folder.resolve() / "accounts.yaml"
        path.write_text("users: {alice: {roles: [admin]}}")
        (node,) = self.make_cluster(1, auth={"initial": str(path)})
        self.assertIn(b"auth.initial", node.control("POST", "/v1/auth/open").body)
