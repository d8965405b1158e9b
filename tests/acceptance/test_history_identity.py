"""A real node meets a second history of its cluster, before and after its upgrade."""

import shutil

from tests.support.released.programs import MixedClusterTestCase, released_program

ONLY_NODES = True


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
            self.assertIsNone(kept.status()["leader"])
            kept.stop()
