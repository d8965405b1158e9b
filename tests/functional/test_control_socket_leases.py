"""A key that an operator has set with a time to live, through the control socket of an open cluster."""

from raftkv.client.sync import KVClient
from raftkv.errors import Forbidden
from tests.functional.commands import CommandTestCase


class LeaseTests(CommandTestCase):
    def test_update(self) -> None:
        """A program's ``update`` gets advice that works, and is not told to log in."""
        self.start_node()
        [node] = self.nodes
        self.assertEqual(node.control("PUT", "/v1/kv/k?ttl=60", b"1").status, 200)
        client = self.enterContext(KVClient(node.url))
        refusal = self.assertRaises(Forbidden, client.update, "k", lambda value: f"{value}0")
        self.assertIn("set that key without this lease", str(refusal))
        client.set("k", "1", ttl=60)
        self.assertEqual(client.update("k", lambda value: f"{value}0").value, b"10")
