"""Executes the operations that an HTTP worker offers, through the node's authorizer.

The operations of a batch have one caller, and share a proposal or a read barrier. The worker renders successes and
missing keys; the node itself responds with any other error.
"""

from collections.abc import Sequence
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from twisted.internet.interfaces import IReactorTime

from raftkv import __version__
from raftkv.access.caller_access import Access
from raftkv.access.credentials import Credentials
from raftkv.access.overload import overload_error
from raftkv.access.reads.range_reads import when_history_is_loaded
from raftkv.config import NodeConfig
from raftkv.daemon.workers.tunnels import Tunnel, TunnelLink
from raftkv.daemon.workers.worker_link import BatchKind
from raftkv.errors import InvariantViolation, RaftKVError
from raftkv.interfaces import Consistency, Result
from raftkv.kvstore.command_checks import size_of
from raftkv.kvstore.command_table import passes_overload
from raftkv.kvstore.commands import OK, error_of_result
from raftkv.web.http.error_responses import fail
from raftkv.web.http.exchange import Exchange, Headers, header_lines
from raftkv.web.http.http_server import ApiSite
from raftkv.web.store_access import staleness_header

_SMALL_VALUE_BYTES: Final = 8192  # larger ones count against limits.maxUnreadBytes on their way
_WORKER_SETTINGS: Final = (
    "node_id",
    "http_access_log",
    "tls_dir",
    "tls_mode",
    "tls_node_name",
    "tls_requires_client_cert",
    "tls_prefers_http2",
)

_ByTunnel = dict[Tunnel, Any]  # operations, or their outcomes


class LinkToWorker(TunnelLink):
    """The node's end of the link.

    :ivar operations: how many it has accepted.
    """

    def __init__(self, clock: IReactorTime) -> None:
        super().__init__(clock)
        self.operations = 0
        self._unconfirmed_settings = 0

    def configure(self, config: NodeConfig) -> None:
        """Send the settings that a worker needs, which makes it load the certificates."""
        self._unconfirmed_settings += 1
        settings = {name: getattr(config, name) for name in _WORKER_SETTINGS}
        self.send("configure", 0, __version__, settings, asdict(config.limits))
        self.flush()  # before another worker can deliver the response to a reload

    def on_configured(self) -> None:
        self._unconfirmed_settings -= 1

    def on_batch(
        self, fields: Sequence[Any], numbers: Sequence[int], operations: Sequence[Any], waited_seconds: float
    ) -> None:
        """Accept the operations of connections that are between two requests, if their caller was admitted before."""
        kind, offered = BatchKind(*fields), {}
        for number, operation in zip(numbers, operations, strict=True):
            tunnel = self.connections.get(number)
            if tunnel is None or tunnel.disconnecting:
                continue
            if tunnel.backlog is None and tunnel.connection.awaits_request():
                offered[tunnel] = operation
            else:
                tunnel.send("decline")
        if not offered:
            return
        first, access = next(iter(offered)), None
        api, peer = first.site.api, first.connection_facts
        has_host = not api.hosts.is_foreign(peer, kind.host) or api.hosts.serves_program(
            has_credentials=bool(kind.token)
        )
        if has_host and not self._unconfirmed_settings and kind.route in api.app.direct_endpoints:
            access = api.authorizer.readmit(peer, Credentials(kind.token), kind.namespace)
        if access is None:
            for tunnel in offered:
                tunnel.send("decline")
            return
        access.count_requests(len(offered) - 1)
        self.operations += len(offered)
        method = kind.method
        for tunnel in offered:
            tunnel.connection.begin_request(method)
        batch = _KeyBatch(self, first.site, access, kind, offered)
        passes = kind.consistency is None and passes_overload([*offered.values()])
        if not passes and api.overload.refuses(None, len(offered), waited_seconds):
            batch.refuse([*offered], overload_error())
        elif kind.consistency is None:
            batch.write(offered)
        else:
            batch.read(offered, kind.consistency)


