"""Seeds in which another machine sends requests without a login."""

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.access import caller_rights
from tests.seeds.seed_search import assert_caught
from tests.simulator.shrinking import Reduction
from tests.simulator.simulation import run_seed

run = partial(run_seed, features=["outsiders"], reduction=Reduction(seconds=10.0))


class OutsiderTests(SynchronousTestCase):
    def test_refused(self) -> None:
        """Under faults, no node serves such a client, and the clients of its own machine continue."""
        outcome = run(1)
        self.assertEqual(outcome.details, "")
        self.assertGreater(outcome.operations["outsiders_refused"], 0)

    def test_rights_of_anonymous(self) -> None:
        """It is no violation that a closed cluster serves what it has granted to anonymous."""
        self.assertEqual(run(2701110167).details, "")

    def test_caught(self) -> None:
        """The simulator finds a node that serves it."""
        self.patch(caller_rights, "default_refusal", lambda *arguments, **options: None)
        assert_caught(self, run, "outsider served", start=1)
