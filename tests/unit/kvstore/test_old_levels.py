"""Stored logs in which a release up to 0.10.0 has lowered the feature level."""

from twisted.trial.unittest import SynchronousTestCase

from raftkv.kvstore import Store
from raftkv.kvstore.commands import FEATURES_IN_USE, OK, compact, delete, put, set_feature_level
from tests.unit.kvstore.helpers import apply


class LoweringTests(SynchronousTestCase):
    def test_binary_key(self):
        """The level stays until no readable revision has a binary key."""
        store = Store()
        apply(store, set_feature_level(4))
        for command, status in (
            (put(b"\xfd", b""), FEATURES_IN_USE),
            (delete(b"\xfd"), FEATURES_IN_USE),
            (compact(2), OK),
        ):
            self.assertEqual(apply(store, command, set_feature_level(2))[1][0], status)
