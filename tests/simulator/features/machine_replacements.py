"""Gives the nodes a faulty ``discovery.source``, and replaces machines under new names during the other faults.

The old machines return at the end, and must get their votes back or be standbys. In
:mod:`tests.simulator.rollout_simulation` they stay away.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from raftkv.common.discovery.source_model import usable_addresses
from raftkv.config import NodeConfig
from raftkv.interfaces import Identity, Standing
from raftkv.membership.discovery_services import MemberSearch, NodeFinder
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.raft_port.state_probe import probe_state
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from raftkv.testing.clock import NodeClock
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.fault_schedule import FaultSchedule
from tests.simulator.features.address_changes import use_real_transport
from tests.simulator.features.feature import Feature, Run

Listed = Callable[[str], Sequence[str]]  #: returns the nodes that the source shows to a node

_log = Logger()


def simulated_finder(cluster: CheckedCluster, identity: Identity, clock: NodeClock, listed: Listed) -> NodeFinder:
    """Return a finder that sends real probes on simulated connections."""
    warnings, asker = RateLimitedLog(_log, clock.seconds), replace(identity, cluster_id="")

    def look_up() -> Deferred[tuple[str, ...]]:
        addresses = [cluster.config(name).raft_advertised_addr for name in listed(identity.node_id)]
        return deferLater(clock, cluster.random.uniform(0, 0.3), usable_addresses, addresses)

    def ask(address: str) -> Deferred[Standing]:
        endpoint = cluster.streams.client(address, clock)
        return probe_state(endpoint, peer=None, identity=asker, clock=clock, limits=FrameLimits(), warnings=warnings)

    return NodeFinder("simulated", look_up=look_up, ask=ask, clock=clock)


def start_search(cluster: CheckedCluster, node: Replica, environment: Environment, listed: Listed) -> None:
    """Let a node ask the source about the members that it cannot reach, as a process does."""
    clock = environment.clock
    assert isinstance(clock, NodeClock)
    MemberSearch(
        cluster_id=node.identity.cluster_id,
        transport=node.transport,
        finder=simulated_finder(cluster, node.identity, clock, listed),
        clock=clock,
        surveyed=node.replacement.surveyed,
    ).startService()


class MachineExchanges(FaultSchedule):
    """Lets a spare machine join, and switches a voter off before or after that."""

    NUMBERED_FROM = 21000

    def __init__(self, simulation: Run, rng: random.Random) -> None:
        super().__init__(simulation.cluster, random=rng, pause_seconds=5.0, without=simulation.without)
        self._churn = simulation.churn
        self._old = ""

    def start(self) -> None:
        """Begin to replace machines."""
        self._next()

    def _begin(self, number: int, kind: str, rng: random.Random) -> None:
        cluster = self._cluster
        voters = cluster.committed_configuration().voters
        if self._old in voters and not cluster.nodes[self._old].is_running:
            return  # the previous replacement is in progress
        self._record(number, "replace_machine")
        self._count("replaced machines")
        self._old = rng.choice(sorted(voters))
        self._churn.grow()
        cluster.clock.callLater(rng.uniform(0.0, 3.0), self._switch_off, self._old, rng)

    def _switch_off(self, name: str, rng: random.Random) -> None:
        if self._is_over:
            return
        if rng.random() < 0.3:
            self._cluster.stop(name, hand_over=True)
        else:
            self._cluster.crash(name, power_loss=rng.random() < 0.5)


class Replacements(Feature):
    """Replace machines under new names, with discovery; only in runs that have spare machines."""

    SHARE = 0.25

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv source {simulation.seed}")
        self._exchanges = MachineExchanges(simulation, random.Random(f"raftkv replacements {simulation.seed}"))
        self._former: set[str] = set()
        self.schedules.append(self._exchanges)

    def prepare(self) -> None:
        simulation = self.simulation
        if not self.cluster.settings.spares:
            return
        if simulation.features.keys().isdisjoint(("moves", "links")):
            use_real_transport(simulation)
        compose, voters = simulation.compose, self._rng.choice((0, 3))

        def with_source(config: NodeConfig, environment: Environment) -> Replica:
            node = compose(replace(config, discovery_source="simulated", discovery_voters=voters), environment)
            start_search(self.cluster, node, environment, self._listed)
            return node

        simulation.compose = with_source
        self._exchanges.start()

    def end(self) -> None:
        self._exchanges.end()
        self.counts["former_members"] = len(self._former)

    def _listed(self, asker: str) -> list[str]:
        """Return the running nodes that a node can reach, and sometimes any part of all."""
        cluster, rng = self.cluster, self._rng
        if (life := cluster.nodes[asker].life) is not None and life.replica is not None:
            self._former |= life.replica.replacement.former_members()
        if rng.random() < 0.2:
            return rng.sample(cluster.names, rng.randint(0, len(cluster.names)))
        running = (name for name, node in cluster.nodes.items() if node.is_running)
        return [name for name in running if not cluster.network.is_blocked(asker, name)]
