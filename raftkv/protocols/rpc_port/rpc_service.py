"""The RPC port: accepts a limited number of connections, and drains them on shutdown."""

from collections.abc import Mapping
from typing import Final

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IReactorTime, IStreamServerEndpoint
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftkv.access.authorizer import Authorizer
from raftkv.interfaces import Identity
from raftkv.monitoring.rate_limited_log import RateLimitedLog
from raftkv.protocols.connecting import ListeningPort
from raftkv.protocols.framing import MessageLineReceiver
from raftkv.protocols.rpc_port.rpc_calls import Call, StoreCalls
from raftkv.protocols.rpc_port.rpc_connection import RpcServerProtocol
from raftkv.protocols.rpc_port.rpc_limits import RpcPortTotals, RpcSettings
from raftkv.transport.descriptors import ConnectionQuota
from raftkv.transport.memory_account import MemoryAccount
from raftkv.transport.reactor_calls import reactor_calls
from raftkv.transport.scheduler import Lane

_NOT_CLIENTS: Final = 64  # connections of other nodes, and those before the handshake


class RpcService(Service):
    """Listens on the RPC port, for native clients and for requests that other nodes forward."""

    _log = Logger()

    def __init__(
        self,
        *,
        identity: Identity,
        endpoint: IStreamServerEndpoint,
        clock: IReactorTime,
        authorizer: Authorizer,
        calls: Mapping[str, Call],
        settings: RpcSettings,
        quota: ConnectionQuota | None = None,
        account: MemoryAccount | None = None,
    ) -> None:
        """Create the service; :meth:`startService` listens.

        :param endpoint: listens on ``rpcAddr``.
        :param calls: functions for CALL requests, by name; see :func:`node_calls`. Those that read the store are added.
        :param quota: of the connections to all ports.
        :param account: for the memory of the node's requests.
        """
        self._identity = identity
        self._clock = clock
        self._scheduler = reactor_calls(clock).scheduler
        self._authorizer = authorizer
        self._calls = calls
        self._settings = settings
        self._warnings = RateLimitedLog(self._log, clock.seconds)
        self._quota = quota or ConnectionQuota()
        self._totals = RpcPortTotals(settings.limits, self._quota, account)
        self._reads = StoreCalls(
            cluster_id=identity.cluster_id,
            rules=settings.rules,
            clock=clock,
            pages=self._totals.pages,
            limit_bytes=lambda: self._totals.unread_bound()[0],
        ).table()
        self._port = ListeningPort(
            endpoint=endpoint,
            build=self.build_connection,
            max_connections=settings.limits.max_connections + _NOT_CLIENTS,
            warnings=self._warnings,
        )
        self._stop_timers: list[IDelayedCall] = []

    def startService(self) -> None:
        """Listen.

        :raises twisted.internet.error.CannotListenError: the port cannot be opened.
        """
        super().startService()
        self._port.start()

    def stopService(self) -> Deferred[None]:
        """Stop listening, refuse new requests and finish pending ones; fires after all connections are closed."""
        super().stopService()
        settings = self._settings
        self._stop_timers = [
            self._clock.callLater(settings.farewell_seconds, self._close_idle),
            self._clock.callLater(settings.limits.request_timeout_seconds, self._abort_all),
        ]
        return self._port.stop(_refuse_new).addBoth(self._stopped)

    def limits_changed(self) -> None:
        """Apply ``limits.maxConnections`` after a reload."""
        self._port.max_connections = self._settings.limits.max_connections + _NOT_CLIENTS

    def address(self) -> IAddress | None:
        """Return the address of the open port, or ``None``."""
        return self._port.address()

    def client_count(self) -> int:
        """Return the number of connections that count against ``limits.maxConnections``."""
        return self._totals.clients

    def connection_count(self) -> int:
        """Return the number of open connections."""
        return len(self._port.connections)

    def build_connection(self) -> RpcServerProtocol | None:
        """Create the protocol of a new connection; ``None`` if no descriptor or no memory is left."""
        may_be_node = self.connection_count() - self.client_count() < _NOT_CLIENTS  # its hello will show that
        if not (may_be_node or self._totals.account.admits_connection(self._quota.open_count)):
            self._warnings.warn("refused a connection: limits.maxMemoryBytes leaves no room for it")
            return None
        if not self._quota.has_room():
            self._warnings.warn("refused a connection: the limit of open files is reached")
            return None
        connection = RpcServerProtocol(
            authorizer=self._authorizer,
            calls=self._calls,
            reads=self._reads,
            settings=self._settings,
            identity=self._identity,
            clock=self._clock,
            warnings=self._warnings,
            totals=self._totals,
        )
        self._quota.opened()
        connection.when_closed(self._quota.closed)
        return connection

    def _close_idle(self) -> None:
        for connection in list(self._port.connections):
            if isinstance(connection, RpcServerProtocol):
                self._scheduler.run(connection.close_when_idle, Lane.REQUESTS)  # after its waiting input

    def _abort_all(self) -> None:
        self._scheduler.run_each(MessageLineReceiver.abort, self._port.connections)

    def _stopped(self, result: Failure | None) -> Failure | None:
        for timer in self._stop_timers:
            if timer.active():
                timer.cancel()
        self._stop_timers.clear()
        return result


def _refuse_new(connection: MessageLineReceiver) -> None:
    if isinstance(connection, RpcServerProtocol):
        connection.refuse_requests()
