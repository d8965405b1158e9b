"""Lets simulated clients and nodes use the real HTTP, RPC and etcd ports, with :mod:`tests.simulator.ports`.

The responses become results in the history, so that all checks of a run apply to them.
"""

import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raftkv.config import NodeConfig
from raftkv.errors import Compacted, FutureRevision, LeaseNotFound, OutcomeUnknown, RaftKVError
from raftkv.interfaces import Command, Identity
from raftkv.interfaces.watches import WatchReceiver, WatchRequest
from raftkv.kvstore.callers import ANONYMOUS
from raftkv.kvstore.commands import LOCK, innermost
from raftkv.protocols.rpc_port.rpc_forwarder import RpcForwarder
from raftkv.server.client_ports import PortEnvironment, client_ports
from raftkv.server.environment import Environment
from raftkv.server.replica import Replica
from raftkv.server.unavailable_node import UnavailableNode
from raftkv.testing.clock import NodeClock
from tests.simulator.checkers import Violation
from tests.simulator.client_requests import Served
from tests.simulator.cluster import Composition
from tests.simulator.features.feature import Feature, Run
from tests.simulator.history import ClientOperation
from tests.simulator.network import ProcessConnections
from tests.simulator.ports import etcd_requests, floods, http_requests, rpc_requests
from tests.simulator.ports.http_watch import HttpWatch
from tests.simulator.ports.node_connections import NodeConnections, NotExpressible, Request
from tests.simulator.ports.port_reads import shown_answer, states_up_to
from tests.simulator.store_queries import GetQuery, Query, answer_of
from tests.simulator.workload import BURST_CLIENT

_WRITES: Final[Mapping[str, Callable[..., Request]]] = {
    "http": http_requests.write,
    "short_routes": partial(http_requests.write, short=True),
    "rpc": rpc_requests.write,
    "grpc": etcd_requests.write,
    "gateway": partial(etcd_requests.write, gateway=True),
}
_READS: Final[Mapping[str, Callable[..., Request]]] = {
    "http": http_requests.read,
    "short_routes": partial(http_requests.read, short=True),
    "rpc": rpc_requests.read,
    "grpc": etcd_requests.read,
    "gateway": partial(etcd_requests.read, gateway=True),
}
_WEIGHTS: Final = {"http": 4, "short_routes": 1, "rpc": 2, "grpc": 3, "gateway": 1}
_GROUP_SECONDS: Final = 0.012  # for this long, a burst's requests to one node are collected
_BURST_PAUSE_SECONDS: Final = 4.0  # mean
_FLOODED_SHARE: Final = 0.3  # of the bursts


