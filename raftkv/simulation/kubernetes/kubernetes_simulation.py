"""Simulates one seed of API servers on a cluster with faults. A run is short, since thousands are needed."""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Final

from twisted.logger import globalLogPublisher

from raftkv.client_ports import ClientPorts, PortEnvironment, client_ports
from raftkv.interfaces import Result
from raftkv.kvstore.commands import COMPACT
from raftkv.raft.messages import Entry
from raftkv.simulation.checked_cluster import CheckedCluster
from raftkv.simulation.checkers import Violation
from raftkv.simulation.faults import Faults, FaultSettings, draw_network
from raftkv.simulation.final_checks import LoggedFailures, describe_event
from raftkv.simulation.kubernetes.api_server import ApiServer, ControlPlane
from raftkv.simulation.kubernetes.contenders import Contender
from raftkv.simulation.kubernetes.guarantees import CompactionRule, check_swaps
from raftkv.simulation.liveness import LIVENESS_SECONDS
from raftkv.simulation.log_replay import AppliedWrites
from raftkv.simulation.outcome import Outcome, outcome_of, paused_collector
from raftkv.simulation.ports.grpc_client import ClientConnection
from raftkv.simulation.random_settings import draw_cluster, draw_leases
from raftkv.simulation.shrinking import COMPLETE, Reduction
from raftkv.testing.cluster import ClusterObserver

_FAULT_SECONDS: Final = 4.5
_SERVERS: Final = 2
_USUAL_FAULTS: Final = ("crash", "crash_leader", "isolate", "isolate_leader", "transfer")  # in every run
_LASTING_FAULTS: Final = ("flipped_bits", "full_disk")  # in none: they need an operator


class _RepeatedWrites(AppliedWrites):
    """Two servers may send the same delete, so equal commands in the log are no error."""

    def note(self, entry: Entry, results: Sequence[Result]) -> None:
        """See :func:`check_swaps` for the check that replaces this one."""


class KubernetesSimulation(ClusterObserver):
    """One run."""

    def __init__(self, seed: int, *, keep_trace: bool, reduction: Reduction) -> None:
        rng = self._rng = Random(f"raftkv kubernetes {seed}")
        self._fault_seconds = min(_FAULT_SECONDS, reduction.seconds or _FAULT_SECONDS)
        settings = replace(
            draw_leases(rng, draw_cluster(rng)),
            nodes=3,
            election_timeout_seconds=0.5,
            snapshot_interval_seconds=1.0,
            snapshot_threshold_bytes=1024,
            trailing_entries=rng.choice((0, 2, 30)),
            raft_bounds={},
            history_max_revisions=rng.choice((2, 5, 50)),
        )
        cluster = self.cluster = CheckedCluster(
            settings=settings, network_settings=draw_network(rng), seed=rng.getrandbits(64), keep_trace=keep_trace
        )
        limits = replace(cluster.config("n1").limits, watch_buffer_bytes=rng.choice((256, 65536)))
        engine = "rocksdb" if seed % 4 == 3 else "memory"
        cluster.adapt = lambda config: replace(config, limits=limits, engine=engine, engine_overlay_bytes=8000)
        cluster.applied_writes = _RepeatedWrites()
        cluster.observers.append(self)
        self._window_bytes = rng.choice((512, 65535))
        self._ports: dict[str, ClientPorts] = {}
        self._connections: dict[str, list[ClientConnection]] = {name: [] for name in cluster.names}
        self.plane = ControlPlane(
            cluster=cluster,
            connect=self._connect,
            compactions=CompactionRule(cluster.replay.reference),
            uses_leases=rng.random() < 0.5,
        )
        self._servers = [ApiServer(self.plane, Random(rng.getrandbits(64))) for _ in range(_SERVERS)]
        del self._servers[max(1, reduction.clients or _SERVERS) :]
        others = rng.sample([each for each in Faults.KINDS if each not in _LASTING_FAULTS], 5)
        self.faults = Faults(
            cluster,
            random=Random(rng.getrandbits(64)),
            settings=FaultSettings(
                pause_seconds=rng.choice((0.6, 1.0)),
                mean_seconds=rng.choice((0.4, 0.8)),
                weights=dict.fromkeys(others, 0.5) | dict.fromkeys(_USUAL_FAULTS, 1.0),
            ),
            write_burst=self._burst(self._servers[0].update),
            read_burst=self._burst(self._servers[0].get),
            without=reduction.without,
        )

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

    def _require(self, condition: Callable[[], bool], what: str) -> None:
        if not self.cluster.clock.run_while(lambda: not condition(), limit_seconds=LIVENESS_SECONDS):
            raise Violation("liveness", f"not within {LIVENESS_SECONDS:g} seconds: {what}")

    def _burst(self, action: Callable[[str], Coroutine[Any, Any, None]]) -> Callable[[str, int], None]:
        def burst(node: str, calls: int) -> None:
            for _ in range(min(calls, 4)):
                self._servers[0].run(action(node))

        return burst

    def _connect(self, name: str) -> ClientConnection | None:
        cluster, life = self.cluster, self.cluster.nodes[name].life
        if life is None or life.replica is None or life.clock.is_paused:
            return None
        if name not in self._ports:
            environment = PortEnvironment(
                clock=life.clock, wall_seconds=cluster.wall_seconds, random=Random(self._rng.random())
            )
            self._ports[name] = client_ports(life.replica, cluster.config(name), environment)
            self._ports[name].authorizer.startService()
        connection = ClientConnection(
            self._ports[name].site, life.clock, delay=cluster.network.delay, window_bytes=self._window_bytes
        )
        self._connections[name].append(connection)
        return connection

    # -- what the nodes do (ClusterObserver) -------------------------------------------------------------------------

    def node_stopped(self, name: str) -> None:
        self.plane.counts["restarts"] += 1
        self._ports.pop(name, None)
        while self._connections[name]:
            self.cluster.clock.callLater(self.cluster.network.delay(), self._connections[name].pop().close)

    def entry_applied(self, name: str, entry: Entry, results: Sequence[Result]) -> None:
        self.plane.compactions.check()


@paused_collector()
def run_kubernetes_seed(seed: int, *, keep_trace: bool = False, reduction: Reduction = COMPLETE) -> Outcome:
    """Simulate one seed."""
    began, failure, details = time.process_time(), "", ""
    simulation = KubernetesSimulation(seed, keep_trace=keep_trace, reduction=reduction)
    logged = LoggedFailures(alarms_count=True)
    globalLogPublisher.addObserver(logged)
    try:
        simulation.simulate()
        if logged.events:
            raise Violation("logged failure", "; ".join(map(describe_event, logged.events)))
    except Exception as error:
        failure, details = f"{type(error).__name__}: {error}".splitlines()[0], traceback.format_exc()
    finally:
        globalLogPublisher.removeObserver(logged)
    return outcome_of(
        simulation.cluster,
        seed=seed,
        failure=failure,
        details=details,
        cpu_seconds=time.process_time() - began,
        operations=dict(simulation.plane.counts),
        faults=simulation.faults.counts,
        injected=simulation.faults.injected,
    )
