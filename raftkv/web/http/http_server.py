"""The HTTP server: a service that listens, and the site that creates and bounds the connections.

:class:`ApiSite` enforces the limits that concern all connections together: their number, the memory of their requests
and responses, and their deadlines.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from twisted.application.service import Service
from twisted.internet.address import UNIXAddress
from twisted.internet.defer import CancelledError, Deferred, maybeDeferred, succeed
from twisted.internet.interfaces import IAddress, IDelayedCall, IListeningPort, IReactorTime, IStreamServerEndpoint
from twisted.internet.protocol import Factory
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.access.reads.turn_budget import TurnBudget
from raftkv.config import LIMIT_KEYS
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.transport.bufferlimit import BufferLimit
from raftkv.transport.descriptors import ConnectionQuota
from raftkv.transport.memory_account import MEMORY_SETTING, SHORTAGE
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.transport.wrongport import Protocol
from raftkv.web.http.grpc_connection import GrpcConnection
from raftkv.web.http.http_connection import FIRST_REQUEST_SECONDS, HttpConnection, SiteConnection
from raftkv.web.http_api import Api
from raftkv.web.plain_keys import PlainPuts

SWEEP_SECONDS: Final = 1.0  #: interval of the one timer that checks the deadlines of all connections
MAX_REFUSED_CONNECTIONS: Final = 64  #: over the limit that get a response; further ones are closed without one
FAREWELL_SECONDS: Final = 0.2  #: how long a stopping server waits for requests on idle connections
STOP_TIMEOUT_SECONDS: Final = 10.0  #: how long a stopping server waits for the requests in progress

_SAMPLED_CONNECTIONS: Final = 256  # at most, each second; all of 10,000 would cost several percent of a core
_CLOSED_TOGETHER: Final = 16  # idle connections, so that the next new ones find a descriptor


class ApiSite(Factory):
    """Creates the connections of one node's HTTP port.

    Implements :class:`~raftkv.web.http.http_connection.ConnectionSite`.

    :ivar relayed_bytes: of output on its way through workers, beyond the buffers of the connections.
    """

    noisy = False
    _log = Logger()

    def __init__(
        self, *, reactor: IReactorTime, api: Api, uses_direct_path: bool = True, quota: ConnectionQuota | None = None
    ) -> None:
        self._reactor = reactor
        self._quota = quota or ConnectionQuota()
        self._quota.make_room = self._close_idle_for_others
        self.api = api
        self.resource = api.app.resource()
        self.uses_direct_path = uses_direct_path
        self.now_seconds = reactor.seconds()
        self.is_stopping = False
        self._connections: dict[SiteConnection, None] = {}  # not a set: simulations need a fixed order
        self._closing_for_others: set[SiteConnection] = set()
        self._idle: deque[SiteConnection] = deque()  # as of the last search, which looks at all; the oldest first
        self._next_idle_search = 0.0
        self._buffered_bytes = 0
        self.unread: BufferLimit[SiteConnection] = BufferLimit(
            lambda: api.limits.max_unread_bytes, self._drop_reader, api.account.responses
        )
        self.relayed_bytes = 0
        api.account.responses.count(lambda: self.relayed_bytes)
        api.account.requests.count(lambda: self._buffered_bytes)
        if api.etcd is not None:
            api.etcd.memory.unread_bytes = lambda: self.unread.total_bytes
            self.unread.make_room = api.etcd.memory.pages.trim
        self.puts = PlainPuts(api, reactor_calls(reactor).after_events)
        self._dropped_readers: Counter[str] = Counter()  # by host
        self._warnings = RateLimitedLog(self._log, reactor.seconds)
        self._turns = TurnBudget(reactor)
        self._sweeping = LoopingCall(self._sweep)
        self._sweeping.clock = reactor
        self._drained: list[Deferred[None]] = []

    def buildProtocol(self, addr: IAddress | None) -> HttpConnection | None:
        """Create a connection; return ``None``, which closes the socket, if no descriptor or no memory is left."""
        if not (self.api.account.admits_connection(self._quota.open_count) or isinstance(addr, UNIXAddress)):
            reason = f"{self._quota.open_count} connections are open; {SHORTAGE} allows no more"
            self._warnings.limit_reached(MEMORY_SETTING, reason)
            self._close_idle_for_others()
            return None
        return HttpConnection(self) if self._quota.has_room() else None

    # -- called by connections ----------------------------------------------------------------------------------------

    def add_connection(self, connection: HttpConnection) -> str:
        limit = self.api.limits.max_connections
        self._quota.opened()
        self._connections[connection] = None
        count = self.api.metrics.connections = len(self._connections)
        if not self._sweeping.running:
            self._sweeping.start(SWEEP_SECONDS, now=True)
        if count > limit + MAX_REFUSED_CONNECTIONS:
            connection.abort()
        if count - len(self._closing_for_others) > min(limit, self._quota.port_limit):
            self._close_idle_for_others()
        served = count - len(self._closing_for_others)
        if served > limit:
            setting = LIMIT_KEYS["max_connections"]
            return self._warnings.limit_reached(setting, f"{limit} connections are open; {setting} allows no more")
        if self._quota.is_full or served > self._quota.port_limit:
            reason = f"{count - 1} connections are open; the node's limit of open files allows no more"
            return self._warnings.limit_reached("limit of open files", reason)
        return ""

    def switch_to_http2(self, connection: HttpConnection, refusal: str) -> GrpcConnection | None:
        if self.api.etcd is None:
            return None
        successor = GrpcConnection(self, self.api.etcd, self._turns, refusal)
        del self._connections[connection]
        self._connections[successor] = None
        return successor

    def remove_connection(self, connection: SiteConnection) -> None:
        self.unread.update(connection, 0)
        self._connections.pop(connection, None)
        self._quota.closed()
        if connection in self._closing_for_others:
            self._closing_for_others.remove(connection)
            self._quota.closing_count -= 1
        self.api.metrics.connections = len(self._connections)
        if not self._connections:
            self._idle.clear()
            if self._sweeping.running:
                self._sweeping.stop()
            self._log_dropped_readers()
            drained, self._drained = self._drained, []
            for waiter in drained:
                waiter.callback(None)

    def count_buffered(self, before_bytes: int, size_bytes: int) -> str:
        self._buffered_bytes += size_bytes - before_bytes
        limits, account = self.api.limits, self.api.account
        if size_bytes <= before_bytes:
            return ""
        if self._buffered_bytes > limits.max_buffered_body_bytes:
            setting = LIMIT_KEYS["max_buffered_body_bytes"]
            limit = f"{setting} ({limits.max_buffered_body_bytes} bytes)"
        elif account.is_short and not account.requests.admits(min(size_bytes, limits.max_body_bytes), is_counted=True):
            setting, limit = MEMORY_SETTING, SHORTAGE
        else:
            return ""
        self._warnings.limit_reached(setting, f"incomplete HTTP requests exceed {limit}")
        return limit

    def call_next_turn(self, call: Callable[[], None]) -> IDelayedCall:
        return self._reactor.callLater(0, call)

    def note_protocol(self, protocol: Protocol, host: str) -> None:
        self._warnings.warn_seldom(
            "{peer} speaks {what} on the HTTP port (httpAddr)", subject=(protocol, host), peer=host, what=protocol
        )

    def note_violation(self, host: str, reason: str) -> None:
        self._warnings.warn_seldom(
            "closed an HTTP/2 connection of {peer}: {reason}", subject=("HTTP/2", host), peer=host, reason=reason
        )

    def note_unread(self, host: str, what: str) -> None:
        self._warnings.warn_seldom(
            "ended {what} for {peer}, which has not read it for {limit:g} s; see {setting}",
            subject=(what, host),
            what=what,
            peer=host,
            limit=self.api.limits.idle_timeout_seconds,
            setting=LIMIT_KEYS["idle_timeout_seconds"],
        )

    def note_full(self, host: str, streams: int) -> None:
        self._warnings.warn_seldom(
            "an HTTP/2 connection of {peer} has {count} open calls, so further ones wait; see {setting}",
            subject=("HTTP/2 streams", host),
            peer=host,
            count=streams,
            setting=LIMIT_KEYS["max_watchers"],
        )

    # -- limits -------------------------------------------------------------------------------------------------------

    def count_busy(self) -> int:
        """Return the number of connections that would not be closed in favour of new ones; of many, an estimate."""
        count = len(self._connections)
        sample = [*self._connections][:: count // _SAMPLED_CONNECTIONS + 1]
        return sum([each.is_choked or not each.is_idle for each in sample]) * count // max(len(sample), 1)

    def _close_idle_for_others(self) -> None:
        """Close the connections that have been idle for longest, so that new ones can be served."""
        now_seconds, closed = self._reactor.seconds(), 0
        if not self._idle and now_seconds >= self._next_idle_search:
            self._next_idle_search = now_seconds + FIRST_REQUEST_SECONDS
            idle = [each for each in self._connections if _may_close(each, now_seconds)]
            self._idle.extend(sorted(idle, key=attrgetter("spared_until")))
        while self._idle and closed < _CLOSED_TOGETHER:
            connection = self._idle.popleft()
            if connection in self._connections and _may_close(connection, now_seconds):
                closed += 1
                self._closing_for_others.add(connection)
                self._quota.closing_count += 1
                connection.close()

    def _drop_reader(self, connection: SiteConnection) -> None:
        self._dropped_readers[connection.host] += 1
        if isinstance(connection, GrpcConnection):
            connection.free_output()
        else:
            connection.abort()

    def _for_each(self, step: Callable[[SiteConnection], None], connections: Iterable[SiteConnection]) -> None:
        """Run a step for each connection that is still open at its turn."""
        self.api.scheduler.run_each(lambda each: step(each) if each in self._connections else None, connections)

    def _expire(self, connection: SiteConnection) -> None:
        if connection.deadline is not None and connection.deadline <= self.now_seconds:  # it may have moved meanwhile
            connection.expire()

    def _sweep(self) -> None:
        now_seconds = self.now_seconds = self._reactor.seconds()
        due = [
            each for each in self._connections if (deadline := each.deadline) is not None and deadline <= now_seconds
        ]
        self._for_each(self._expire, due)
        self._idle.clear()
        self._log_dropped_readers()

    def _log_dropped_readers(self) -> None:
        if self._dropped_readers:
            api = self.api
            self._log.warn(
                "dropped {count} HTTP connections or their unread calls, of {peer}: unread responses exceed {setting}",
                count=self._dropped_readers.total(),
                peer=", ".join(host for host, _ in self._dropped_readers.most_common(10)),
                setting=api.account.responses.bound(api.limits.max_unread_bytes, LIMIT_KEYS["max_unread_bytes"])[1],
            )
            self._dropped_readers.clear()

    # -- start and stop -----------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Serve connections, also after :meth:`drain`."""
        self.is_stopping = False
        self.api.open_bodies.reopen()

    def drain(self) -> Deferred[None]:
        """Close each connection after its present response, and idle ones after a short while. Watches end now.

        :return: fires when no connection is left, after :data:`STOP_TIMEOUT_SECONDS` at the latest.
        """
        self.is_stopping = True
        self.api.open_bodies.stop()
        self._for_each(_announce_stop, self._connections)
        if not self._connections:
            return succeed(None)
        drained: Deferred[None] = Deferred()
        self._drained.append(drained)
        timers = (
            self._reactor.callLater(FAREWELL_SECONDS, self._close_idle),
            self._reactor.callLater(STOP_TIMEOUT_SECONDS, self._abort_all),
        )

        def closed(result: None) -> None:
            for timer in timers:
                if timer.active():
                    timer.cancel()

        return drained.addCallback(closed)

    def _close_idle(self) -> None:
        self._for_each(lambda connection: connection.close_if_idle(), self._connections)

    def _abort_all(self) -> None:
        if self._connections:
            self._log.warn("aborted {count} HTTP connections that were still busy", count=len(self._connections))
        self._for_each(lambda connection: connection.abort(), self._connections)


