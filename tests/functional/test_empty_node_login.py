"""A login at a node with an empty data directory, which waits for the other members."""

from __future__ import annotations

import contextlib

from tests.functional.commands import CommandTestCase
from tests.functional.processes import free_port


class EmptyNodeTests(CommandTestCase):
    """The node cannot know whether its cluster has users."""

    def test_no_token(self) -> None:
        """It refuses the login, so that the client asks another node. The members would not know its token."""
        peers = {name: f"127.0.0.1:{free_port()}" for name in ("n1", "n2", "n3")}
        node = self.make_node(peers=peers, limits={"leaderWait": 0.1})
        node.start()

        def log_in() -> int | None:
            with contextlib.suppress(OSError):  # the node is starting
                return node.request("POST", "/v1/auth/login", {"user": "ann", "password": "secret"}).status
            return None

        self.assertEqual(self.wait_until(log_in, "the response to a login"), 503)
