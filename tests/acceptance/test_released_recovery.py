"""``raftkv recover`` with the data and the nodes of the last release."""

from __future__ import annotations

import shutil

from tests.functional.commands import run_here
from tests.support.released.programs import MixedClusterTestCase, released_program


class RecoveryTests(MixedClusterTestCase):
    """The directory of a node of the release, with a held lock."""

    def test_release_continues(self) -> None:
        """The release starts with the recovered directory, and a node of this program joins it, and the reverse."""
        old, new = self.make_mixed_cluster(released=1, size=2)
        held = old.request("POST", "/v1/elections/e", {"ttl": 600, "value": "x"}).json
        for survivor, other in ((old, new), (new, old)):
            self.assert_same_state([old, new])
            old.kill()
            new.kill()
            arguments = (f"data/{survivor.name}", "--force-new-cluster", "--node-id", survivor.name, "--yes")
            done = run_here(self.folder, "recover", *arguments)
            self.assertEqual(done.returncode, 0, done.stderr)
            shutil.rmtree(other.data_dir)
            raft = {key: value for key, value in other.settings["raft"].items() if key != "peers"}
            other.configure(raft={**raft, "join": [survivor.settings["rpcAddr"]]})
            for node in (survivor, other):
                node.start(first_path=released_program() if node is old else None)
                self.wait_ready(node, limit_seconds=90)
            blocked = other.request("GET", "/v1/elections/e").json["leader"]
            self.assertGreater(blocked["token"], held["token"])
            self.assertEqual(blocked["value"], "x")  # the election's key stays until the block ends
            held = blocked