def _may_close(connection: SiteConnection, now_seconds: float) -> bool:
    return connection.spared_until <= now_seconds and connection.is_idle and not connection.is_choked


def _announce_stop(connection: SiteConnection) -> None:
    if isinstance(connection, GrpcConnection):
        connection.announce_stop()


class HttpService(Service):
    """Listens on an endpoint while it runs.

    :ivar port: ``None`` while it does not listen.
    """

    name: str | None = "http"
    _log = Logger()

    def __init__(self, *, endpoint: IStreamServerEndpoint, site: ApiSite) -> None:
        self._endpoint = endpoint
        self._site = site
        self._listening: Deferred[None] | None = None
        self.port: IListeningPort | None = None

    def startService(self) -> None:
        """Listen.

        :raises twisted.internet.error.CannotListenError: if the endpoint fails at once.
        """
        super().startService()
        self._site.open()
        failures: list[Failure] = []
        is_starting = True

        def listening(port: IListeningPort) -> None:
            self.port = port

        def failed(failure: Failure) -> None:
            if failure.check(CancelledError):
                return
            if is_starting:
                failures.append(failure)
            else:
                self._log.failure("the HTTP server cannot listen", failure)

        self._listening = self._endpoint.listen(self._site).addCallbacks(listening, failed)
        is_starting = False
        if failures:
            super().stopService()
            failures[0].raiseException()

    def stopService(self) -> Deferred[None]:
        """Stop listening, and finish the requests in progress.

        :return: fires when no listener, connection or timer is left.
        """
        super().stopService()
        if self._listening is not None:
            self._listening.cancel()
            self._listening = None
        port, self.port = self.port, None
        # Drain only after the socket is closed: clients reconnect at once when their connection ends, and the kernel
        # would accept, and later reset, connections that we do not serve.
        closed = maybeDeferred(port.stopListening) if port is not None else succeed(None)
        drained = closed.addErrback(self._not_closed).addCallback(lambda _: self._site.drain())
        return drained.addCallback(lambda _: None)

    def _not_closed(self, failure: Failure) -> None:
        self._log.failure("the HTTP port did not close cleanly", failure)
