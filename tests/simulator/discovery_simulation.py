"""Simulates one node more than ``discovery.expect``, with a source that shows each node another, changing part (B96).

There may never be two clusters. After the faults there has to be one, which then survives a lost disk, a change of
all addresses (B94), new machines under new names, and a restart with stale names. The nodes use their real protocols on
the Raft port.
"""

import time
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from raftkv.config import NodeConfig
from raftkv.interfaces import FoundingReport, Identity, Joined
from raftkv.membership.discovery_services import LATER_QUERY_SECONDS
from raftkv.protocols.framing import FrameLimits
from raftkv.protocols.raft_port.state_probe import EmptyNodePort
from raftkv.server.bootstrap import Report, SearchEnvironment, Services
from raftkv.server.environment import Environment
from raftkv.server.node import assemble
from raftkv.server.node_identity import has_begun
from raftkv.server.replica import Replica
from raftkv.testing.clock import NodeClock
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterSettings, Life, SimulatedNode
from tests.simulator.fault_schedule import independent_rng
from tests.simulator.features.address_changes import with_real_transport
from tests.simulator.features.machine_replacements import simulated_finder, start_search
from tests.simulator.network import NetworkSettings, ProcessConnections
from tests.simulator.outcome import Outcome, outcome_of, paused_collector
from tests.simulator.shrinking import COMPLETE, Reduction
from tests.simulator.transport import SimulatedForwarder

_FAULT_SECONDS: Final = 20.0
_READY_SECONDS: Final = 8.0  # for a restart, if all running nodes can connect