class Ports(Feature):
    """Send half of the requests and watches, and all forwarded writes, through the HTTP, RPC and etcd ports."""

    SHARE = 0.6

    def __init__(self, simulation: Run) -> None:
        super().__init__(simulation)
        self._rng = random.Random(f"raftkv ports {simulation.seed}")
        self._floods = random.Random(f"raftkv floods {simulation.seed}")
        self._floods_end = 0.0
        self._clients = {BURST_CLIENT, *(f"c{number}" for number in range(0, len(simulation.workload.clients), 2))}
        self._nodes: dict[str, NodeConnections] = {}
        # Requests that will be sent together, and the order in which they prefer the ports.
        self._groups: dict[NodeConnections, tuple[list[Callable[[], object]], list[str]]] = {}

    def prepare(self) -> None:
        simulation = self.simulation
        simulation.corruption.end()  # a response does not say whether its state was corrupted on purpose
        simulation.compose = partial(self._compose, simulation.compose)
        simulation.workload.send_to_port = self._send
        simulation.workload.caller = ANONYMOUS  # all clients share their leases
        simulation.watchers.watch_at_port = self._watch

    def start(self) -> None:
        self.cluster.clock.callLater(self._rng.expovariate(1 / _BURST_PAUSE_SECONDS), self._burst)

    def end(self) -> None:
        self._clients.remove(BURST_CLIENT)  # the final scenarios need its requests at exact times

    def recover(self) -> None:
        self.cluster.clock.run_until(self._floods_end)

    def _burst(self) -> None:
        if BURST_CLIENT in self._clients:
            name = self._rng.choice(self.cluster.names)
            self.simulation.workload.write_burst(name, 3)
            for _ in range(self._rng.choice((0, 2))):
                self.simulation.workload.read_from(name, "linearizable")
            if name in self._nodes and self._floods.random() < _FLOODED_SHARE:
                floods.flood(self._nodes[name])
                self._floods_end = self.cluster.clock.seconds() + floods.LONGEST_SECONDS
            self.start()

    # -- the nodes ---------------------------------------------------------------------------------------------------

    def _compose(self, compose: Composition, config: NodeConfig, environment: Environment) -> Replica:
        """Assemble a node that reaches the others at their RPC ports."""
        clock = environment.clock
        assert isinstance(clock, NodeClock)  # for mypy

        def forwarder(identity: Identity) -> RpcForwarder:
            if {"moves", "links"}.isdisjoint(self.simulation.features):  # only the real Raft port spreads this id
                identity = replace(identity, history=None, founders=())
            return RpcForwarder(
                identity=identity,
                connect=lambda address: self.cluster.streams.client(address, clock),
                clock=clock,
                request_timeout_seconds=config.limits.request_timeout_seconds,
            )

        replica = compose(config, replace(environment, forwarder=forwarder))
        self.connections(replica, clock).ports.rpc.startService()
        return replica

    def connections(self, node: object, clock: NodeClock) -> NodeConnections:
        """Return the connections to a process; the first call builds its ports."""
        known = self._nodes.get(clock.name)
        if known is None or known.clock is not clock:
            assert isinstance(node, Replica | UnavailableNode)  # for mypy
            environment = PortEnvironment(
                clock=clock,
                wall_seconds=self.cluster.wall_seconds,
                random=random.Random(self._rng.random()),
                rpc_endpoint=self.cluster.streams.server(node.identity.rpc_addr, clock),
            )
            ports = client_ports(node, self.cluster.config(clock.name), environment)
            ports.authorizer.startService()
            known = self._nodes[clock.name] = NodeConnections(ports, clock, self._rng)
        return known

    # -- the clients -------------------------------------------------------------------------------------------------

    def _watch(self, process: ProcessConnections, request: WatchRequest, receiver: WatchReceiver) -> HttpWatch | None:
        if not request.is_progress_regular:  # HTTP has that only with a long interval
            return None
        self.counts["watches_through_http"] += 1
        return HttpWatch(self.connections(process.node, process.clock), request, receiver)

    def send_for_holder(
        self, process: ProcessConnections, command: Command, answer: Callable[[Any], None]
    ) -> Callable[[], None]:
        """Send a command of a client that waits for its locks, and return a function that ends such a wait."""
        _, request = _first_request(_WRITES, ["http"] if innermost(command)[0] == LOCK else self._draw_ports(), command)
        assert request is not None  # for mypy: the RPC port takes any command
        node = self.connections(process.node, process.clock)
        return node.start(request(node), answer).cancel

    def _send(
        self, process: ProcessConnections, operation: ClientOperation, command: Command, answer: Callable[[Any], None]
    ) -> bool:
        """See :attr:`tests.simulator.client_requests.Sender.send_to_port`."""
        if operation.client not in self._clients or (operation.query and not self.cluster.starts_empty):
            return False
        node = self.connections(process.node, process.clock)
        group, ports = self._groups.get(node) or ([], self._draw_ports())
        if operation.is_read:
            reading = (_query_of(operation), operation.consistency, operation.max_stale_seconds)
            port, request = _first_request(_READS, ports, *reading)
        elif operation.kind == "delete" and not any(self.simulation.workload.seen.values()):
            port, request = "http", http_requests.write(command)  # the revision may be 0, which etcd's API replaces
        else:  # these clients need the ticket of a lock
            port, request = _first_request(_WRITES, ["rpc"] if innermost(command)[0] == LOCK else ports, command)
        if request is None:
            return False

        def responded(outcome: Any) -> None:
            if operation.is_read:
                outcome = self._served(process, operation, outcome)
            self.counts["refusals_in_overloads"] += floods.is_refusal(command, outcome)
            is_error = isinstance(outcome, RaftKVError)
            self.counts[f"{'errors' if is_error else 'results'}_through_{port}"] += 1
            answer(outcome if is_error or operation.is_read else (outcome,))

        if not group:
            self._groups[node] = group, ports
            node.clock.callLater(_GROUP_SECONDS if operation.client == BURST_CLIENT else 0, self._send_group, node)
        group.append(lambda: node.start(request(node), responded))
        return True

    def _draw_ports(self) -> list[str]:
        return sorted(_WEIGHTS, key=lambda port: self._rng.expovariate(_WEIGHTS[port]))

    def _send_group(self, node: NodeConnections) -> None:
        group, _ = self._groups.pop(node)
        self.counts["requests_sent_together"] += len(group) if len(group) > 1 else 0
        for send in group:
            send()

    def _served(self, process: ProcessConnections, operation: ClientOperation, shown: Any) -> Served | RaftKVError:
        """Attribute a response to the latest state of its node that explains it; later checks judge that state's age.

        :raises Violation: the node never had such a state.
        """
        if isinstance(shown, Compacted | FutureRevision):
            shown = shown.code
        elif isinstance(shown, LeaseNotFound):
            shown = None
        elif isinstance(shown, RaftKVError):
            return shown
        served = partial(Served, staleness_seconds=None, at=self.cluster.clock.seconds(), is_excused=False)
        if not self.cluster.starts_empty:  # there is no reference store
            return served(found=shown, revision=0, index=None)
        assert isinstance(process.node, Replica)  # for mypy: no other node serves reads
        query, store, replay = _query_of(operation), process.node.state_machine.store, self.cluster.replay
        if store.is_applying and store.applied_index == replay.index:
            return OutcomeUnknown("the reference store has not applied the entry within which the node may have read")
        for moment, index, is_within in states_up_to(replay, store.applied_index, is_applying=store.is_applying):
            if shown_answer(query, moment) == shown:
                found = answer_of(query, moment)
                return served(found=found, revision=moment.revision, index=index, is_within_entry=is_within)
        raise Violation("wrong read", f"no state up to entry {store.applied_index} has {shown}: {operation}")


def _query_of(operation: ClientOperation) -> Query:
    return operation.query or GetQuery(key=operation.key, revision=0)


def _first_request(
    makers: Mapping[str, Callable[..., Request]], ports: list[str], *arguments: object
) -> tuple[str, Request | None]:
    """Return the first of some ports that can express a command or query, with its request."""
    for port in ports:
        with suppress(NotExpressible):
            return port, makers[port](*arguments)
    return "", None
