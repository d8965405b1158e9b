"""A login at a node with an empty data directory, which waits for the other members."""

import contextlib

from tests.functional.commands import CommandTestCase
from tests.functional.processes import free_port


class EmptyNodeTests(CommandTestCase):
    """The node cannot know whether its cluster has users."""

    def test_no_token(self) -> None:
        """It refuses logins and requests about accounts as unavailable, so that the client asks another node."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        node = self.make_node(peers=peers, limits={"leaderWait": 0.1})
        node.start()

        def log_in() -> int | None:
            with contextlib.suppress(OSError):  # the node is starting
                return node.request("POST", "/v1/auth/login", {"user": "ann", "password": "secret"}).status
            return None

        self.assertEqual(self.wait_until(log_in, "the response to a login"), 503)
        requests = {
            "GET /v1/auth/tokens": None,
            "POST /v1/auth/tokens": {"user": "ann"},
            "DELETE /v1/auth/tokens/0123456789abcdef": None,
            "POST /v1/auth/logout": None,
            "GET /v1/auth/users": None,
        }
        for send in (node.request, node.control):
            statuses = {request: send(*request.split(), body).status for request, body in requests.items()}
            self.assertEqual(statuses, dict.fromkeys(requests, 503))
        self.assertEqual(node.request("GET", "/v1/auth/self").status, 200)  # the dashboard begins with it
