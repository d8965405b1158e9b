"""A cluster that is founded with ``auth.initial``, and later returns to a released program without accounts."""

from __future__ import annotations

import re
from base64 import b64encode

from raftkv.access.passwords import hash_password
from tests.functional.canaries import PASSWORD
from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.processes import ROOT
from tests.support.released.programs import released_program


class InitialAccountsTests(ClusterTestCase):
    def test_founding_and_downgrade(self) -> None:
        """The file of the manual closes a new cluster. Without accounts, a released program reads its data again."""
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

        def lower() -> int:
            return follower.control("POST", "/v1/cluster/feature-level", {"level": 0}).status

        self.assertEqual((lower(), follower.control("POST", "/v1/auth/open").status), (409, 200))
        for removed in ("auth/users/alice", "auth/roles/app", "namespaces/shop?force=true"):
            self.assertEqual(follower.control("DELETE", f"/v1/{removed}").status, 200)
        self.wait_until(lambda: lower() == 200, "the namespace to be freed")
        self.assertEqual(follower.control("POST", "/v1/snapshots").status, 200)
        follower.stop()
        follower.configure(auth=None)
        follower.start(first_path=released_program("0.1.0-early"))
        self.wait_ready(follower, limit_seconds=120)
        self.assertEqual(follower.request("GET", "/get?key=kept").json["value"], "yes")
        self.assertEqual(follower.request("DELETE", "/v1/kv/kept").status, 200)
        self.assert_same_state(nodes)
