"""A node whose state differs from the others' stops serving, fetches the leader's state, and serves again."""

import time

from tests import marks
from tests.functional.processes import FunctionalTestCase, Node, free_port

INTERVAL = 64

#: What Python runs first in each of the nodes: the product has no switch for this. Where a file of the node's name is
#: found beside its configuration, the next entry that is applied brings a key that nobody wrote, once.
SITECUSTOMIZE = f"""
import os, sys

import raftkv.server.state.quarantine

raftkv.server.state.quarantine.DIGEST_INTERVAL = {INTERVAL}  # before anybody takes it over

from raftkv.kvstore import store
from tests.simulator.corruption import put_stray_key

name = sys.orig_argv[-1].removesuffix(".yaml")
apply = store.Store.begin


def apply_wrongly(self, index, payload, step_keys, **options):
    results = apply(self, index, payload, step_keys, **options)
    if os.path.exists(name + ".corrupt"):
        os.remove(name + ".corrupt")
        put_stray_key(self, b"wrong")
    return results


store.Store.begin = apply_wrongly
"""


class DivergenceTests(FunctionalTestCase):
    """Clusters of three nodes."""

    def setUp(self) -> None:
        super().setUp()
        site = self.folder / "site"
        site.mkdir()
        (site / "sitecustomize.py").write_text(SITECUSTOMIZE)
        self.site = str(site)

    def make_corruptible_cluster(self) -> list[Node]:
        """Start a cluster whose states the test can change."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        nodes = [self.make_node(name, peers=peers) for name in peers]
        for node in nodes:
            node.start(first_path=self.site)
        self.wait_ready(*nodes)
        return nodes

    def corrupt(self, node: Node) -> None:
        """Make the next entry change a node's state incorrectly."""
        (self.folder / f"{node.name}.corrupt").touch()

    def write_until_compared(self, node: Node) -> None:
        """Write until every node has compared its state."""
        written = 0
        while written < INTERVAL + 5:
            answer = node.set(f"k{written % 9}", str(written))
            written += answer.status == 200
            if answer.status != 200:  # a leader that is found out stops serving with some of it under way
                self.assertEqual(answer.status, 503, answer.body)
                time.sleep(0.01)

    def wait_until_repaired(self, wrong: Node, nodes: list[Node]) -> None:
        """Wait until a node has noticed the difference, fetched the correct state, and serves it."""
        self.wait_until(lambda: "differs from that of the majority" in wrong.log(), "the alarm")
        self.wait_until(lambda: "it serves again" in wrong.log(), "the end of the alarm")
        self.wait_ready(*nodes)
        metrics = wrong.request("GET", "/metrics").body.decode()
        self.assertIn("raftkv_states_diverged_total 1.0", metrics)
        self.assertIn('raftkv_alarm{alarm="fenced"} 0.0', metrics)
        self.assertIsNone(wrong.get("stray%20wrong"))

        def agree() -> bool:
            statuses = [node.status() for node in nodes]
            return len({(status["applied_index"], status["digest"]) for status in statuses}) == 1

        self.wait_until(agree, "equal states")

    @marks.more_variants
    def test_follower(self) -> None:
        """A follower whose state differs fetches the correct one by itself (B38)."""
        nodes = self.make_corruptible_cluster()
        leader = self.leader(nodes)
        wrong = next(node for node in nodes if node is not leader)
        self.corrupt(wrong)
        self.write_until_compared(leader)
        self.wait_until_repaired(wrong, nodes)

    def test_leader(self) -> None:
        """A leader whose state differs transfers leadership first, and no write is lost (B38)."""
        nodes = self.make_corruptible_cluster()
        leader = self.leader(nodes)
        other = next(node for node in nodes if node is not leader)
        self.corrupt(leader)
        self.write_until_compared(other)
        self.wait_until_repaired(leader, nodes)
        self.assertIsNot(self.leader(nodes), leader)
