"""How the simulator corrupts a store."""

import random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.commands import pack_batch, put
from tests.simulator.corruption import POISON, put_stray_key, put_stray_value


class CorruptStoreTests(SynchronousTestCase):
    """How a store is corrupted."""

    def setUp(self) -> None:
        self.stores = (Store(), Store())
        self.write(1, b"a", b"1")

    def write(self, index: int, key: bytes, value: bytes) -> None:
        for store in self.stores:
            store.apply(index, pack_batch(0, 0, [put(key, value)]))

    def digests_differ(self) -> bool:
        wrong, right = self.stores
        self.assertEqual(wrong.revision, right.revision)
        return wrong.digest() != right.digest()

    def test_stray_key(self) -> None:
        """An additional key changes the digest for good, but no revision (B38)."""
        self.assertTrue(put_stray_key(self.stores[0], POISON))
        self.write(2, b"a", b"2")
        self.assertTrue(self.digests_differ())

    def test_stray_value(self) -> None:
        """A changed value changes the digest until its key is written again."""
        self.assertTrue(put_stray_value(self.stores[0], POISON, random.Random(1)))
        self.assertEqual(self.stores[0].get(b"a"), (POISON, 1, 1, 1, 0))
        self.assertTrue(self.digests_differ())
        self.write(2, b"a", b"2")
        self.assertFalse(self.digests_differ())

    def test_not_into_a_snapshot(self) -> None:
        """Nothing is changed while a snapshot is taken, since the snapshot would be inconsistent."""
        view = self.stores[0].capture()
        self.assertFalse(put_stray_key(self.stores[0], POISON))
        self.assertFalse(put_stray_value(self.stores[0], POISON, random.Random(1)))
        view.close()
