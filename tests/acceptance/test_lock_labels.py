"""The labels of locks with real nodes: of released revisions, and with storage engines."""

from __future__ import annotations

import os

from raftkv.client.sync import KVClient
from tests.functional.processes import Node, free_port
from tests.support.released.programs import MixedClusterTestCase, released_program


class LabelTests(MixedClusterTestCase):
    release = "0.1.0"  # the last one without labels

    def label(self, node: Node, label: str | None = None) -> str | None:
        """Acquire a lock and win an election through one node, and return the label that they get."""
        with (
            KVClient(node.url, follow_leader=False, label=label) as client,
            client.lock("l"),
            client.election("e").campaign("v"),
        ):
            self.assertEqual(client.lock_info("l").label, client.election("e").info().leader.label)
            return client.lock_info("l").label

    def upgrade_and_return(self, revision: str) -> None:
        """Locks work at each step of an upgrade, only a chosen label raises the level, and there is a way back."""
        peers = {f"n{number}": f"127.0.0.1:{free_port()}" for number in (1, 2, 3)}
        nodes = first, _, last = [self.make_node(name, peers=peers) for name in peers]
        for node in nodes:
            node.start(first_path=released_program(revision))
        self.wait_ready(*nodes, limit_seconds=90)
        for upgraded in nodes:
            for leader in (first, last):
                self.wait_until(lambda leader=leader: self.lead(leader), "the transfer")
                self.assertEqual({self.label(node, label) for node in nodes for label in (None, "me")}, {None})
            self.restart_with(upgraded, None)
        self.assertEqual((self.label(first), first.status()["feature_level"]), (None, 0))
        self.wait_until(lambda: self.label(first, "me") == "me", "the leader to meet all members")
        self.assertTrue(self.label(last).endswith(f":{os.getpid()}"))
        self.assertEqual(first.request("POST", "/v1/locks/kept", {"ttl": 600, "label": "me"}).status, 200)
        self.assertEqual(first.request("POST", "/v1/cluster/feature-level", {"level": 0}).status, 200)
        for node in nodes:
            self.assertEqual(node.request("POST", "/v1/snapshots?compact=true").status, 200)
        for node in nodes:
            self.restart_with(node, revision)
            self.assertIsNone(self.label(node))
        self.assertTrue(first.request("GET", "/v1/locks/kept").json["token"])

    def lead(self, node: Node) -> bool:
        """Ask for a transfer of leadership; the first release has no control socket."""
        node.request("POST", "/v1/cluster/transfer-leadership", {"to": node.name})
        return self.leader(self.nodes) is node

    def test_first_release(self) -> None:
        """Beside the first release."""
        self.upgrade_and_return("0.1.0-early")

    def test_second_release(self) -> None:
        """Beside the second release."""
        self.upgrade_and_return("0.1.0")

    def test_founded_with_a_release(self) -> None:
        """A cluster that has had an older founder is no new one."""
        nodes = self.make_mixed_cluster()
        self.wait_until(lambda: not any((node.data_dir / "new").exists() for node in nodes), "the founders to meet")
        self.restart_with(nodes[0], None)
        self.assertEqual((self.label(nodes[1]), nodes[1].status()["feature_level"]), (None, 0))

    def test_engines(self) -> None:
        """A new node needs no setting, and has the label again after a start from a commit of its engine."""
        for engine in ("rocksdb", "lmdb"):
            node = self.make_node(engine, engine=engine)
            node.start()
            self.wait_ready(node)
            node.request("POST", "/v1/locks/l", {"ttl": 600}, headers={"X-Label": "web-1:42;default"})
            self.assertEqual(node.request("POST", "/v1/snapshots?compact=true").status, 200)
            self.restart_with(node, None)
            self.assertEqual(node.request("GET", "/v1/locks/l").json["label"], "web-1:42")
