"""The base of short runs in which one kind of client uses the ports of three nodes with faults."""

import time
import traceback
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.logger import globalLogPublisher

from raftkv.interfaces import Result
from raftkv.raft.messages import Entry
from raftkv.server.client_ports import ClientPorts, PortEnvironment, client_ports
from raftkv.server.replica import Replica
from raftkv.testing.clock import NodeClock
from tests.simulator.checked_cluster import CheckedCluster
from tests.simulator.checkers import Violation
from tests.simulator.cluster import ClusterObserver
from tests.simulator.faults import Faults, FaultSettings, draw_network
from tests.simulator.final_checks import LoggedFailures, describe_event
from tests.simulator.liveness import LIVENESS_SECONDS
from tests.simulator.log_replay import AppliedWrites
from tests.simulator.outcome import Outcome, outcome_of
from tests.simulator.ports.grpc_client import LOOPBACK
from tests.simulator.random_settings import draw_cluster, draw_leases
from tests.simulator.shrinking import Reduction

_USUAL_FAULTS: Final = ("crash", "crash_leader", "isolate", "isolate_leader", "transfer")  # in every run
_LASTING_FAULTS: Final = ("flipped_bits", "full_disk")  # in none: they need an operator


class _RepeatedWrites(AppliedWrites):
    """Two clients may send the same delete, so equal commands in the log are no error."""

    def note(self, entry: Entry, results: Sequence[Result]) -> None:
        """Each scenario has its own checks in place of this one."""


class ClientScenario(ClusterObserver):
    """One run."""

    faults: Faults

    def __init__(self, rng: Random, *, keep_trace: bool) -> None:
        self._rng = rng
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
        cluster.applied_writes = _RepeatedWrites()
        cluster.observers.append(self)
        self._ports: dict[str, ClientPorts] = {}
        self._protocols: dict[str, list[Any]] = {}  # of the connections that a crash closes, for each node
        self._running = 0  # coroutines of clients

    def simulate(self) -> None:
        """Start the nodes, the clients and the faults, and check the result."""
        raise NotImplementedError

    def run(self, seed: int, counts: Mapping[str, int]) -> Outcome:
        """Simulate, and return the outcome with the counts of the clients' operations."""
        began, failure, details = time.process_time(), "", ""
        logged = LoggedFailures(alarms_count=True)
        globalLogPublisher.addObserver(logged)
        try:
            self.simulate()
            if logged.events:
                raise Violation("logged failure", "; ".join(map(describe_event, logged.events)))
        except Exception as error:
            failure, details = f"{type(error).__name__}: {error}".splitlines()[0], traceback.format_exc()
        finally:
            globalLogPublisher.removeObserver(logged)
        return outcome_of(
            self.cluster,
            seed=seed,
            failure=failure,
            details=details,
            cpu_seconds=time.process_time() - began,
            operations=dict(counts),
            faults=self.faults.counts,
            injected=self.faults.injected,
        )

    def node_stopped(self, name: str) -> None:
        self._ports.pop(name, None)
        for protocol in self._protocols.pop(name, ()):
            if protocol.transport is not None:
                protocol.transport.closed()

    def _draw_faults(
        self, reduction: Reduction, write_burst: Callable[[str, int], None], read_burst: Callable[[str, int], None]
    ) -> Faults:
        cluster, rng = self.cluster, self._rng
        others = rng.sample([each for each in Faults.KINDS if each not in _LASTING_FAULTS], 5)
        return Faults(
            cluster,
            random=Random(rng.getrandbits(64)),
            settings=FaultSettings(
                pause_seconds=rng.choice((0.6, 1.0)),
                mean_seconds=rng.choice((0.4, 0.8)),
                weights=dict.fromkeys(others, 0.5) | dict.fromkeys(_USUAL_FAULTS, 1.0),
            ),
            write_burst=write_burst,
            read_burst=read_burst,
            without=reduction.without,
        )

    def _require(self, condition: Callable[[], bool], what: str) -> None:
        if not self.cluster.clock.run_while(lambda: not condition(), limit_seconds=LIVENESS_SECONDS):
            raise Violation("liveness", f"not within {LIVENESS_SECONDS:g} seconds: {what}")

    def _start(self, program: Coroutine[Any, Any, None]) -> None:
        def ended(_: None) -> None:
            self._running -= 1

        self._running += 1
        running = Deferred.fromCoroutine(program).addCallback(ended)
        running.addErrback(lambda failure: self.cluster.clock.callLater(0, failure.raiseException))

    def _accept(self, name: str) -> tuple[Any, NodeClock] | None:
        life = self.cluster.nodes[name].life
        if life is None or life.replica is None:
            return None
        return self._ports_of(name, life.replica, life.clock).site.buildProtocol(LOOPBACK), life.clock

    def _accept_until_crash(self, name: str) -> tuple[Any, NodeClock] | None:
        """Accept a connection that the node's kernel closes at a crash. A campaign would wait for five minutes."""
        if (accepted := self._accept(name)) is not None:
            self._protocols.setdefault(name, []).append(accepted[0])
        return accepted

    def _ports_of(self, name: str, replica: Replica, clock: NodeClock) -> ClientPorts:
        cluster = self.cluster
        if name not in self._ports:
            environment = PortEnvironment(
                clock=clock, wall_seconds=cluster.wall_seconds, random=Random(self._rng.random())
            )
            self._ports[name] = client_ports(replica, cluster.config(name), environment)
            self._ports[name].authorizer.startService()
        return self._ports[name]
