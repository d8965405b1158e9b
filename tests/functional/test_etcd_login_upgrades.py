"""Logins through etcd's API in a cluster that is upgraded and downgraded node by node."""

from __future__ import annotations

import time

from tests.functional.canaries import PASSWORD
from tests.functional.processes import STEADY
from tests.support.released.programs import MixedClusterTestCase

TTL_SECONDS = 12


class MixedTests(MixedClusterTestCase):
    """The first node runs the newest release."""

    release = "0.1.0"

    timeout = 300

    def log_in(self, node):
        """Return the header and the first end of a new token."""
        token = node.request("POST", "/v3/auth/authenticate", {"name": "root", "password": PASSWORD}).json["token"]
        return {"Authorization": f"Bearer {token}"}, time.time() + TTL_SECONDS

    def works(self, node, headers):
        """Return whether a node accepts a token. Other errors, as during an election, say nothing about that."""

        def status():
            found = node.request("POST", "/v3/kv/range", {"key": "YQ=="}, headers=headers).status
            return found in (200, 401) and found

        return self.wait_until(status, "a verdict on the token") == 200

    def test_beside_release(self) -> None:
        """The release applies renewals and accepts the token. As a leader, it lets the token end at its time."""
        old, new, other = nodes = self.make_mixed_cluster(auth={"sessionTTL": TTL_SECONDS}, **STEADY)
        self.make_leader(new)
        new.control("PUT", "/v1/auth/users/root", {"roles": ["admin"], "password": PASSWORD})
        operator = new.control("POST", "/v1/auth/tokens", {"user": "root"}).json["token"]
        for node in nodes:
            node.headers["Authorization"] = f"Bearer {operator}"
        self.assertEqual(new.control("POST", "/v1/auth/close", {"plaintext": True}).status, 200)

        headers, end = self.log_in(other)
        while time.time() < end + 1:
            self.assertEqual([self.works(node, headers) for node in nodes], [True] * 3)
            time.sleep(0.2)
        self.assert_same_state(nodes)

        self.make_leader(old)
        asked = time.time()
        headers, _ = self.log_in(other)
        self.wait_until(lambda: not self.works(other, headers), "the end of the token")
        self.assertGreater(time.time() - asked, TTL_SECONDS / 2)  # the first renewal is tried after a quarter

        self.restart_with(new, "0.1.0")
        self.assertEqual([node.status()["feature_level"] for node in nodes], [2] * 3)
        self.assert_same_state(nodes)
