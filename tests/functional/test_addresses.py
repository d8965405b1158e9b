"""Clusters whose nodes change their addresses, and ports that cannot be reached."""

import shutil

import yaml

from tests import marks
from tests.functional.cluster_test_case import move
from tests.functional.processes import FunctionalTestCase, Node, free_port


class AddressTests(FunctionalTestCase):
    """A cluster of three nodes."""

    def wait_not_ready(self, node: Node, reason: str) -> None:
        """Wait until a node reports this reason for not being ready."""
        self.wait_until(lambda: reason in node.request("GET", "/health/ready").body.decode(), f"{node.name}: {reason}")

    def test_all_ports_change(self) -> None:
        """A cluster keeps its data when all addresses change, and adds the new ones to its configuration."""
        nodes = self.make_cluster()
        self.assertEqual(nodes[0].set("k", "v").status, 200)
        for node in nodes:
            node.stop()
        move(nodes)
        nodes[0].start()
        self.wait_until(lambda: nodes[0].status(), "the first node to answer")
        for node in nodes[1:]:
            self.wait_not_ready(nodes[0], f"127.0.0.1:{node.raft_port} (connection refused)")
        for node in nodes[1:]:
            node.start()
        self.wait_ready(*nodes)
        self.assertEqual([node.get("k") for node in nodes], ["v"] * 3)
        self.assertEqual(nodes[2].set("k", "w").status, 200)
        new = {node.name: node.settings["raft"]["bindAddr"] for node in nodes}

        def addresses() -> dict[str, str]:
            members = nodes[0].request("GET", "/v1/cluster").json["members"]
            return {member["id"]: member["raft_addr"] for member in members}

        self.wait_until(lambda: addresses() == new, "the new addresses")

    @marks.more_variants
    def test_lost_disk(self) -> None:
        """A node with an empty disk replaces its former self, also if all addresses have changed."""
        nodes = self.make_cluster()
        self.assertEqual(nodes[0].set("k", "v").status, 200)
        for node in nodes:
            node.stop()
        move(nodes)
        shutil.rmtree(nodes[0].data_dir)
        for node in nodes:
            node.start()
        self.wait_ready(*nodes)
        self.assertEqual(nodes[0].get("k"), "v")

    @marks.more_variants
    def test_unreachable_rpc_port_of_the_leader(self) -> None:
        """Nodes that cannot reach the leader's RPC port are not ready, and report its address."""
        nodes = self.make_cluster()
        leader = self.leader(nodes)
        others = [node for node in nodes if node is not leader]
        wrong = free_port()
        leader.stop()
        leader.path.write_text(yaml.safe_dump({**leader.settings, "rpcAdvertisedAddr": f"127.0.0.1:{wrong}"}))
        leader.start()
        self.wait_ready(leader)
        self.wait_until(
            lambda: leader.request("POST", "/v1/cluster/transfer-leadership", {"to": leader.name}).status == 200,
            "the transfer",
        )
        refusal = f"127.0.0.1:{wrong}: connection refused"
        for node in others:
            self.wait_not_ready(node, refusal)
        answer = others[1].set("k", "v")
        self.assertEqual(answer.status, 503)
        self.assertIn(refusal, answer.json["error"]["message"])
        self.wait_until(lambda: refusal in others[0].log(), "a line in the log")
        self.assertIn(refusal, others[0].status()["unreachable"][0])
        self.assertEqual(leader.set("k", "v").status, 200)
        own = f"rpcAdvertisedAddr: this node cannot connect to its advertised address 127.0.0.1:{wrong}"
        self.wait_until(lambda: own in leader.log(), "the leader's own warning")
