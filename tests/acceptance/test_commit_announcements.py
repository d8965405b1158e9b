"""Real nodes that withhold commit indexes, beside the last release that does not."""

import time

from tests.support.released.programs import MixedClusterTestCase

ONLY_NODES = True


class ReleaseTests(MixedClusterTestCase):
    def test_both_roles(self) -> None:
        """Whichever program leads, idle followers apply a write, keep their connections, and serve a first request."""
        old, new, _ = nodes = self.make_mixed_cluster()
        for leader in (old, new):
            self.make_leader(leader)
            term = leader.status()["term"]
            time.sleep(3)  # until no request is recent
            self.assertEqual(leader.set("k", leader.name).status, 200)
            index = leader.status()["commit_index"]
            self.wait_until(
                lambda index=index: all(node.status()["applied_index"] >= index for node in nodes), "the commit"
            )
            self.assertEqual([node.get("k") for node in nodes], [leader.name] * 3)
            self.assertEqual([node.status()["term"] for node in nodes], [term] * 3)
        for node in nodes:
            self.assertNotIn("closed the connection of", node.log())