class DiscoveringCluster(CheckedCluster):
    """Nodes that know only their source.

    :param expect: ``discovery.expect``.
    :param voters: ``discovery.voters``; 0 for none.
    :ivar counts: of faults, by kind.
    """

    def __init__(self, seed: int, *, settings: ClusterSettings, expect: int, voters: int, keep_trace: bool) -> None:
        self._expect = expect
        self._voters = voters
        super().__init__(
            settings=settings,
            network_settings=NetworkSettings(max_delay_seconds=(0.002, 0.02, 0.05)[seed % 3]),
            seed=seed,
            compose=self._assemble,
            keep_trace=keep_trace,
        )
        self.counts: Counter[str] = Counter()
        self.adapt = self._with_discovery
        self._hosts = {name: name for name in self.names}
        self._views = dict.fromkeys(self.names, self.names)  # the nodes that the source shows to each
        self._cluster_id = ""
        self._promised = {""}
        self._faults_end = 0.0

    # -- the run -----------------------------------------------------------------------------------------------------

    def run(self, seed: int, *, fault_seconds: float) -> Outcome:
        """Simulate, and return the result."""
        began, failure, details = time.process_time(), "", ""
        try:
            self.simulate(fault_seconds)
        except Exception as error:
            failure, details = f"{type(error).__name__}: {error}".splitlines()[0], traceback.format_exc()
        return outcome_of(
            self,
            seed=seed,
            failure=failure,
            details=details,
            cpu_seconds=time.process_time() - began,
            operations={},
            faults=dict(self.counts),
            injected=[],
        )

    def simulate(self, fault_seconds: float) -> None:
        """Inject faults, and then require progress."""
        self._faults_end = fault_seconds
        self.start_all()
        while self.clock.seconds() < fault_seconds:
            fault = self.random.choice([*[self._hide_one] * 4, self._garble_view, self._restart, self._cut_link])
            self.counts[fault.__name__.lstrip("_")] += 1
            fault(self.random.choice(self.names))
            self.clock.run_until(self.clock.seconds() + self.random.uniform(0, 2.5))
        self._views = dict.fromkeys(self.names, self.names)
        self.clock.run_until(self.clock.seconds() + 10)
        self.counts["founded under faults" if self._cluster_id else "founded afterwards"] += 1
        if not self._cluster_id:
            extra = self.random.choice(self.names)
            self.crash(extra, power_loss=False)
            self._hide_one(extra)
            self._require(lambda: bool(self._cluster_id), "the expected nodes found a cluster")
            self._views = dict.fromkeys(self.names, self.names)
            self.start(extra)
        self._require(self._is_complete, "all nodes are voters")
        for name in self.names:
            self.crash(name, power_loss=True)
            self._hosts[name] = f"{name}-moved"
        self.lose_disk(self.random.choice(self.names))
        self.start_all()
        self._require(self._is_complete, "all nodes are voters at their new addresses")
        for _ in range(self.random.randint(1, 4)):
            self._replace_machine()
        self._restart_with_stale_names()

    def _add_machine(self) -> str:
        new = f"n{len(self.nodes) + 1}"
        random = independent_rng(self.random)
        self.nodes[new] = SimulatedNode(new, settings=self.settings, random=random, is_founder=True)
        self._hosts[new] = new
        self.names = [*self.names, new]
        return new

    def _show(self, names: list[str]) -> None:
        self._views = dict.fromkeys(self.nodes, names)

    def _replace_machine(self) -> None:
        """Start a new machine and end an old one, in any order, and with a fault of the source or of a link."""
        rng = self.random
        old = rng.choice((self.leader(), None)) or rng.choice(self.names)
        self.counts["replaced machines"] += 1
        new = self._add_machine()
        self._show(self.names)
        self.clock.callLater(rng.uniform(0, 4), self.start, new)
        end = rng.choice((partial(self.stop, hand_over=True), partial(self.crash, power_loss=True)))
        self.clock.callLater(rng.uniform(0, 6), end, old)
        self.clock.callLater(rng.uniform(0, 6), rng.choice((self._garble_view, self._cut_link)), rng.choice(self.names))
        self.clock.run_until(self.clock.seconds() + 6)
        self.names = [name for name in self.names if name != old]
        self._show(self.names)
        self._require(self._is_complete, f"{new} votes instead of {old}")

    def _restart_with_stale_names(self) -> None:
        """Restart a voter that cannot dial another follower for a while, or the reverse. That follower may be down."""
        rng, stale_names = self.random, self.streams.stale_names
        self.network.heal()
        self._require(lambda: all(map(self._is_ready, self.names)) and not any(self.streams.stalled()), "all are ready")
        name = rng.choice(self.names)
        self.stop(name, hand_over=True)
        self._require(lambda: not self.nodes[name].is_running and self.leader() is not None, f"{name} stops")
        other = rng.choice([each for each in self.names if each not in (name, self.leader())])
        stale_names.update(rng.sample([(name, other), (other, name)], rng.randint(1, 2)))
        deadline = self.clock.seconds() + _READY_SECONDS
        if is_down := rng.random() < 0.25:
            self.crash(other, power_loss=True)
        else:
            self.clock.callLater(stale_seconds := rng.uniform(1, 8), stale_names.clear)
            deadline += stale_seconds
        self.counts["stale names of a stopped voter" if is_down else "stale names"] += 1
        self.start(name)
        self._require(partial(self._is_ready, name), f"{name} is ready again", step_seconds=0.1)
        if self.clock.seconds() > deadline:
            raise Violation("ready too late", name)
        if stale_names and not is_down and self.leader() != name:
            raise Violation("ready too early", f"{name} and {other} are not connected")
        stale_names.clear()
        if is_down:
            self.start(other)

    def _replica(self, name: str) -> Replica | None:
        life = self.nodes[name].life
        return life.replica if life is not None else None

    def _is_ready(self, name: str) -> bool:
        replica = self._replica(name)
        return replica is not None and replica.is_ready()[0] and "join_incomplete" not in replica.status()["alarms"]

    def _hide_one(self, hidden: str) -> None:
        self._views = {name: [each for each in self.names if each != hidden] for name in self.names}

    def _garble_view(self, name: str) -> None:
        self._views[name] = self.random.sample(self.names, self.random.choice((0, 1, self._expect, self._expect)))

    def _restart(self, name: str) -> None:
        self.crash(name, power_loss=True)
        self.clock.callLater(self.random.uniform(0, 4), self.start, name)

    def _cut_link(self, name: str) -> None:
        self.network.block(name, self.random.choice([each for each in self.names if each != name]))
        self.clock.callLater(self.random.uniform(0, 4), self.network.heal)

    def _report(self, name: str, report: Report) -> FoundingReport | None:
        """Return the response to a probe. The first promise of a set may not arrive."""
        if (progress := report()) is not None and progress.promised not in self._promised:
            self._promised.add(progress.promised)
            self._maybe_isolate(name)
        return progress

    def _maybe_isolate(self, name: str) -> None:
        """Let the others see a complete set without the node that is one step ahead of them."""
        if self.clock.seconds() >= self._faults_end or self.random.random() < 0.4:
            return
        self.counts["isolate"] += 1
        self.network.partition([name], [each for each in self.names if each != name])
        self.clock.callLater(6, self.network.heal)
        self._hide_one(name)
        self.clock.callLater(0, self._restart, self.random.choice(self.names))

    def _require(self, condition: Callable[[], bool], what: str, *, step_seconds: float = 0.5) -> None:
        deadline = self.clock.seconds() + 4 * LATER_QUERY_SECONDS
        while not condition():
            if self.clock.seconds() > deadline:
                raise Violation("no progress", what)
            self.clock.run_until(self.clock.seconds() + step_seconds)

    def _is_complete(self) -> bool:
        configuration, nodes = self.committed_configuration(), [self.nodes[name] for name in self.names]
        voters = {
            (each.raft_addr, each.incarnation) for each in map(configuration.members.__getitem__, configuration.voters)
        }
        return (
            voters == {(self._address_of(node.name), node.incarnation) for node in nodes}
            and all(node.raft is not None and node.raft.configuration == configuration for node in nodes)
            and not configuration.is_joint
            and self._has_one_history()
        )

    def _has_one_history(self) -> bool:
        lives = (self.nodes[name].life for name in self.names)
        ids = {life.replica.leadership().history_id if life and life.replica else "" for life in lives}
        return len(ids) == 1 and "" not in ids

    # -- the nodes ---------------------------------------------------------------------------------------------------

    def start(self, name: str) -> None:
        """Start a node; without data, it looks for its cluster first."""
        node = self.nodes[name]
        if node.is_running or has_begun(node.disk):
            super().start(name)
            return
        life = node.life = Life(clock=NodeClock(self.clock, name=name, rate=node.rate))
        self._owners[life.clock] = (name, life)
        self._find_cluster(node, life)

    def _search_environment(
        self, node: SimulatedNode, life: Life, identity: Identity, process: ProcessConnections
    ) -> SearchEnvironment:
        def raft_port(report: Report) -> Services:
            port = EmptyNodePort(
                identity=identity,
                endpoint=self.streams.server(identity.raft_addr, life.clock),
                clock=life.clock,
                limits=FrameLimits(),
                report=partial(self._report, node.name, report),
            )
            return [port]

        return replace(
            super()._search_environment(node, life, identity, process),
            client_ports=lambda waiting: (),
            raft_port=raft_port,
            make_client=lambda: SimulatedForwarder(self.network, process),
            make_finder=lambda: simulated_finder(self, identity, life.clock, self._listed),
            found=partial(self._begin, node.name),
        )

    def _begin(self, name: str, joined: Joined) -> None:
        self.trace.note(f"{name} begins in {joined.cluster_id}")
        if self._cluster_id not in ("", joined.cluster_id):
            raise Violation("two clusters", f"{name} belongs to {joined.cluster_id}, others to {self._cluster_id}")
        if not self._cluster_id:
            self._maybe_isolate(name)
        self._cluster_id = joined.cluster_id

    def _assemble(self, config: NodeConfig, environment: Environment) -> Replica:
        node = assemble(config, with_real_transport(environment, self.streams))
        start_search(self, node, environment, self._listed)
        return node

    def _listed(self, asker: str) -> list[str]:
        return self._views[asker]

    def _address_of(self, name: str, port: int = 8082) -> str:
        return f"{self._hosts[name]}:{port}"

    def _with_discovery(self, config: NodeConfig) -> NodeConfig:
        return replace(
            config,
            peers={},
            discovery_source="simulated",
            discovery_expect=self._expect,
            discovery_voters=self._voters,
            raft_advertised_addr=self._address_of(config.node_id),
            rpc_advertised_addr=self._address_of(config.node_id, 8081),
        )


@paused_collector()
def run_discovery_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed; of a reduction, only the time applies."""
    expect = (3, 3, 2, 5)[seed % 4]
    nodes = expect + 1
    cluster = DiscoveringCluster(
        seed,
        settings=ClusterSettings(nodes=nodes),
        expect=expect,
        voters=0 if nodes % 2 else nodes,
        keep_trace=keep_trace,
    )
    return cluster.run(seed, fault_seconds=_FAULT_SECONDS if reduction.seconds is None else reduction.seconds)
