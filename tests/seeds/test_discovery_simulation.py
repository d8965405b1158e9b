"""Simulations of nodes that find each other through a source."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from raftkv.membership.discovered_founding import FoundingAgreement
from raftkv.simulation.discovery_simulation import run_discovery_seed
from tests.seeds.seed_search import assert_caught


class DiscoverySimulationTests(SynchronousTestCase):
    """Some seeds."""

    def test_one_cluster(self) -> None:
        """B96, B94: nodes that see different parts of a source found one cluster, which survives new addresses."""
        for seed in range(4):
            outcome = run_discovery_seed(seed)
            self.assertEqual(outcome.failure, "", f"seed {seed}: {outcome.details}")

    def test_reset_during_handshake(self) -> None:
        """The leader dials a member again whose process has ended while their connection was being opened."""
        self.assertEqual(run_discovery_seed(56).failure, "")

    def test_without_promises(self) -> None:
        """The simulator finds two clusters if nodes found one as soon as all report the same set."""
        self.patch(FoundingAgreement, "_collect_promises", lambda agreement, survey: agreement._found())
        assert_caught(self, run_discovery_seed, "two clusters", start=20)

    def test_same_story(self) -> None:
        """The same seed gives the same run."""
        self.assertEqual(*(run_discovery_seed(2).digest for _ in range(2)))
