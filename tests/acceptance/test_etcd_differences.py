"""raftkv beside a real etcd, with many seeds."""

from tests.functional.beside_etcd import BesideEtcdFollowerTestCase, BesideEtcdTenantTestCase, BesideEtcdTestCase

ONLY_NODES = True


class DifferenceTests(BesideEtcdTestCase):
    """Each seed continues with the keys and leases of the one before."""

    timeout = 900

    def test_like_etcd(self) -> None:
        """Random calls and watches over gRPC have the same responses, errors and events."""
        for seed in range(1, 21):
            self.compare_seed(seed, rounds=15)


class TenantDifferenceTests(BesideEtcdTenantTestCase, DifferenceTests):
    """The same inside a namespace."""


class FollowerDifferenceTests(BesideEtcdFollowerTestCase):
    """Three nodes of each."""

    timeout = 900

    def test_like_etcd(self) -> None:
        """A follower answers as one of etcd does, with a leader and without."""
        self.compare_seed(0, rounds=12)
        self.compare_without_leader()
