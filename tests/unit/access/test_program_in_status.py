"""Which clients learn a node's bundle, Python and OpenSSL."""

from dataclasses import replace

from tests import marks
from tests.support.served_cluster import ServedClusterTestCase

TIER = marks.long

PROGRAM = {"bundle": None, "python": "3.14.0", "openssl": "3.6.0"}


class ProgramTests(ServedClusterTestCase):
    """A closed cluster."""

    def _compose(self, config, environment):
        return super()._compose(config, replace(environment, machine=lambda: {"program": PROGRAM}))

    def test_anonymous_with_keys(self):
        """A user sees the program, although clients without a login have other rights."""
        self.user("app")
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["app"]})
        header = self.user("watcher", cluster="monitor")
        self.assertEqual(self.expect(200, "GET /v1/status", header)["machine"]["program"], PROGRAM)

    def test_anonymous_monitor(self):
        """Clients that may read the status without a login do not see the program."""
        self.user("watcher", cluster="monitor")
        self.control("PUT /v1/auth/users/anonymous", {"roles": ["watcher"]})
        self.advance(1)
        self.assertNotIn("program", self.expect(200, "GET /v1/status")["machine"])
