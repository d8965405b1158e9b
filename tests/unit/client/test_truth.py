"""The results of calls in an ``if``."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from raftkv.client import exists
from raftkv.client.sync import KVClient
from tests.unit.client.fakecluster import FakeCluster


class TruthTests(SynchronousTestCase):
    """All flavours return the same classes."""

    def setUp(self) -> None:
        cluster = FakeCluster(1)
        self.addCleanup(cluster.close)
        self.client = KVClient(cluster.addresses)
        self.addCleanup(self.client.close)

    def results(self) -> list[tuple[object, str]]:
        """Return each result that can mean "no", with the attribute that says so."""
        client = self.client
        return [
            (client.transaction(compare=[exists("k")]), "succeeded"),
            (client.page(prefix="k"), "count"),
            (client.delete_prefix("k"), "deleted"),
            (client.increment("n", by=0), "value"),
            (client.election("e").info(), "leader"),
            (client.lock_info("elections/e"), "is_held"),
            (client.unlock("elections/e"), "released"),
        ]

    def test_delete(self) -> None:
        """Only the delete that removed the key is true."""
        self.client.set("k", "v")
        self.assertEqual([bool(self.client.delete("k")) for _ in range(2)], [True, False])
        self.assertEqual(self.flushWarnings([self.test_delete]), [])

    def test_no(self) -> None:
        """Other results that mean "no" are true, with a warning at the caller's line that names the attribute."""
        for result, attribute in self.results():
            self.assertIs(bool(result), True)
            (warning,) = self.flushWarnings([self.test_no])
            self.assertIn(f"test its .{attribute},", warning["message"])

    def test_yes(self) -> None:
        """Results that mean "yes" are true without a warning."""
        self.client.put_many({"k": "", "n": "1"})
        self.client.election("e").campaign("me").campaign()
        for result, _ in self.results():
            self.assertIs(bool(result), True)
        self.assertEqual(self.flushWarnings([self.test_yes]), [])
