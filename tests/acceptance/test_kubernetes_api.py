"""What a control plane needs of its store, with each engine, and with etcd as the control."""

import re
from contextlib import closing
from itertools import islice

from tests.functional.kubernetes import CONFIG_MAPS, Apiserver, KubernetesTestCase, version_of
from tests.functional.processes import Node

ONLY_NODES = True

EVENTS = "/api/v1/namespaces/default/events"
WIDGETS = "/apis/test.example/v1/widgets"
WIDGET_DEFINITION = {
    "metadata": {"name": "widgets.test.example"},
    "spec": {
        "group": "test.example",
        "scope": "Cluster",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"data": {"type": "string"}}}},
            }
        ],
    },
}


class ControlPlaneTests(KubernetesTestCase):
    timeout = 600
    etcd_version = "3.5"

    def test_etcd(self) -> None:
        """The checks hold with etcd."""
        self.check(self.start_etcd())

    def test_memory(self) -> None:
        """They hold with the default engine."""
        self.check(self.start_node("memory"))

    def test_rocksdb(self) -> None:
        """They hold with RocksDB."""
        self.check(self.start_node("rocksdb"))

    def test_lmdb(self) -> None:
        """They hold with LMDB."""
        self.check(self.start_node("lmdb"))

    def start_node(self, engine: str) -> Node:
        node = self.make_node(engine=engine, electionTimeout=2, heartbeatInterval=0.2, logLevel="info")
        node.start()
        self.wait_ready(node)
        return node

    def check(self, store: Node) -> None:
        apiserver = self.start_apiserver([store], "--event-ttl=5s", "--lease-reuse-duration-seconds=1")
        self.start_controllers(apiserver)
        for name in "ab":
            apiserver.call("POST", EVENTS, {"metadata": {"name": name}, "involvedObject": {"namespace": "default"}})
        self.check_objects(apiserver)
        self.check_custom_resources(apiserver)
        self.check_controllers(apiserver)
        self.wait_until(lambda: apiserver.request("GET", f"{EVENTS}/b").status == 404, "the Event to expire", 90)
        metrics = apiserver.request("GET", "/metrics").body.decode()
        fallbacks = re.findall(r'(?m)^apiserver_watch_cache_consistent_read_total.*fallback="(\w+)"', metrics)
        self.assertEqual(set(fallbacks), {"false"})

    def check_objects(self, apiserver: Apiserver) -> None:
        """Writes, conflicts, pages at one revision, consistent lists, and a watch that has all changes in order."""
        names, changes = [f"n{number:03}" for number in range(100)], []
        start = version_of(apiserver.call("GET", CONFIG_MAPS))
        with closing(apiserver.connect()) as connection:

            def change(kind: str, method: str, path: str, document: object) -> None:
                changes.append((kind, version_of(apiserver.call(method, path, document, over=connection))))

            for name in names:
                change("ADDED", "POST", CONFIG_MAPS, {"metadata": {"name": name}, "data": {"k": "v" * 2000}})
            pages = [apiserver.call("GET", f"{CONFIG_MAPS}?limit=30")]
            for name in names:
                change("MODIFIED", "PATCH", f"{CONFIG_MAPS}/{name}", {"data": {"k": "new"}})
                found = apiserver.call("GET", f"{CONFIG_MAPS}?fieldSelector=metadata.name%3D{name}", over=connection)
                self.assertEqual(version_of(found["items"][0]), changes[-1][1])
            while token := pages[-1]["metadata"].get("continue"):
                pages.append(apiserver.call("GET", f"{CONFIG_MAPS}?limit=30&continue={token}"))
            listed = [each for page in pages for each in page["items"]]
            self.assertEqual([("ADDED", version_of(each)) for each in listed], changes[:100])
            self.assertEqual(apiserver.request("PUT", f"{CONFIG_MAPS}/n000", listed[0]).status, 409)
            self.assertEqual(apiserver.request("POST", CONFIG_MAPS, {"metadata": {"name": "n000"}}).status, 409)
        with closing(apiserver.watch(CONFIG_MAPS, start)) as events:
            self.assertEqual([(each["type"], version_of(each["object"])) for each in islice(events, 200)], changes)
            apiserver.call("DELETE", CONFIG_MAPS)
            deleted = [(each["type"], each["object"]["metadata"]["name"]) for each in islice(events, 100)]
        self.assertEqual(sorted(deleted), [("DELETED", name) for name in names])

    def check_custom_resources(self, apiserver: Apiserver) -> None:
        """One of 1.57 MB is stored, changed and deleted; one of 1.6 MB is refused."""
        apiserver.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", WIDGET_DEFINITION)
        self.wait_until(lambda: apiserver.request("GET", WIDGETS).status == 200, "the definition", 90)
        widget = {"apiVersion": "test.example/v1", "kind": "Widget", "metadata": {"name": "large"}}
        refused = apiserver.request("POST", WIDGETS, {**widget, "data": "v" * 1_600_000})
        self.assertIn("too large", refused.json["message"])
        apiserver.call("POST", WIDGETS, {**widget, "data": "v" * 1_570_000})
        changed = apiserver.call("PATCH", f"{WIDGETS}/large", {"data": "w" * 1_570_000})
        self.assertTrue(apiserver.call("GET", WIDGETS)["items"] == [changed])
        apiserver.call("DELETE", f"{WIDGETS}/large")

    def check_controllers(self, apiserver: Apiserver) -> None:
        """Elections, scheduling, garbage collection, and the removal of a namespace."""
        self.deploy(apiserver, "shop")
        for name in ("kube-controller-manager", "kube-scheduler"):
            lease = apiserver.call("GET", f"/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/{name}")
            self.assertTrue(lease["spec"]["holderIdentity"])
        apiserver.call("DELETE", "/apis/apps/v1/namespaces/shop/deployments/web")
        self.wait_until(lambda: not apiserver.call("GET", "/api/v1/pods")["items"], "the pods to be collected", 120)
        apiserver.call("DELETE", "/api/v1/namespaces/shop")
        self.wait_until(lambda: apiserver.request("GET", "/api/v1/namespaces/shop").status == 404, "the removal", 120)
