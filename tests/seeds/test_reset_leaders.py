"""Seeds in which the connections of a leader with a lease are reset, so that it seems to have ended."""

import dataclasses
import random

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft.election import ElectionState
from raftkv.raft.reads import Promise
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator import simulation
from tests.simulator.churn import ChurnSettings
from tests.simulator.cluster import ClusterSettings
from tests.simulator.faults import FaultSettings
from tests.simulator.simulation import run_seed
from tests.simulator.workload import WorkloadSettings


class LeaseTests(SynchronousTestCase):
    """Leaders that seem to have ended, and have a lease."""

    def setUp(self) -> None:
        faults = FaultSettings(pause_seconds=0.5, mean_seconds=0.5, weights={"reset_leader": 1.0})
        self.patch(simulation, "draw_faults", lambda rng: faults)
        self.patch(simulation, "draw_churn", lambda rng: (0, ChurnSettings(pause_seconds=1.0, weights={})))

        def draw_leases(rng: random.Random, settings: ClusterSettings) -> ClusterSettings:
            return dataclasses.replace(settings, lease_reads=True)

        def draw_reads(rng: random.Random, settings: WorkloadSettings) -> WorkloadSettings:
            return dataclasses.replace(settings, lease_share=1.0, stale_share=0.0)

        self.patch(simulation, "draw_leases", draw_leases)
        self.patch(simulation, "draw_reads", draw_reads)

    def test_promises_hold(self) -> None:
        """However often the connections of a live leader are reset, its lease reads miss no write (6.4.1)."""
        for seed in range(4):
            outcome = run_seed(seed)
            self.assertEqual(outcome.failure, "", seed)
            self.assertGreater(outcome.network["closed"], 10)

    @marks.planted_bug
    def test_promises_forgotten(self) -> None:
        """Followers that forget their lease promises when connections are reset are detected (6.4.1)."""
        start_early_election = ElectionState.start_early_election

        def forget(election: ElectionState) -> None:
            election._promise = Promise()
            start_early_election(election)

        self.patch(ElectionState, "start_early_election", forget)
        assert_caught(self, run_seed, "linearizability")
