"""Clients of etcd's retired API."""

from tests.support.served_cluster import ServedClusterTestCase


class RetiredApiTests(ServedClusterTestCase):
    size = 1

    def test_refusal(self) -> None:
        """Even without a login, the response says which API is served."""
        self.assertIn("only v3 of etcd's API", self.expect(404, "GET /v2/machines")["error"]["message"])
