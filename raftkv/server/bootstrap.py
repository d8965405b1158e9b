"""Runs a process whose node has no data yet, until the node has found its cluster.

Until :mod:`raftkv.membership.founding` or :mod:`raftkv.membership.joining` has found out how to start, the process
listens on all ports: on the Raft port it answers that it has no data, and on the others it reports why it waits.
Then these services are stopped, and the node starts on the same ports.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from twisted.application.service import IService, IServiceCollection, MultiService, Service
from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.interfaces import Joined
from raftkv.membership import Joining
from raftkv.membership.founding import ClusterSearch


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


class Bootstrap:
    """Runs the services of a process until its node can start.

    :param services: of the whole process.
    :param store: writes to disk how the node starts.
    :param make_node: creates the services of the node from that.
    :param fatal: called with an error that makes a start impossible.
    """

    def __init__(
        self,
        *,
        services: IServiceCollection,
        clock: IReactorTime,
        store: Callable[[Joined], None],
        make_node: Callable[[], Iterable[Any]],
        fatal: Callable[[BaseException], None],
    ) -> None:
        self._services = services
        self._clock = clock
        self._store = store
        self._make_node = make_node
        self._fatal = fatal
        self._parts: list[Any] = []
        self._asking: ClusterSearch | Joining | None = None

    @property
    def reason(self) -> str:
        """The event that the node waits for, as a text for operators."""
        return self._asking.reason if self._asking is not None else "the node is about to begin"

    def run_until_start(self, *parts: Any) -> None:
        """Run services until the node starts."""
        self._parts += parts
        add_parts(self._services, parts)

    def ask(self, asking: ClusterSearch | Joining) -> None:
        """Run the service that finds the cluster."""
        self._asking = asking
        self.run_until_start(asking)

    def find_cluster_too(self, asking: Callable[[], ClusterSearch | Joining]) -> None:
        """Run another service that finds the cluster, created from the result of the first one."""
        # In a separate turn, since the first one is still running its own code and could be stopped by this.
        self._clock.callLater(0, self._try, lambda: self.ask(asking()))

    def start_node(self, joined: Joined) -> None:
        """Start the node. How it starts is written to disk before anything else happens."""
        self._try(lambda: self._begin(joined))

    def _begin(self, joined: Joined) -> None:
        self._store(joined)
        self._clock.callLater(0, self._make_room)

    def _make_room(self) -> None:
        making_room: Deferred[None] = ensureDeferred(self._hand_over())
        making_room.addErrback(self._failed)

    async def _hand_over(self) -> None:
        parts, self._parts = self._parts, []
        for part in reversed(parts):
            stopping = part.disownServiceParent()
            if stopping is not None:
                await stopping
        if IService(self._services).running:
            add_parts(self._services, self._make_node())

    def _try(self, step: Callable[[], object]) -> None:
        if not IService(self._services).running:
            return
        try:
            step()
        except Exception as error:  # any error must stop the process, or it would seem to wait forever
            self._fatal(error)

    def _failed(self, failure: Failure) -> None:
        if failure.value is not None:
            self._fatal(failure.value)
