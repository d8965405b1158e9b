"""raftkv beside a real etcd. ``tests/acceptance`` has more seeds."""

from tests.functional.beside_etcd import BesideEtcdTestCase


class DifferenceTests(BesideEtcdTestCase):
    """One seed."""

    def test_like_etcd(self) -> None:
        """Random calls and watches over gRPC have the same responses, errors and events."""
        self.compare_seed(0, rounds=8)
