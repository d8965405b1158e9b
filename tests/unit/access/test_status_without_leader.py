"""What the first node to return after a power failure shows."""

from tests import marks
from tests.support.served_cluster import CONTROL, ServedClusterTestCase

TIER = marks.long

DIAGNOSIS = ("/v1/status", "/metrics", "/v1/cluster", "/v1/cluster/status", "/v1/auth/self")


class LoneNodeTests(ServedClusterTestCase):
    """All entries have authors, whether or not there are users."""

    is_closed = False

    def setUp(self):
        super().setUp()
        self.expect(200, "POST /v1/locks/x", body={"label": "job"})

    def snapshot(self):
        self.expect(200, "POST /v1/snapshots?compact=true", peer=CONTROL)

    def restart_alone(self):
        name = self.node.config.node_id
        self.control("POST /set", {"key": "a", "value": "1"})
        self.advance(1)
        for each in self.nodes:
            self.cluster.crash(each, power_loss=True)
        self.cluster.start(name)
        self.node = self.nodes[name]

    def assert_shown(self):
        self.restart_alone()
        for _ in range(2):  # before and after a snapshot is loaded
            for path in DIAGNOSIS:
                self.expect(200, f"GET {path}")
            self.advance(1)
        self.assertIn("no leader is known", self.expect(503, "GET /health/ready")["error"]["message"])
        self.expect(503, "GET /get?key=a&consistency=stale")

    def assert_hidden(self):
        self.restart_alone()
        for _ in range(2):  # before and after a snapshot is loaded
            for path in DIAGNOSIS:
                self.assertIn("control socket", self.expect(503, f"GET {path}")["error"]["message"])
            self.assertFalse(self.expect(200, "GET /v1/status", peer=CONTROL)["open"])
            self.advance(1)

    def test_open(self):
        """A cluster without users shows everything that doctor and the dashboard read."""
        self.assert_shown()

    def test_open_with_snapshot(self):
        """It also does if its log continues a snapshot."""
        self.snapshot()
        self.assert_shown()

    def test_closed_in_log(self):
        """A node whose unapplied entries close the cluster refuses, and names its control socket."""
        self.snapshot()
        self.close()
        self.assert_hidden()

    def test_closed_in_snapshot(self):
        """So does a node that has its users only in its snapshot."""
        self.close()
        for _ in range(40):
            self.control("POST /set", {"key": "a", "value": "x" * 2000})
        self.snapshot()
        self.assert_hidden()
