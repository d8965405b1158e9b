"""A known user's requests skip the routes of HTTP and the transactions of etcd's API, with the same outcome."""

import json
from unittest import mock

from tests.support.served_cluster import ServedClusterTestCase
from tests.unit.ports import request_paths
from tests.unit.ports.connections import GrpcClient, connect
from tests.unit.web.api_test_case import parse_responses, request


class NamespacePathTests(ServedClusterTestCase):
    """``ann`` has the keys with ``app/`` in the namespace ``shop``. Her connection has served one request."""

    def setUp(self):
        super().setUp()
        for name in ("shop", "other"):
            self.control(f"PUT /v1/namespaces/{name}", {})
        self.ann = self.user("ann", namespace="shop")
        self.connection = self.node.site.buildProtocol(None)
        self.transport = connect(self.connection)
        self.assertEqual(self.send("PUT", "/ns/shop/v1/kv/app/a", b"1").status, 200)

    def send(self, method, target, body=None):
        self.transport.clear()
        self.connection.dataReceived(request(method, target, self.ann, body=body))
        self.wait(self.transport.value)
        return parse_responses(self.transport.value())[0]

    def test_is_used(self):
        """Plain requests in a namespace bypass the routes, and use the keys of that namespace."""
        with mock.patch.object(self.node.api, "serve", wraps=self.node.api.serve) as serve:
            self.assertEqual(self.send("PUT", "/ns/shop/v1/kv/app/a", b"2").json()["key"], "app/a")
            self.assertEqual(self.send("GET", "/ns/shop/v1/kv/app/a").json()["value"], "2")
        serve.assert_not_called()
        self.assertEqual(self.control("GET /ns/shop/v1/kv/app/a")["value"], "2")
        self.control("GET /v1/kv/app/a", status=404)

    def test_refusals(self):
        """Other keys and namespaces get the response of the route, also when they are asked for again."""
        roots = ("", "/ns/default", "/ns/other", "/ns/missing", "/ns/SHOP", "/ns/", "/ns/shop/ns/shop")
        for target in ("/ns/shop/v1/kv/b", *(f"{root}/v1/kv/app/a" for root in roots)):
            for method, body in (("GET", None), ("PUT", b"")) * 2:
                expected = self.ask(f"{method} {target}", self.ann, body=body)
                found = self.send(method, target, body)
                self.assertIn(found.status, (403, 404), target)
                self.assertEqual((found.status, found.body), (expected.status, expected.body))

    def test_revocation(self):
        """The next request after a revocation is refused."""
        self.revoke("ann")
        self.assertEqual(self.send("PUT", "/ns/shop/v1/kv/app/a", b"2").status, 403)
        self.assertEqual(self.send("GET", "/ns/shop/v1/kv/app/a").status, 403)


class SwapAuditTests(ServedClusterTestCase):
    def test_needs(self):
        """The audit file names both rights of a swap, in a caller's first call and in the batches that follow."""
        headers = {"token": self.user("ann").split()[-1]}
        self.node.configure(audit_file="audit", audit_level="writes")
        client = GrpcClient(self.node)
        path, fields = request_paths.swap("app/a").etcd
        self.control("PUT /v1/kv/app/a", b"")
        for _ in range(2):
            stream = client.call(path, headers, **fields)
            self.wait(lambda: client.exchange() or stream.status)  # noqa: B023
            self.assertTrue(stream.responses()[0].succeeded)
        self.advance(2)
        lines = [json.loads(line) for line in self.node.audit.splitlines()]
        needs = [{"right": right, "key": "app/a"} for right in ("read", "write")]
        self.assertEqual([each["needs"] for each in lines if each["user"] == "ann"], [needs] * 2)
