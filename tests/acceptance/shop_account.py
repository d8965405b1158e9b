"""Starts a closed cluster of one with the account ``shop`` of ``docs/accounts.md``."""

import re

from raftkv.client.sync import KVClient
from tests.functional.closed_node import ClosedNodeTestCase
from tests.functional.commands import run_here
from tests.functional.manual_commands import shop_account


class ShopTestCase(ClosedNodeTestCase):
    """A test that fails if the node logs a refusal of that account.

    :ivar variables: the environment for ``KVClient.from_env()``.
    """

    def setUp(self) -> None:
        super().setUp()
        node = self.make_node()
        node.start()
        self.wait_ready(node)
        self.variables = {"RAFTKV_ADDRESSES": node.url}
        for command in shop_account():
            done = run_here(node.data_dir, *command.split(), "-a", "unix:control.sock")
            self.assertEqual(done.returncode, 0, done.stderr)
        self.variables["RAFTKV_TOKEN"] = done.stdout.strip()
        self.close_cluster()
        self.client = KVClient(node.url, token=self.variables["RAFTKV_TOKEN"])
        self.addCleanup(self.client.close)
        self.refusals_are_expected = False

    def tearDown(self) -> None:
        """Check that the recipe has not looked like an intruder."""
        refusals = re.findall(r"refused shop .*", self.nodes[0].log())
        self.assertEqual(bool(refusals), self.refusals_are_expected, refusals)
