"""Forwarded writes, or their responses, that arrive after leadership has moved away and returned.

The other faults break a connection long before that. A real node may read a request so late because it has stopped
reading from that connection for a while.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from raftkv.config import NodeConfig
from raftkv.interfaces import Command
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from raftkv.testing.clock import NodeClock
from tests.simulator.cluster import Composition
from tests.simulator.fault_schedule import WeightedFaultSchedule
from tests.simulator.features.feature import Feature, Run


class _Delays(WeightedFaultSchedule):
    """Holds the forwarded requests of one leader at a time, or its responses to them."""

    NUMBERED_FROM = 23000
    CALLED = "delay"

    def __init__(self, simulation: Run, rng: random.Random) -> None:
        weights = {"late_requests": 2.0, "late_responses": 1.0}
        super().__init__(simulation.cluster, random=rng, pause_seconds=4.0, weights=weights, without=simulation.without)
        self._write_burst = simulation.workload.write_burst
        self._holds: tuple[str, str] | None = None  # at which node, and what
        self._held: list[Callable[[], object]] = []

    def compose(self, compose: Composition, config: NodeConfig, environment: Environment) -> Replica:
        """Assemble a node whose forwarded writes can be held, whichever port they come from."""
        replica, clock = compose(config, environment), environment.clock
        assert isinstance(clock, NodeClock)  # for mypy
        accept = replica.write

        def pass_on(what: str, call: Callable[[], None]) -> None:
            if self._holds == (clock.name, what):
                self._count(f"held {what}")
                self._held.append(partial(clock.run, call))
            else:
                call()

        def write(commands: Sequence[Command], done: Callable[[Any], None], **options: Any) -> None:
            def respond(outcome: Any) -> None:
                pass_on("responses", partial(done, outcome))

            if options.get("forwarded"):
                pass_on("requests", partial(accept, commands, respond, **options))
            else:
                accept(commands, done, **options)

        replica.write = write  # type: ignore[method-assign]  # the ports get the replica itself
        return replica

    def start(self) -> None:
        """Begin to inject faults."""
        self._next()

    def end(self) -> None:
        """Inject no more faults, and hold nothing."""
        super().end()
        self._release()

    def late_requests(self) -> None:
        """The leader reads forwarded writes only after it was elected again."""
        self._hold("requests")

    def late_responses(self) -> None:
        """The leader commits forwarded writes, but responds only after it was elected again."""
        self._hold("responses")

    def _hold(self, what: str) -> None:
        cluster, rng, leader = self._cluster, self._random, self._cluster.leader()
        if leader is None or self._holds is not None:
            return
        self._holds = (leader, what)
        self._write_burst(rng.choice([name for name in cluster.names if name != leader]), rng.randint(1, 4))
        steps: list[tuple[float, Callable[[], None]]] = [(0.0, partial(cluster.transfer_leadership, None))]
        if rng.random() < 0.5:
            pause_seconds = 2 * cluster.settings.election_timeout_seconds
            steps = [(0.0, partial(cluster.pause, leader)), (pause_seconds, partial(cluster.resume, leader))]
        steps += [(0.3, partial(cluster.transfer_leadership, leader)), (0.3, self._release)]
        seconds = rng.uniform(0.0, 0.1)
        for wait_seconds, step in steps:
            seconds += wait_seconds
            cluster.clock.callLater(seconds, self._unless_over, step)

    def _unless_over(self, step: Callable[[], None]) -> None:
        if not self._is_over:
            step()

    def _release(self) -> None:
        held, self._held, self._holds = self._held, [], None
        for call in held:
            call()


class LateWrites(Feature):
    """Delay forwarded writes and their responses until their leader has been replaced and elected again."""

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._delays = _Delays(simulation, random.Random(f"raftkv late writes {simulation.seed}"))
        self.schedules.append(self._delays)

    def prepare(self) -> None:
        self.simulation.compose = partial(self._delays.compose, self.simulation.compose)

    def start(self) -> None:
        self._delays.start()

    def end(self) -> None:
        self._delays.end()
