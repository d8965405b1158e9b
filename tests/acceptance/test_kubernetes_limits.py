"""A real kube-apiserver beyond the limits of responses and of the history, which are scaled down."""

from typing import Any

from tests.functional.kubernetes import CONFIG_MAPS, Apiserver, KubernetesTestCase, compactions
from tests.functional.processes import Node

ONLY_NODES = True


class KubernetesLimitsTests(KubernetesTestCase):
    def start_node(self, **settings: Any) -> Node:
        node = self.make_node(electionTimeout=2, heartbeatInterval=0.2, logLevel="info", **settings)
        node.start()
        self.wait_ready(node)
        return node

    def create(self, apiserver: Apiserver, count: int) -> None:
        for number in range(count):
            document = {"metadata": {"name": f"n{number:03}"}, "data": {"k": "v" * 100_000}}
            self.assertEqual(apiserver.request("POST", CONFIG_MAPS, document).status, 201)

    def test_objects_exceed_a_response(self) -> None:
        """Two apiservers that start together become ready, and list all objects, although no response holds them."""
        node = self.start_node(limits={"maxUnreadBytes": "4MiB"})
        first, second = self.start_apiserver([node]), self.make_apiserver("second")
        self.create(first, 60)
        first.kill()
        for each in (first, second):
            each.start([node])
        for each in (first, second):
            self.wait_until(each.is_ready, "kube-apiserver", 180)
            self.assertEqual(len(each.request("GET", CONFIG_MAPS).json["items"]), 60)
        self.assertNotIn("unread responses", node.log())

    def test_compactor(self) -> None:
        """An apiserver with another prefix is recognized by its calls of Compact, and its revisions are kept."""
        node = self.start_node(history={"maxBytes": "256KiB", "ceilingBytes": "1GiB"})
        apiserver = self.start_apiserver([node], "--etcd-prefix=/other", "--etcd-compaction-interval=2s")
        self.wait_until(lambda: compactions(node) >= 2, "two compactions", 60)
        apiserver.kill()
        apiserver.start([node], "--etcd-prefix=/other", "--watch-cache=false")
        self.wait_until(apiserver.is_ready, "kube-apiserver", 180)
        version = apiserver.request("GET", CONFIG_MAPS).json["metadata"]["resourceVersion"]
        self.create(apiserver, 40)
        old = apiserver.request("GET", f"{CONFIG_MAPS}?resourceVersion={version}&resourceVersionMatch=Exact")
        self.assertEqual((old.status, old.json.get("items")), (200, []))
        self.assertNotIn("compact failed", apiserver.log())
