"""A small sweep; ``tests/acceptance/test_all_costs.py`` has all requests."""

from twisted.trial.unittest import SynchronousTestCase

from tests import marks
from tests.unit.costs.sweep import growing, reason_for

TIER = marks.long

KEYS = "/v1/kv[^/]|/v1/kv/k|/v1/txn|KV/|RPC r"


class CostTests(SynchronousTestCase):
    def assert_steady(self, crowd, only, engine="memory", count=300):
        found = growing(crowd, count, engine, only)
        self.assertEqual({name: lines for name, lines in found.items() if not reason_for(crowd, name)}, {})

    def test_versions(self):
        """Reading the past of a key does not depend on its later versions."""
        self.assert_steady("versions", KEYS)

    def test_late_versions_in_engine(self):
        """That also holds with an engine, for a key that was long quiet and then often deleted."""
        self.assert_steady("late_versions", KEYS, "lmdb")

    def test_other_keys(self):
        """A page at a recent revision does not depend on the rest of its range."""
        self.assert_steady("other_keys", KEYS, count=1000)

    def test_watches(self):
        """Changes of keys and of users do not depend on the watches of others."""
        self.assert_steady("watches", "KV/|Watch|Auth/User")

    def test_leases_and_locks(self):
        """Leases, locks and their pages do not depend on the others."""
        self.assert_steady("locks", "[Ll]ease|[Ll]ock", count=500)

    def test_renewed_leases(self):
        """No turn grows with the leases that were renewed while one was not."""
        self.assert_steady("renewed_leases", "idle", count=1000)

    def test_detection(self):
        """The sweep reports a request whose work grows."""
        self.assertEqual([*growing("users", 100, only="GET /v1/auth/users")], ["GET /v1/auth/users"])
