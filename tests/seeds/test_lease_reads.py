"""Lease reads and stale reads, with clocks within and beyond the configured bound, and with broken rules."""

import dataclasses
import random
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft import replication
from raftkv.raft.leadership import LeaderState
from raftkv.server.requests.read_barriers import Reads, StateAge
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator import simulation
from tests.simulator.cluster import ClusterSettings
from tests.simulator.faults import FaultSettings
from tests.simulator.simulation import run_seed
from tests.simulator.watchers import WatcherSettings
from tests.simulator.workload import WorkloadSettings

DRIFT = 0.7  # far beyond what any clock does, so that few stories suffice


class LeaseTestCase(SynchronousTestCase):
    """Runs with chosen clocks and reads."""

    def choose(self, *, bound: float, lease_share: float, drift: float = DRIFT) -> None:
        """Let clocks drift by ``drift`` while nodes expect ``bound``; all reads are lease reads, or all are stale."""

        def draw_leases(rng: random.Random, settings: ClusterSettings) -> ClusterSettings:
            return dataclasses.replace(settings, lease_reads=True, drift=drift, clock_drift_bound=bound)

        def draw_reads(rng: random.Random, settings: WorkloadSettings) -> WorkloadSettings:
            return dataclasses.replace(settings, lease_share=lease_share, stale_share=1 - lease_share)

        self.patch(simulation, "draw_leases", draw_leases)
        self.patch(simulation, "draw_reads", draw_reads)


class ClockTests(LeaseTestCase):
    """How wrong the clocks may be."""

    def test_within_the_bound(self) -> None:
        """Clocks that differ by a factor of five or more do no harm if the nodes know the bound."""
        for lease_share, seeds in ((1.0, (10, 11, 12)), (0.0, (3, 4))):
            self.choose(bound=DRIFT, lease_share=lease_share)
            for seed in seeds:
                self.assertEqual(run_seed(seed).failure, "", seed)

    @marks.planted_bug
    def test_leases_beyond_the_bound(self) -> None:
        """If clocks are worse than the nodes expect, lease reads miss writes, which is detected."""
        self.choose(bound=0.0, lease_share=1.0)
        assert_caught(self, run_seed, "linearizability", "read misses a write", start=226)

    @marks.planted_bug
    def test_ages_beyond_the_bound(self) -> None:
        """If clocks are worse than the nodes expect, states are older than reported, which is detected."""
        self.choose(bound=0.0, lease_share=0.0)
        assert_caught(self, run_seed, "staler than reported", "staler than asked", start=49)


@marks.planted_bug
class BrokenRuleTests(LeaseTestCase):
    """Each test breaks one rule."""

    def setUp(self) -> None:
        # Watchers have separate tests.
        self.patch(simulation, "draw_watchers", lambda rng: WatcherSettings(watchers=0))

    def test_longer_than_promised(self) -> None:
        """A leader that relies on a promise for too long is detected (B31)."""
        self.patch(
            replication, "lease_end", lambda answer, *, drift_bound: answer.sent_at + 3 * answer.promised_seconds
        )
        self.choose(bound=DRIFT, lease_share=1.0)
        assert_caught(self, run_seed, "linearizability", "read misses a write", start=46)

    def test_forgets_forwarded_writes(self) -> None:
        """A follower whose stale reads lack a write that it has acknowledged is detected."""
        self.patch(Reads, "reported", lambda reads, position: None)
        self.choose(bound=DRIFT, lease_share=0.0)
        assert_caught(self, run_seed, "older than reported")

    def test_forgets_its_last_life(self) -> None:
        """A restarted node that serves stale reads before it has caught up is detected."""
        create = Reads.__init__

        def create_trusting(reads: Reads, **parts: Any) -> None:
            create(reads, **parts)
            reads._covering_context = None

        self.patch(Reads, "__init__", create_trusting)
        restarts = FaultSettings(pause_seconds=2.0, mean_seconds=0.5, weights={"crash_all": 1.0})
        self.patch(simulation, "draw_faults", lambda rng: restarts)
        self.choose(bound=DRIFT, lease_share=0.0)
        assert_caught(self, run_seed, "older than reported")

    def test_before_the_first_commit(self) -> None:
        """A new leader that serves lease reads before its first commit is detected (B29)."""
        self.patch(LeaderState, "_has_committed_in_term", lambda leadership: True)
        stale = ("linearizability", "read misses a write", "staler than reported", "staler than asked")
        assert_caught(self, run_seed, *stale, "InvariantViolation", "ProposalDropped", start=1)

    def test_counted_from_the_answer(self) -> None:
        """A node that counts the age of its state from the response, and not from the request, is detected."""
        self.patch(
            StateAge, "confirmed", lambda fresh, asked: setattr(fresh, "_complete_as_of", fresh._steady_seconds())
        )
        self.choose(bound=0.0, lease_share=0.0, drift=0.0)
        assert_caught(self, run_seed, "staler than reported", "staler than asked", start=0)
