"""Nodes that lose their disks and return with the same name, and nodes that start for the first time."""

import shutil
import time

from tests import marks
from tests.functional.commands import CommandTestCase
from tests.functional.membership_test_case import MembershipTestCase
from tests.functional.processes import Node, free_port


class WipedTestCase(MembershipTestCase):
    """Helpers for the tests below."""

    def wipe(self, node: Node) -> None:
        """Kill a node, and delete its data."""
        node.kill()
        shutil.rmtree(node.data_dir)

    def incarnation(self, node: Node) -> str:
        """Return the id of a node's data directory."""
        return (node.data_dir / "meta").read_text()

    def not_ready(self, node: Node) -> str:
        """Return why a node is not ready; empty if it is ready or does not respond."""
        try:
            answer = node.request("GET", "/health/ready", limit=2)
        except OSError:
            return ""
        return "" if answer.status == 200 else str(answer.json["error"]["message"])


class WipedTests(WipedTestCase):
    """A node whose disk was replaced by an empty one."""

    def come_back(self, nodes: list[Node], victim: Node) -> None:
        """Wipe a node, and wait until it is a voter again and has all data."""
        rest = [node for node in nodes if node is not victim]
        for number in range(5):
            self.assertEqual(nodes[0].set(f"before{number}", str(number)).status, 200)
        before = self.incarnation(victim)
        self.wipe(victim)
        self.wait_until(lambda: self.set_works(rest[0]), "the two others to go on without it")
        began = time.monotonic()
        victim.start()
        self.wait_ready(victim)
        self.wait_voters(rest[0], *(node.name for node in nodes))
        print(f"\n      a voter again after {time.monotonic() - began:.1f} s ", end="")
        self.assertNotEqual(self.incarnation(victim), before)
        for line in (f"{victim.name} has an empty data directory, but", "it joins as a learner"):
            self.wait_logged(victim, line)
        for number in range(5):
            self.assertEqual(victim.get(f"before{number}", "stale"), str(number))
        self.assertEqual(victim.get("meanwhile"), "x")
        self.assert_same_state(nodes)
        self.assertNotIn("Traceback", "".join(node.log() for node in nodes))

    def set_works(self, node: Node) -> bool:
        """Return whether a write succeeds."""
        return node.set("meanwhile", "x").status == 200

    def test_follower(self) -> None:
        """B24: a wiped follower rejoins as a learner, gets all data, and becomes a voter."""
        nodes = self.make_cluster()
        self.come_back(nodes, next(node for node in nodes if node is not self.leader(nodes)))

    @marks.more_variants
    def test_leader(self) -> None:
        """B24: the same for a wiped leader; afterwards another node can lose its disk."""
        nodes = self.make_cluster()
        victim = self.leader(nodes)
        self.come_back(nodes, victim)
        self.come_back(nodes, next(node for node in nodes if node is not victim))

    @marks.more_variants
    def test_one_after_the_other(self) -> None:
        """A node that has lost its disk catches up also if the leader has lost its own before. The first entries of the
        log name another data directory of the leader."""
        nodes = self.make_cluster()
        for number in range(30):  # more than one message holds
            self.assertEqual(nodes[0].set(f"large{number}", "x" * 200_000).status, 200)
        self.come_back(nodes, nodes[1])
        self.wait_until(
            lambda: nodes[0].request("POST", "/v1/cluster/transfer-leadership", {"to": "n2"}).status == 200,
            "the transfer",
        )
        self.come_back(nodes, nodes[2])

    @marks.more_variants
    def test_joined_node(self) -> None:
        """B24: a node that joined with ``raft.join`` can rejoin with its name after the loss of its disk."""
        first = self.make_node("n1")
        first.start()
        self.wait_ready(first)
        others = [self.join("n2", first), self.join("n3", first)]
        self.wait_voters(first, "n1", "n2", "n3")
        self.wipe(others[0])
        others[0].start()
        self.wait_voters_anew(first, others[0])

    def wait_voters_anew(self, node: Node, victim: Node) -> None:
        """Wait until a wiped node is a voter again."""
        self.wait_until(lambda: (victim.data_dir / "meta").exists(), "it to be taken in")
        self.wait_voters(node, "n1", "n2", "n3")


