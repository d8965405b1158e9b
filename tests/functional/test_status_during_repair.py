"""What a node shows while it waits for the other members to repair its log."""

import contextlib

from tests.functional.processes import FunctionalTestCase

VALUE = b"an entry that will be damaged"


class RepairTests(FunctionalTestCase):
    """The damaged entry follows a commit of an engine."""

    def setUp(self):
        super().setUp()
        self.node, *_ = self.make_cluster(engine="lmdb")
        self.assertEqual(self.node.request("POST", "/v1/locks/x", {"label": "job"}).status, 200)
        self.assertEqual(self.node.request("POST", "/v1/snapshots").status, 200)
        for key, value in (("damaged", VALUE), ("later", b"v")):
            self.assertEqual(self.node.request("PUT", f"/v1/kv/{key}", value).status, 200)

    def is_live(self):
        with contextlib.suppress(OSError):
            return self.node.request("GET", "/health/live").status == 200

    def statuses_during_repair(self):
        """Start the node alone with a damaged entry; return the HTTP statuses of its status and its metrics."""
        self.assertEqual(self.node.control("GET", "/v1/kv/later").status, 200)
        for node in self.nodes:
            node.kill()
        (segment,) = (path for path in (self.node.data_dir / "log").iterdir() if VALUE in path.read_bytes())
        segment.write_bytes(segment.read_bytes().replace(VALUE, VALUE.upper()))
        self.node.start()
        self.wait_until(self.is_live, "the start")
        self.assertEqual(self.node.control("GET", "/v1/status").json["role"], "repairing")
        return [self.node.request("GET", path).status for path in ("/v1/status", "/metrics")]

    def test_open(self):
        """A node without accounts shows its status and its metrics."""
        self.assertEqual(self.statuses_during_repair(), [200, 200])

    def test_closed(self):
        """A node of a closed cluster does not."""
        self.assertEqual(self.node.control("PUT", "/v1/auth/users/root", {"roles": ["admin"]}).status, 200)
        self.assertEqual(self.node.control("POST", "/v1/auth/tokens", {"user": "root"}).status, 200)
        self.assertEqual(self.node.control("POST", "/v1/auth/close", {"plaintext": True}).status, 200)
        self.assertEqual(self.statuses_during_repair(), [503, 503])
