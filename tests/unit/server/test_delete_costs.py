"""The estimates of deletes, on three simulated nodes with a storage engine."""

from __future__ import annotations

from raftkv.kvstore.commands import OK, grant, put, revoke
from tests.unit.server.test_delete_memory import DeleteTestCase


class LeaseCostTests(DeleteTestCase):
    def test_long_first_key(self):
        """One long key does not stand for the others: a lease within its limit has no alarm, and can be revoked."""
        lease = self.call(grant(60_000))[1]
        self.call(put(b"!" * 1000, b"", lease=lease))
        self.fill(range(1800), lease=lease)
        self.run_for(2)
        self.assertEqual(self.replica("n1").status()["alarms"], [])
        self.assertEqual(self.call(revoke(lease))[0], OK)
        self.assert_survived()
