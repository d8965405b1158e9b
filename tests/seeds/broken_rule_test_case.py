"""The base class for tests that break a rule and expect the simulator to notice."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.server.node import assemble
from tests.seeds.seed_search import assert_caught
from tests.simulator import simulation
from tests.simulator.churn import ChurnSettings
from tests.simulator.cluster import Composition
from tests.simulator.faults import FaultSettings
from tests.simulator.simulation import run_seed
from tests.simulator.watchers import WatcherSettings


class BrokenRuleTestCase(SynchronousTestCase):
    """Nodes that break a rule."""

    def setUp(self) -> None:
        # Watchers have separate tests.
        self.patch(simulation, "draw_watchers", lambda rng: WatcherSettings(watchers=0))
        self.patch(simulation, "draw_steps", lambda rng: {})  # so have long entries

    def assert_caught(self, *rules: str, start: int = 0, compose: Composition = assemble) -> None:
        """Check that a seed fails with one of these rules; the search begins at ``start``."""
        assert_caught(self, partial(run_seed, compose=compose), *rules, start=start)

    def only(self, *kinds: str) -> None:
        """Inject only these faults, frequently, into a cluster with constant members."""
        faults = FaultSettings(pause_seconds=0.5, mean_seconds=0.5, weights=dict.fromkeys(kinds, 1.0))
        self.patch(simulation, "draw_faults", lambda rng: faults)
        self.patch(simulation, "draw_churn", lambda rng: (0, ChurnSettings(pause_seconds=1.0, weights={})))
