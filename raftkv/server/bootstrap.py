"""The states of a starting node: it finds its cluster if it has no data, repairs its log if that is damaged, and runs.

In the first two states the process listens on all ports, and reports why it waits. Then the services of that state are
stopped, and those of the next one start on the same ports.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from twisted.application.service import IService, IServiceCollection, MultiService, Service
from twisted.internet.defer import Deferred, ensureDeferred, maybeDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.config.data_mark import reason_to_abstain
from raftkv.errors import CorruptData, DamagedLog
from raftkv.interfaces import FoundingReport, Identity, IDisk, IForwarder, Joined, Standing
from raftkv.membership import Founding, Joining, join_request
from raftkv.membership.discovered_founding import DiscoveredFounding
from raftkv.membership.discovery_services import NodeFinder
from raftkv.membership.founding import ClusterSearch
from raftkv.persistence.data_directory import store_joined
from raftkv.server.node_identity import founding_agreement
from raftkv.server.unavailable_node import UnavailableNode

Services = Iterable[Any]
Report = Callable[[], FoundingReport | None]


class OrderedServices(MultiService):
    """A ``MultiService`` that stops its services one after the other, in reverse order.

    Twisted's own stops all at once. Here, the client ports must have finished before the node transfers leadership, and
    the node before its connections close.
    """

    _log = Logger()

    def __init__(self) -> None:
        super().__init__()
        self._stop_waiters: list[Deferred[Any]] = []

    def stopService(self) -> Deferred[Any]:
        """Stop the services in reverse order; fires when the last one has stopped. If one fails, the failure is logged
        and the others are stopped all the same. A second call waits for the first.
        """
        Service.stopService(self)
        stopped: Deferred[Any] = Deferred()
        self._stop_waiters.append(stopped)
        if len(self._stop_waiters) == 1:
            ensureDeferred(self._stop_all()).addBoth(self._all_stopped)
        return stopped

    def _all_stopped(self, _: object) -> None:
        waiters, self._stop_waiters = self._stop_waiters, []
        for stopped in waiters:
            stopped.callback(None)

    async def _stop_all(self) -> None:
        for service in reversed(list(self)):
            part = IService(service)
            if not part.running:
                continue
            try:
                stopping = part.stopService()
                if stopping is not None:
                    await stopping
            except Exception:
                self._log.failure("{what} did not stop cleanly", what=part)


def add_parts(services: IServiceCollection, parts: Iterable[Any]) -> None:
    """Add services, and start them if the parent runs.

    All are created before any is started, so that an error does not leave half a node running.
    """
    for part in list(parts):
        IService(part).setServiceParent(services)


class StopStep(Service):
    """Stops a component that is not a service itself.

    :param stop: stops it; the Deferred fires when it has stopped.
    """

    def __init__(self, stop: Callable[[], Deferred[None]]) -> None:
        self._stop = stop

    def stopService(self) -> Deferred[None]:
        super().stopService()
        return self._stop()


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchEnvironment:
    """The disk and the connections of a node that looks for its cluster.

    :ivar encrypts: returns whether the node has an active key for its files.
    :ivar client_ports: creates the services that tell clients why the node waits.
    :ivar raft_port: creates those that tell other nodes that it has no data, with its progress in a discovery.
    :ivar ask: asks a node of ``raft.peers``, given its name and address, whether it has data.
    :ivar make_client: creates the client that asks a cluster to accept this node.
    :ivar make_finder: creates the finder for ``discovery.source``; ``None`` without one.
    :ivar found: notified of the cluster, before it is written to disk.
    """

    disk: IDisk
    encrypts: Callable[[], bool]
    client_ports: Callable[[UnavailableNode], Services]
    raft_port: Callable[[Report], Services]
    ask: Callable[[str, str], Deferred[Standing]]
    make_client: Callable[[], IForwarder]
    make_finder: Callable[[], NodeFinder] | None = None
    found: Callable[[Joined], None] = lambda joined: None


class Bootstrap:
    """Takes a node through the states of its start. A process and the simulator differ only in what they pass.

    :param services: of the whole process; those of the present state are added.
    :param make_node: creates the services of a running node from its data directory.
    :param make_repair: creates those that repair the log, if ``make_node`` raises :exc:`~raftkv.errors.DamagedLog`.
        They call its second argument when they have finished.
    :param fatal: called with an error that makes a start impossible.
    """

    def __init__(
        self,
        config: NodeConfig,
        *,
        services: MultiService,
        clock: IReactorTime,
        make_node: Callable[[], Services],
        make_repair: Callable[[DamagedLog, Callable[[], None]], Services] | None = None,
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._config = config
        self._services = services
        self._clock = clock
        self._make_node = make_node
        self._make_repair = make_repair
        self._fatal = fatal
        self._waiting = OrderedServices()  # the services of the present state, until the node runs
        self._search: ClusterSearch | None = None
        self._joining: Joining | None = None
        self._has_repaired = False

    def run_node(self) -> None:
        """Add the services of a node that knows its cluster; if its log is damaged, those of the repair first.

        :raises raftkv.errors.CorruptData: the log is damaged directly after a repair, so another would not help.
        """
        try:
            parts = self._make_node()
        except DamagedLog as damage:
            if self._make_repair is None:
                raise
            if self._has_repaired:
                reason = (
                    f"the log is still damaged after its repair ({damage.reason}); check the disk, and replace this "
                    "node or start it with an empty data directory if the other members are healthy"
                )
                raise CorruptData(damage.path, damage.offset, reason) from damage
            self._has_repaired = True
            self._wait_with(self._make_repair(damage, self._end_waiting))
        else:
            add_parts(self._services, parts)

    def find_cluster(self, identity: Identity, environment: SearchEnvironment) -> None:
        """Add the services with which a node without data founds a cluster or joins one. Then the node runs."""
        config, clock = self._config, self._clock

        def found(joined: Joined) -> None:
            self._try(lambda: self._begin(environment, joined))

        def joining(addresses: Callable[[], Sequence[str]]) -> Services:
            client = environment.make_client()
            self._joining = Joining(
                request=join_request(config, identity.incarnation, encrypts=environment.encrypts()),
                addresses=addresses,
                forwarder=client,
                clock=clock,
                joined=found,
                refused=self._fatal,
            )
            return [StopStep(client.stop), self._joining]

        def rejoin() -> None:
            # The search goes on: it updates the addresses, and may find a second cluster.
            add_parts(self._waiting, joining(lambda: () if search.needs_operator else search.addresses))

        ports = environment.client_ports(
            UnavailableNode(
                identity=identity,
                reason=self._reason,
                seconds=clock.seconds,
                may_have_accounts=bool(config.auth_initial),
            )
        )
        if config.join:  # no other node asks for its state, so it needs no Raft port
            self._wait_with([*ports, *joining(lambda: config.join)])
            return
        search: ClusterSearch
        if config.discovers_cluster and environment.make_finder is not None:
            agreement = founding_agreement(config, identity, environment.disk, encrypts=environment.encrypts())
            raft_port = environment.raft_port(lambda: agreement.report)
            search = DiscoveredFounding(
                agreement=agreement,
                finder=environment.make_finder(),
                clock=clock,
                founded=found,
                rejoin=rejoin,
                failed=self._fatal,
            )
        else:
            search = Founding(
                own=identity,
                peers=config.initial_peers(),
                ask=environment.ask,
                clock=clock,
                patience_seconds=3 * config.election_timeout_seconds,
                needs_all=config.founding_needs_all_peers,
                encrypts=environment.encrypts(),
                reason_to_abstain=lambda: reason_to_abstain(config),
                founded=found,
                rejoin=rejoin,
                failed=self._fatal,
            )
            raft_port = environment.raft_port(search.report)
        self._search = search
        self._wait_with([*ports, *raft_port, search])

    def _reason(self) -> str:
        search = self._search
        asking = search if search is not None and search.needs_operator else self._joining or search
        return asking.reason if asking else "the node is about to begin"

    def _begin(self, environment: SearchEnvironment, joined: Joined) -> None:
        """Write to disk how the node starts, before anything else happens."""
        environment.found(joined)
        store_joined(environment.disk, joined)
        self._end_waiting()

    def _wait_with(self, parts: Services) -> None:
        self._waiting = OrderedServices()
        add_parts(self._waiting, parts)
        add_parts(self._services, [self._waiting])

    def _end_waiting(self) -> None:
        """Replace the services of the present state by the node; in a separate turn, since one of them calls this."""

        def stop() -> None:
            stopped: Deferred[Any] = maybeDeferred(self._waiting.disownServiceParent)
            stopped.addCallback(lambda _: self._try(self.run_node))

        self._clock.callLater(0, self._try, stop)

    def _try(self, step: Callable[[], object]) -> None:
        if not self._services.running:
            return
        try:
            step()
        except Exception as error:  # any error must stop the process, or it would seem to wait forever
            self._fatal(error)
