"""The watchers of the seeds detect nodes with bugs."""

import dataclasses
from collections.abc import Callable, Sequence
from functools import partial
from itertools import count, islice
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from raftkv.config import NodeConfig
from raftkv.interfaces.watches import WatchEvent, WatchReceiver
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.replica import Replica
from raftkv.server.watching import Watches
from tests import marks
from tests.seeds.seed_search import assert_caught
from tests.simulator.simulation import Simulation, run_seed


class Lying:
    """A base class for receivers that change what a node sends."""

    def __init__(self, inner: WatchReceiver) -> None:
        self.inner = inner

    def begun(self, revision: int) -> None:
        self.inner.begun(revision)

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        return self.inner.changed(events, is_whole=is_whole)

    def progress(self, revision: int) -> None:
        self.inner.progress(revision)

    def ended(self, error: Any) -> None:
        self.inner.ended(error)


class Forgetful(Lying):
    """Drops one revision in ten."""

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        return bool(events[0].revision % 10 == 0) or super().changed(events, is_whole=is_whole)


class Repeating(Lying):
    """Repeats one revision in ten."""

    def changed(self, events: Sequence[WatchEvent], *, is_whole: bool) -> bool:
        if events[0].revision % 10 == 0:
            super().changed(events, is_whole=is_whole)
        return super().changed(events, is_whole=is_whole)


class Hurried(Lying):
    """Reports more progress than there is."""

    def progress(self, revision: int) -> None:
        super().progress(revision + 1)


def lying_node(liar: type[Lying]) -> Callable[[NodeConfig, Environment], Replica]:
    """Return a composition of nodes whose watches have a bug."""

    def compose(config: NodeConfig, world: Environment) -> Replica:
        assembled = assemble(config, world)
        watch = assembled.watch
        assembled.watch = lambda request, receiver: watch(request, liar(receiver))  # type: ignore[method-assign]
        return assembled

    return compose


def has_watchers(seed: int) -> bool:
    """Return whether a seed draws watchers."""
    return bool(Simulation(seed).watchers.settings.watchers)


class WatcherTests(SynchronousTestCase):
    """Whole runs with watchers."""

    def story(self, seed: int, compose: Any = assemble, **settings: Any) -> Simulation:
        """Return a simulation that has not begun, with watchers."""
        simulation = Simulation(seed, compose)
        if not simulation.watchers.settings.watchers:
            self.fail(f"seed {seed} has no watchers")
        simulation.watchers.settings = dataclasses.replace(simulation.watchers.settings, **settings)
        return simulation

    @marks.planted_bug
    def test_nodes_that_lie(self) -> None:
        """A node that drops or repeats events, or reports too much progress, is detected within a few seeds."""
        for liar, rules in (
            (Forgetful, ("watch reliable", "watch bookmark")),
            (Repeating, ("watch unique",)),
            (Hurried, ("watch bookmark", "watch unique", "watch order", "watch resumed", "stale watch")),
        ):
            assert_caught(self, partial(run_seed, compose=lying_node(liar)), *rules, suits=has_watchers)

    @marks.planted_bug
    def test_node_that_begins_in_the_past(self) -> None:
        """B54: a node that begins watches at its own, possibly old, state is detected."""

        begin = Watches.begin

        def at_once(watches: Watches, watch: Any) -> None:
            barrier = watches._barrier
            watches._barrier = lambda done: done(None)
            try:
                begin(watches, watch)
            finally:
                watches._barrier = barrier

        self.patch(Watches, "begin", at_once)
        assert_caught(self, run_seed, "stale watch", "watch resumed", suits=has_watchers)

    def test_much_happens(self) -> None:
        """A run with slow and restless watchers succeeds, and their streams end for several reasons."""
        simulation = self.story(
            next(islice(filter(has_watchers, count()), 1, None)),
            reading_seconds=1.0,
            window=1,
            stay_seconds=3.0,
            break_share=0.02,
            away_share=0.3,
        )
        outcome = simulation.run()
        self.assertEqual(outcome.failure, "")
        counts = simulation.watchers.counts
        self.assertGreater(counts["watches: left"], 3)
        self.assertGreater(counts["watches: refused or interrupted"], 1)
        self.assertGreater(simulation.watchers.expected.revision, 5)
        self.assertGreater(simulation.watchers.seen_revision, 1)

    def test_without_watchers(self) -> None:
        """Some runs have no watchers."""
        seed = next(seed for seed in range(100) if not has_watchers(seed))
        self.assertEqual(Simulation(seed).watchers.expected.revision, 0)
