"""The base class for tests of the routes for leases and locks."""

from tests.unit.web.api_test_case import ApiTestCase, Response


class TenureTestCase(ApiTestCase):
    """Requests with leases."""

    def post(self, target: str, body: str = "{}", *headers: str) -> Response:
        """Send a document."""
        return self.ask("POST", target, *headers, body=body.encode())

    def pass_time(self, seconds: float) -> None:
        """Let the cluster's time go by."""
        self.each(lambda server: server.key_value.pass_time(seconds))

    def grant(self, ttl: str = "10") -> int:
        """Make a lease."""
        response = self.post("/v1/leases", f'{{"ttl":{ttl}}}')
        self.assertEqual(response.status, 200, response.body)
        lease: int = response.json()["lease"]
        return lease

    def exists(self, key: str) -> bool:
        """Return whether a key exists."""
        return self.ask("GET", f"/v1/kv/{key}").status == 200
