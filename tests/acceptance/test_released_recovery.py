"""``raftkv recover`` with the data and the nodes of the last release."""

import shutil
import subprocess

from tests.functional.processes import RAFTKV, environment
from tests.support.released.programs import MixedClusterTestCase, released_program


class RecoveryTests(MixedClusterTestCase):
    """The directory of a node of the release, with a held lock."""

    def test_recovered_by_each(self) -> None:
        """This program joins a cluster that the release has recovered, and then recovers the release's directory."""
        old, new = self.make_mixed_cluster(released=1, size=2)
        held = old.request("POST", "/v1/elections/e", {"ttl": 600, "value": "x"}).json
        for program in (released_program(), None):
            self.assert_same_state([old, new])
            old.kill()
            new.kill()
            command = (*RAFTKV, "recover", f"data/{old.name}", "--force-new-cluster", "--node-id", old.name, "--yes")
            variables = environment(first_path=program)
            done = subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True)
            self.assertEqual(done.returncode, 0, done.stderr)
            shutil.rmtree(new.data_dir)
            raft = {key: value for key, value in new.settings["raft"].items() if key != "peers"}
            new.configure(raft={**raft, "join": [old.settings["rpcAddr"]]})
            for node in (old, new):
                node.start(first_path=program if node is old else None)
                self.wait_ready(node, limit_seconds=90)
            blocked = new.request("GET", "/v1/elections/e").json["leader"]
            self.assertGreater(blocked["token"], held["token"])
            self.assertEqual(blocked["value"], "x")  # the election's key stays until the block ends
            held = blocked
