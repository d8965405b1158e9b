"""The seeds reach what a node does when its memory is short."""

from __future__ import annotations

from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from raftkv.raft import follower
from raftkv.simulation.simulation import run_seed
from tests.seeds.seed_search import assert_caught


class BrokenRuleTests(SynchronousTestCase):
    def test_acknowledges_refused_entries(self) -> None:
        """A follower that acknowledges the entries for which it has no memory is detected."""
        honest = follower._within_memory

        def within_memory(state, message):
            entries = honest(state, message)
            if entries != message.entries:
                follower.acknowledge(state, message.sender, message.entries[-1].index)
            return entries

        self.patch(follower, "_within_memory", within_memory)
        assert_caught(self, partial(run_seed, features=["memory"]), "acknowledged before sync", start=1)