class _KeyBatch:
    """Accepted requests of one kind."""

    def __init__(
        self, link: LinkToWorker, site: ApiSite, access: Access, kind: BatchKind, operations: _ByTunnel
    ) -> None:
        self._operations = operations
        self._link = link
        self._site = site
        self._access = access
        self._kind = kind
        self._started = site.api.seconds()
        self._staleness: Headers = ()

    def write(self, commands: _ByTunnel) -> None:
        self._access.write_each([*commands], [*commands.values()], partial(self._written, commands))

    def _written(self, commands: _ByTunnel, tunnels: Sequence[Tunnel], outcome: Sequence[Result] | RaftKVError) -> None:
        if isinstance(outcome, RaftKVError):
            self.refuse(tunnels, outcome)
            return
        results = dict(zip(tunnels, outcome, strict=True))
        for tunnel in [tunnel for tunnel, result in results.items() if result[0] != OK]:
            error = error_of_result(commands[tunnel], results.pop(tunnel))
            self._fail(tunnel, error or InvariantViolation("a result is neither a success nor a refusal"))
        self._answer(results, 200)

    def read(self, keys: _ByTunnel, consistency: Consistency) -> None:
        readable = partial(self._passed_barrier, keys)
        self._access.read_each([*keys], consistency, readable, max_stale_seconds=self._kind.max_stale_seconds)

    def _passed_barrier(self, keys: _ByTunnel, tunnels: Sequence[Tunnel], error: RaftKVError | None) -> None:
        if past := [revision for tunnel in tunnels if (revision := keys[tunnel][1])]:
            readable = partial(self._readable, keys, tunnels)
            when_history_is_loaded(self._access, self._site.api.turns, min(past), readable, error)
        else:
            self._readable(keys, tunnels, error)

    def _readable(self, keys: _ByTunnel, tunnels: Sequence[Tunnel], error: RaftKVError | None) -> None:
        if error is not None:
            self.refuse(tunnels, error)
            return
        if self._kind.consistency == "stale":
            self._staleness = staleness_header(self._access.staleness())
        get = self._access.state().get
        found: _ByTunnel = {}
        missing: _ByTunnel = {}
        for tunnel in tunnels:
            key, revision = keys[tunnel]
            try:
                record = get(key, revision)
            except Exception as problem:
                self._fail(tunnel, problem)
                continue
            if record is None:
                missing[tunnel] = None
            elif len(record[0]) <= _SMALL_VALUE_BYTES or tunnel.disconnecting:
                found[tunnel] = record
            else:
                tunnel.send("answer", record, *self._lines(), len(record[0]))
                tunnel.on_unread(len(record[0]))
                self._finish({tunnel: record}, 200)
        self._answer(found, 200)
        self._answer(missing, 404)

    def _lines(self) -> tuple[bytes, bytes, bytes]:
        """Return the header lines that only the node knows."""
        closing = b"Connection: close\r\n" if self._site.is_stopping else b""
        return self._site.api.common_headers.lines(200), header_lines(self._staleness), closing

    def _answer(self, outcomes: _ByTunnel, status: int) -> None:
        if outcomes:
            self._link.send("answers", 0, [tunnel.number for tunnel in outcomes], [*outcomes.values()], self._lines())
            self._finish(outcomes, status)

    def _finish(self, outcomes: _ByTunnel, status: int) -> None:
        api, route, method = self._site.api, self._kind.route, self._kind.method
        seconds, record = api.seconds() - self._started, api.metrics.record
        if seconds > api.limits.slow_request_seconds:
            for tunnel, outcome in outcomes.items():
                subject = self._subject_of(tunnel)
                size_bytes = size_of((subject, outcome))
                self._access.report_slow(f"{method.decode('ascii')} {route}", subject, status, size_bytes, seconds)
        for tunnel in outcomes:
            record(route, method, status, seconds)
            if not tunnel.disconnecting:
                tunnel.connection.end_request()

    def _subject_of(self, tunnel: Tunnel) -> object:
        """Return the command of a write, or the key of a read."""
        operation = self._operations[tunnel]
        return operation if self._kind.consistency is None else operation[0]

    def refuse(self, tunnels: Sequence[Tunnel], error: RaftKVError) -> None:
        for tunnel in tunnels:
            self._fail(tunnel, error)

    def _fail(self, tunnel: Tunnel, error: Exception) -> None:
        def send(response: Any) -> None:
            if not tunnel.disconnecting:
                tunnel.connection.end_request(response)
                tunnel.send("answered")

        exchange = Exchange(self._kind.method, b"", b"", {}, b"", self._started, send, tunnel.connection_facts)
        exchange.route, exchange.access, exchange.subject = self._kind.route, self._access, self._subject_of(tunnel)
        exchange.size_bytes = size_of(exchange.subject)
        exchange.observed_by(self._site.api.observer)
        fail(exchange, error, self._staleness)
