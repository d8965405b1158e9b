"""Starts a cluster of one that requires TLS and a login."""

from typing import Any

from tests.functional.canaries import PASSWORD
from tests.functional.processes import FunctionalTestCase, Node


class ClosedNodeTestCase(FunctionalTestCase):
    """A test that may start such a node."""

    def closed_node(self, **settings: Any) -> Node:
        """Start a closed cluster of one with TLS."""
        node = self.make_node(tls=True, **settings)
        node.start()
        self.wait_ready(node)
        self.close_cluster()
        return node

    def close_cluster(self) -> None:
        """Add the administrator alice, and require a login."""
        self.administer("PUT", "/v1/auth/users/alice", {"roles": ["admin"], "password": PASSWORD})
        self.administer("POST", "/v1/auth/close")

    def administer(self, method: str, path: str, body: Any = None) -> Any:
        """Return the JSON response to a request at the first node's control socket, which must succeed."""
        response = self.nodes[0].control(method, path, body)
        self.assertEqual(response.status, 200, response.body)
        return response.json
