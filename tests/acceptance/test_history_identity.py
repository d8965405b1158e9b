"""Real nodes that grow, meet other clusters, and get the id of their history beside a release."""

from __future__ import annotations

import json
import shutil

from tests.functional.commands import CommandTestCase
from tests.functional.processes import Node, free_port
from tests.support.released.programs import MixedClusterTestCase, released_program


def history_of(node: Node) -> str | None:
    """Return the id that a client without credentials sees."""
    return node.request("GET", "/health/live").headers.get("x-raft-history")


class HistoryTests(MixedClusterTestCase, CommandTestCase):
    release = "0.2.0"

    def agreed(self, *nodes: Node) -> str:
        return self.wait_until(lambda: len(ids := set(map(history_of, nodes))) == 1 and ids.pop(), "one id")

    def test_upgrade_and_back(self) -> None:
        """A released cluster gets one id without a new level, and keeps it under a released leader and afterwards."""
        a, b, c = nodes = self.make_mixed_cluster(released=3)
        self.restart_with(a, None)
        self.make_leader(a)
        self.assertEqual((c.set("k", "1").status, history_of(a)), (200, None))
        self.restart_with(b, None)
        self.make_leader(a)
        first = self.agreed(a, b)
        self.restart_with(a, "0.2.0")
        self.make_leader(a)
        self.restart_with(c, None)
        self.assertEqual(c.set("k", "2").status, 200)
        self.restart_with(a, None)
        self.assertEqual(self.agreed(*nodes), first)
        self.assert_same_state(nodes)
        found = [(each["history_id"], each["feature_level"], each["alarms"]) for each in map(Node.status, nodes)]
        self.assertEqual(found, [(first, 0, [])] * 3)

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
        for program in (released_program("0.2.0"), None):
            kept.start(first_path=program)
            for node in (kept, later):
                self.wait_until(lambda node=node: "other_history" in (node.status() or {}).get("alarms", ()), "alarms")
            self.assertEqual((kept.status()["leader"], history_of(kept)), (None, None))
            kept.stop()

    def test_released_node_grows(self) -> None:
        """New nodes wait beside a released single node, and join after the advised restart; with TLS and workers."""
        first = self.make_node("n1", tls=True)
        first.start(first_path=released_program("0.2.0"))
        self.wait_ready(first)
        self.assertEqual(first.set("k", "old").status, 200)
        ports = {"n1": first.raft_port, "n2": free_port(), "n3": free_port()}
        peers = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        others = [self.make_node(name, peers=peers, tls=True, engine="lmdb") for name in ("n2", "n3")]
        others[0].configure(httpWorkers=1)
        for node in others:
            node.start()
            self.wait_until(lambda node=node: "restart n1 with the same raft.peers" in node.log(), "the advice")
        options = f"--ca {self.certs.authority_path} -a {','.join(node.url for node in self.nodes)}"
        self.assertRegex(self.call(f"doctor {options}", status=1), r"n3 at .* has not found .*\n.*-> restart n1 with")
        first.configure(raft={**first.settings["raft"], "peers": peers})
        self.restart_with(first, None)
        self.wait_ready(*self.nodes)
        self.agreed(*self.nodes)
        self.assertEqual([node.get("k") for node in others], ["old"] * 2)
        self.assertNotIn("problems", json.loads(self.call(f"status --json {options}")))
