"""Real nodes with TLS."""

from __future__ import annotations

from tests.functional.commands import CommandTestCase


class TlsClusterTests(CommandTestCase):
    """Clusters that require TLS."""

    def test_cluster(self) -> None:
        """Every node serves HTTPS and its control socket, and refuses plain HTTP."""
        for node in self.make_cluster(tls=True):
            self.assertEqual(node.set("a", node.name * 400_000).status, 200)
            self.assertEqual(node.get("a"), node.name * 400_000)
            self.assertEqual(node.control("GET", "/v1/status").json["tls_mode"], "required")
            node.tls = None
            self.assertEqual(node.set("a", "b").json["error"]["code"], "tls_required")
        self.assertEqual([node.stop() for node in self.nodes], [0, 0, 0])
        self.assertNotIn("Traceback", self.logs(1000))
