"""Changes ``raft.leaderPriority`` during the faults, and requires that the preferred node leads after them."""

import random
from dataclasses import replace

from raftkv.raft.settings import DEFAULT_PRIORITY
from tests.simulator.features.feature import Feature, Run
from tests.simulator.program_changes import run_in


class Priorities(Feature):
    """Give the nodes changing priorities as leader."""

    SHARE = 0.3

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv priorities {simulation.seed}")
        self._priorities = {name: self._draw() for name in self.cluster.names}
        self._has_ended = False

    def prepare(self) -> None:
        compose = self.simulation.compose
        self.simulation.compose = lambda config, environment: compose(
            replace(config, leader_priority=self._priorities[config.node_id]), environment
        )

    def start(self) -> None:
        self._change()

    def end(self) -> None:
        """Make the priorities equal, since the final checks expect that the leader stays."""
        self._has_ended = True
        for name in self.cluster.names:
            self._set(name, DEFAULT_PRIORITY)

    def settle(self) -> None:
        cluster, live = self.cluster, self.simulation.liveness
        voters = cluster.committed_configuration().voters - set(cluster.allowed_failures.out_of_service)
        preferred = self._rng.choice(sorted(voters))
        # If the message of a transfer is lost, the leader waits for 20 election timeouts before it tries again.
        cluster.network.settings = replace(cluster.network.settings, loss=0.0)
        self._set(preferred, 100)
        live.require(lambda: cluster.leader() == preferred and live.is_in_sync(), f"the preferred {preferred} leads")
        self._set(preferred, DEFAULT_PRIORITY)

    def _draw(self) -> int:
        return self._rng.choice((0, DEFAULT_PRIORITY, 70, 90))

    def _change(self) -> None:
        if not self._has_ended:
            self._set(self._rng.choice(self.cluster.names), self._draw())
            self.counts["priority_changes"] += 1
            self.cluster.clock.callLater(self._rng.uniform(0.0, 5.0), self._change)

    def _set(self, name: str, priority: int) -> None:
        self._priorities[name] = priority
        run_in(self.cluster, name, lambda replica: replica.driver.node.set_leader_priority(priority))
