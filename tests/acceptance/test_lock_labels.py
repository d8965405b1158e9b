"""The labels of locks with real nodes and storage engines."""

from tests.support.released.programs import MixedClusterTestCase

ONLY_NODES = True


class LabelTests(MixedClusterTestCase):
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
