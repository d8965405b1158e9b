"""Simulates one seed of API servers on a cluster with faults. A run is short, since thousands are needed."""

from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Final

from raftkv.interfaces import Result
from raftkv.kvstore.commands import COMPACT
from raftkv.raft.messages import Entry
from tests.simulator.client_scenario import ClientScenario
from tests.simulator.kubernetes.api_server import ApiServer, ControlPlane
from tests.simulator.kubernetes.contenders import Contender
from tests.simulator.kubernetes.guarantees import CompactionRule, check_swaps
from tests.simulator.outcome import Outcome, paused_collector
from tests.simulator.ports.grpc_client import ClientConnection
from tests.simulator.shrinking import COMPLETE, Reduction

_FAULT_SECONDS: Final = 4.5
_SERVERS: Final = 2


class KubernetesSimulation(ClientScenario):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool, reduction: Reduction) -> None:
        rng = Random(f"raftkv kubernetes {seed}")
        self._fault_seconds = min(_FAULT_SECONDS, reduction.seconds or _FAULT_SECONDS)
        super().__init__(rng, keep_trace=keep_trace)
        cluster = self.cluster
        limits = replace(cluster.config("n1").limits, watch_buffer_bytes=rng.choice((16, 256, 65536)))
        engine = "rocksdb" if seed % 4 == 3 else "memory"
        cluster.adapt = lambda config: replace(config, limits=limits, engine=engine, engine_overlay_bytes=8000)
        self._window_bytes = rng.choice((512, 65535))
        self._connections: dict[str, list[ClientConnection]] = {name: [] for name in cluster.names}
        self.plane = ControlPlane(
            cluster=cluster,
            connect=self._connect,
            compactions=CompactionRule(cluster.replay.reference),
            uses_leases=rng.random() < 0.5,
        )
        self._servers = [ApiServer(self.plane, Random(rng.getrandbits(64))) for _ in range(_SERVERS)]
        del self._servers[max(1, reduction.clients or _SERVERS) :]
        first = self._servers[0]
        self.faults = self._draw_faults(reduction, self._burst(first.update), self._burst(first.get))

    def simulate(self) -> None:
        """Inject faults, and then require that every watch learns the latest revision."""
        cluster, rng, first = self.cluster, self._rng, self._servers[0]
        cluster.start_all()
        self._require(lambda: cluster.leader() is not None, "the cluster elects a leader")
        for server in self._servers:
            server.start()
        if interval_seconds := rng.choice((0, 0.2, 0.5)):
            first.run(first.compact_regularly(interval_seconds))
        if rng.random() < 0.03:
            first.run(first.delete_many(rng.uniform(0, 3)))
        is_quiet_later = rng.random() < 0.03
        for _ in range(2 if self.plane.uses_leases else 0):
            first.run(Contender(self.plane, Random(rng.getrandbits(64))).contend())
        self.faults.start()
        cluster.clock.run_until(self._fault_seconds)
        self.faults.end_all()
        self.plane.is_calm = True
        self._require(lambda: all(each.is_up_to_date for each in self._servers), "all watches are up to date")
        counts = self.plane.counts
        answered = counts["requested_progress"]
        self._require(lambda: counts["requested_progress"] > answered, "a progress request is answered")
        if is_quiet_later:
            self.plane.requests_progress = False
            self._require(lambda: counts["periodic_progress"] > 0, "an idle watch reports its progress")
        check_swaps(cluster.replay.reference, self.plane.swaps)
        counts["compactions_by_the_leader"] = sum(each.name[0] == COMPACT for each in cluster.replay.applied)
        counts["runs_with_a_regular_compactor"] = int(self.plane.compactions.is_in_force)

    def _burst(self, action: Callable[[str], Coroutine[Any, Any, None]]) -> Callable[[str, int], None]:
        def burst(node: str, calls: int) -> None:
            for _ in range(min(calls, 4)):
                self._servers[0].run(action(node))

        return burst

    def _connect(self, name: str) -> ClientConnection | None:
        cluster, life = self.cluster, self.cluster.nodes[name].life
        if life is None or life.replica is None or life.clock.is_paused:
            return None
        connection = ClientConnection(
            self._ports_of(name, life.replica, life.clock).site,
            life.clock,
            delay=cluster.network.delay,
            window_bytes=self._window_bytes,
        )
        self._connections[name].append(connection)
        return connection

    # -- what the nodes do (ClusterObserver) -------------------------------------------------------------------------

    def node_stopped(self, name: str) -> None:
        self.plane.counts["restarts"] += 1
        super().node_stopped(name)
        while self._connections[name]:
            self.cluster.clock.callLater(self.cluster.network.delay(), self._connections[name].pop().close)

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        self.plane.compactions.check()


@paused_collector()
def run_kubernetes_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    simulation = KubernetesSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    return simulation.run(seed, simulation.plane.counts)
