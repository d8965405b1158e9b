"""Recovery from the loss of a majority: the survivor becomes a new cluster, and the old members cannot rejoin."""

import json
import subprocess

from tests import marks
from tests.functional.cluster_test_case import ClusterTestCase
from tests.functional.commands import run_here
from tests.functional.load import Load
from tests.functional.processes import sleep


class RecoverTests(ClusterTestCase):
    """``raftkv recover --force-new-cluster``."""

    def recover(self, name: str) -> subprocess.CompletedProcess[str]:
        """Run the command on a node's directory."""
        arguments = [f"data/{name}", "--force-new-cluster", "--node-id", name, "--yes", "--json"]
        return run_here(self.folder, "recover", *arguments)

    @marks.more_variants
    def test_lagging_survivor(self) -> None:
        """No token, lease or revision of the lost writes is used again, and a deposed holder stays deposed."""
        survivor, other, third = nodes = self.make_cluster()
        deposed = other.request("POST", "/v1/locks/passed", {"ttl": 600}).json
        kept = other.request("PUT", "/v1/kv/kept", b"1").json["revision"]
        self.assert_same_state(nodes)
        survivor.kill()
        self.wait_until(lambda: other.request("DELETE", "/v1/locks/passed?force=true").status == 200, "a leader")
        lost = other.request("POST", "/v1/locks/job", {"ttl": 600}).json
        revision = other.request("PUT", "/v1/kv/a", b"lost").json["revision"]
        other.kill()
        third.kill()
        self.assertEqual(self.recover(survivor.name).returncode, 0)
        survivor.start()
        self.wait_ready(survivor)
        ask = survivor.request
        new = self.wait_until(
            lambda: (got := ask("POST", "/v1/locks/job", {"ttl": 600})).status == 200 and got.json, "it"
        )
        self.assertGreater(new["token"], lost["token"])
        self.assertGreater(new["lease"], lost["lease"])
        self.assertGreater(ask("PUT", "/v1/kv/a", b"new").json["revision"], revision)
        for old in (deposed, lost):
            self.assertEqual(ask("POST", f"/v1/leases/{old['lease']}/keepalive").status, 404)
            self.assertEqual(ask("PUT", "/v1/kv/b", headers={"X-Lock": f"{old['name']}={old['token']}"}).status, 412)
        self.assertEqual(ask("POST", "/v1/locks/passed", {}).status, 409)
        self.assertEqual(ask("PUT", "/v1/kv/a", headers={"If-Match": f'"{revision}"'}).status, 412)
        self.assertEqual(ask("PUT", "/v1/kv/kept", headers={"If-Match": f'"{kept}"'}).status, 200)
        self.assertIn(b"compacted", ask("GET", f"/v1/watch?key=a&from_revision={revision + 1}").body)

    async def test_two_of_three_are_gone(self) -> None:
        """The third serves all acknowledged writes and takes new ones; an old node is refused by it."""
        nodes = self.make_cluster()
        load = Load(nodes)
        await load.wait_for_writes()
        await load.stop()
        self.assert_same_state(nodes)
        survivor, *lost = nodes
        for node in lost:
            node.kill()
        refused = self.recover(survivor.name)
        self.assertEqual(refused.returncode, 1)
        self.assertIn("is in use by", refused.stderr)
        self.assertEqual(len(refused.stderr.splitlines()), 1, refused.stderr)
        survivor.kill()
        done = self.recover(survivor.name)
        self.assertEqual(done.returncode, 0, done.stderr)
        identity = json.loads(done.stdout)
        survivor.start()
        self.wait_ready(survivor)
        await self.verify(survivor, load)
        self.assertEqual(survivor.status()["cluster_id"], identity["cluster_id"])
        self.assertEqual(survivor.set("after", "1").status, 200)
        term = survivor.status()["term"]
        old = lost[0]
        old.start()
        self.wait_until(lambda: identity["cluster_id"] in old.log() + survivor.log(), "the old node to be refused")
        await sleep(2)
        self.assertIsNone(old.status()["leader"])
        status = survivor.status()
        self.assertEqual((status["term"], status["role"]), (term, "leader"))
        self.assertEqual([m["id"] for m in survivor.request("GET", "/v1/cluster").json["members"]], [survivor.name])
