"""Real nodes that grow, meet other clusters, and get the id of their history beside a release."""

from __future__ import annotations

import shutil

from tests.functional.processes import Node
from tests.support.released.programs import MixedClusterTestCase, released_program


def history_of(node: Node) -> str | None:
    """Return the id that a client without credentials sees."""
    return node.request("GET", "/health/live").headers.get("x-raft-history")


class HistoryTests(MixedClusterTestCase):
    def test_released_survivor(self) -> None:
        """A released founder refuses a later member of a second history, and so it does after its upgrade."""
        # A node that asks the others only after their first election is no founder.
        kept, *lost = self.make_mixed_cluster(released=1, foundingNeedsAllPeers=True, electionTimeout=5)
        self.wait_logged(kept, "n1 founds cluster")
        self.assertEqual(kept.set("k", "old").status, 200)
        kept.kill()
        for node in lost:
            node.kill()
            shutil.rmtree(node.data_dir)
            node.configure(raft={**node.settings["raft"], "foundingNeedsAllPeers": False})
        later = self.make_node("n4", join=[lost[0].settings["rpcAddr"]])
        for node in (*lost, later):
            node.start()
        self.wait_ready(*lost, later)
        self.make_leader(later)
        for program in (released_program(), None):
            kept.start(first_path=program)
            for node in (kept, later):
                self.wait_until(lambda node=node: "other_history" in (node.status() or {}).get("alarms", ()), "alarms")
            self.assertEqual((kept.status()["leader"], history_of(kept)), (None, None))
            kept.stop()
