"""The results of calls in an ``if``, and ``None`` as a condition."""

import pickle
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

import raftkv.client
from raftkv.client import BadRequest, exists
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
            (client.semaphore_info("s"), "holders"),
            (client.unlock("elections/e"), "released"),
        ]

    def test_delete(self) -> None:
        """Only the delete that removed the key is true."""
        self.client.set("k", "v")
        self.assertEqual([bool(self.client.delete("k")) for _ in range(2)], [True, False])
        self.assertEqual(self.flushWarnings([self.test_delete]), [])

    def test_no(self) -> None:
        """Each result that means "no" is false."""
        for result, attribute in self.results():
            self.assertFalse(getattr(result, attribute))
            self.assertIs(bool(result), False, result)

    def test_yes(self) -> None:
        """Each result that means "yes" is true."""
        self.client.put_many({"k": "", "n": "-1"})
        self.client.election("e").campaign("me").campaign()
        self.client.semaphore("s", 2).acquire()
        for result, _ in self.results():
            self.assertIs(bool(result), True, result)

    def test_none_as_revision(self) -> None:
        """``if_mod_revision=None`` changes nothing, and the error names both things that it could mean."""
        self.client.set("k", "first")
        for write in (partial(self.client.set, "k", "second"), partial(self.client.delete, "k")):
            error = self.assertRaises(BadRequest, write, if_mod_revision=None)
            self.assertRegex(str(error), "pass 0 .* raftkv.client.ANY_REVISION")
        self.assertEqual(self.client.get("k"), "first")

    def test_any_revision(self) -> None:
        """A wrapper can pass on the default, also after pickling and beside another condition."""
        default = pickle.loads(pickle.dumps(raftkv.client.ANY_REVISION))
        self.client.set("k", "first", if_mod_revision=default, if_absent=True)
        self.client.set("k", "second", if_mod_revision=default)
        self.assertTrue(self.client.delete("k", if_mod_revision=default))
