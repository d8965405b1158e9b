"""A real kube-apiserver beyond the default limits of responses and of the history."""

from contextlib import closing

from tests.functional.kubernetes import KubernetesTestCase, version_of

ONLY_NODES = True

SECRETS, EVENTS = (f"/api/v1/namespaces/default/{kind}" for kind in ("secrets", "events"))


class LargeObjectTests(KubernetesTestCase):
    timeout = 900

    def test_large_secrets(self) -> None:
        """280 MB of Secrets exceed both limits. Earlier Events can still be listed, and two apiservers that start
        together become ready. All of this happens before an apiserver compacts for the first time."""
        node = self.make_node(electionTimeout=2, heartbeatInterval=0.2, logLevel="info")
        node.start()
        self.wait_ready(node)
        first, second = self.start_apiserver([node], "--watch-cache=false"), self.make_apiserver("second")
        event = {"metadata": {"name": "early"}, "involvedObject": {"namespace": "default"}}
        version = version_of(first.call("POST", EVENTS, event))
        with closing(first.connect()) as connection:
            for number in range(2800):
                secret = {"metadata": {"name": f"n{number:04}"}, "stringData": {"k": "v" * 100_000}}
                self.assertEqual(first.request("POST", SECRETS, secret, over=connection).status, 201)
        old = first.call("GET", f"{EVENTS}?resourceVersion={version}&resourceVersionMatch=Exact")
        self.assertIn("early", [each["metadata"]["name"] for each in old["items"]])

        first.kill()
        for each in (first, second):
            each.start([node])
        for each in (first, second):
            self.wait_until(each.is_ready, "kube-apiserver", 300)
            self.assertEqual(each.call("GET", f"{SECRETS}?limit=1")["metadata"]["remainingItemCount"], 2799)
        self.assertNotIn("compact failed", first.log() + second.log())
        self.assertNotIn("unread responses", node.log())