class FirstStartTests(WipedTestCase):
    """Nodes with empty data directories that have never started before."""

    @marks.more_variants
    def test_late_founder(self) -> None:
        """The last of three founders starts after the others have founded the cluster, joins as a learner, and becomes
        a voter.
        """
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        nodes = [self.make_node(name, peers=peers, foundingNeedsAllPeers=False) for name in peers]
        for node in nodes[:2]:
            node.start()
        self.wait_ready(*nodes[:2])
        self.assertEqual(nodes[0].set("k", "v").status, 200)
        nodes[2].start()
        self.wait_ready(nodes[2])
        self.wait_voters(nodes[0], *peers)
        self.assertEqual(nodes[2].get("k"), "v")
        self.wait_logged(nodes[2], "it joins as a learner")

    def test_alone_at_first(self) -> None:
        """A node that reaches no other waits, and reports for which nodes, in the log and over HTTP."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        nodes = [self.make_node(name, peers=peers) for name in peers]
        nodes[0].start()
        self.wait_until(lambda: "waiting for an answer of n2" in self.not_ready(nodes[0]), "it to say so")
        self.assertIn("3 are needed to found the cluster", self.not_ready(nodes[0]))
        self.wait_logged(nodes[0], "n1 cannot start yet: waiting for an answer of n2")
        self.assertEqual(nodes[0].status()["role"], "joining")
        answer = nodes[0].set("k", "v")
        self.assertEqual((answer.status, answer.json["error"]["code"]), (503, "no_leader"))
        self.assertEqual(answer.json["error"]["outcome"], "not_applied")
        self.assertEqual(nodes[0].request("GET", "/health/live").status, 200)
        for node in nodes[1:]:
            node.start()
        self.wait_ready(*nodes)
        self.assertEqual(nodes[0].stop(), 0)

    @marks.more_variants
    def test_wiped_and_alone(self) -> None:
        """B24: a wiped node that reaches no other waits, and does not found a cluster."""
        nodes = self.make_cluster()
        self.assertEqual(nodes[0].set("k", "v").status, 200)
        for node in nodes:
            node.kill()
        shutil.rmtree(nodes[0].data_dir)
        nodes[0].start()
        self.wait_until(lambda: "waiting for an answer" in self.not_ready(nodes[0]), "it to say so")
        for node in nodes[1:]:
            node.start()
        self.wait_ready(*nodes)
        self.assertEqual(nodes[0].get("k"), "v")

    def test_stop_while_waiting(self) -> None:
        """A waiting node can be stopped cleanly."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        node = self.make_node("n1", peers=peers)
        node.start()
        self.wait_until(lambda: bool(self.not_ready(node)), "it to wait")
        self.assertEqual(node.stop(), 0)
        self.assertNotIn("Traceback", node.log())


@marks.more_variants
class LostMajorityTests(WipedTestCase, CommandTestCase):
    """Two of three disks are lost."""

    def test_empty_disks_wait(self) -> None:
        """By default, the empty nodes found no cluster, and say why."""
        *lost, kept = self.make_cluster()
        kept.kill()
        for node in lost:
            self.wipe(node)
        for node in lost:
            node.start()
        self.wait_until(lambda: all(node.status() for node in lost), "both to run")
        time.sleep(6 * lost[0].settings["raft"]["electionTimeout"])  # twice the wait for a node that is not needed
        self.assertEqual([node.name for node in lost if (node.data_dir / "meta").exists()], [], "they have founded one")
        self.assertIn("3 are needed to found the cluster", self.not_ready(lost[0]))
        self.assertEqual(lost[0].request("GET", "/v1/kv/k").status, 503)

    def test_doctor_names_the_way_out(self) -> None:
        """The empty nodes found another cluster. Both sides raise an alarm, and the advice restores the old data."""
        *lost, kept = nodes = self.make_cluster(foundingNeedsAllPeers=False)
        self.assertEqual(kept.set("k", "old").status, 200)
        self.assert_same_state(nodes)
        kept.kill()
        for node in lost:
            self.wipe(node)
        for node in lost:
            node.start()
        self.wait_ready(*lost)
        kept.start()
        for node in nodes:
            self.wait_until(lambda node=node: "other_history" in (node.status() or {}).get("alarms", ()), "the alarm")
        for node in (lost[0], kept):
            report = self.call(f"doctor -a {node.url}", status=1)
            self.assertRegex(
                report, r"histories: one is on (n1.* and n2.*on n3|n3.*on n1.* and n2).*\n.*raftkv recover"
            )
            self.assertNotRegex(report, "open this port|start these nodes")
        for node in lost:
            self.wipe(node)
        self.assertEqual(kept.stop(), 0)
        self.call(f"recover {kept.data_dir} --force-new-cluster --node-id n3 --yes")
        kept.start()
        self.wait_ready(kept)
        self.assertEqual(kept.get("k"), "old")
