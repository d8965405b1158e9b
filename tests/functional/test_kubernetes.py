"""A real kube-apiserver with a node as its external etcd."""

from contextlib import closing

from tests.functional.kubernetes import CONFIG_MAPS, KubernetesTestCase


class ApiserverTests(KubernetesTestCase):
    def test_default_limits(self) -> None:
        """It starts, creates objects up to the largest ConfigMap, lists them in pages, and watches them."""
        node = self.make_node(electionTimeout=2, heartbeatInterval=0.2)
        node.start()
        self.wait_ready(node)
        apiserver = self.start_apiserver([node])
        before = apiserver.request("GET", CONFIG_MAPS).json["metadata"]["resourceVersion"]
        versions = []
        for name, size_bytes in (("a", 1), ("b", 1), ("large", 2**20)):
            document = {"metadata": {"name": name}, "data": {"k": "v" * size_bytes}}
            created = apiserver.request("POST", CONFIG_MAPS, document)
            self.assertEqual(created.status, 201, created.body[:500])
            versions.append(created.json["metadata"]["resourceVersion"])
        first = apiserver.request("GET", f"{CONFIG_MAPS}?limit=2").json
        rest = apiserver.request("GET", f"{CONFIG_MAPS}?limit=2&continue={first['metadata']['continue']}").json
        self.assertEqual([each["metadata"]["resourceVersion"] for each in first["items"] + rest["items"]], versions)
        with closing(apiserver.watch(CONFIG_MAPS, before)) as events:
            self.assertEqual([next(events)["object"]["metadata"]["resourceVersion"] for _ in versions], versions)
