"""Counts each HTTP request in the metrics when it ends, and reports it to the node if it was slow."""

import re
from collections.abc import Callable
from functools import partial
from typing import Final
from urllib.parse import unquote_to_bytes

from raftkv.access.request_keys import first_key
from raftkv.config import Limits
from raftkv.etcd.etcd_api import WAITING_METHODS, EtcdApi
from raftkv.etcd.etcd_messages import METHODS
from raftkv.interfaces import INode, RequestReport
from raftkv.kvstore.command_table import ROWS
from raftkv.kvstore.commands import innermost
from raftkv.web.etcd_gateway import GATEWAY_PREFIX, context_of
from raftkv.web.http.exchange import Exchange, ExchangeObserver, HttpResponse
from raftkv.web.http.response_body import StreamedResponse
from raftkv.web.prometheus_metrics import KNOWN_METHODS, RequestMetrics

#: Routes and gRPC methods that take long on purpose.
LONG_ROUTES: Final = frozenset(
    (
        *("/v1/watch", "/v1/elections/{name}/observe", "/v1/snapshots/latest", "/v1/cluster/status"),
        "/v1/cluster/fault-tolerance",
        *("/v1/cluster/members", "/v1/cluster/members/{id}", "/v1/cluster/members/{id}/promote"),
        *(
            route
            for path, method in METHODS.items()
            if method.streams_responses or path in WAITING_METHODS or path.endswith(("MemberRemove", "MemberPromote"))
            for route in (path, *method.gateway_paths)
        ),
    )
)

_KEY_PARAMETER: Final = re.compile(rb"(?:^|&)(?:key|prefix|start)=([^&]*)")
_KEY_PATH: Final = re.compile(rb"/v1/(?:kv|locks|elections)/(.+)")


class RequestObserver(ExchangeObserver):
    """Observes the requests of one node's HTTP port.

    :param seconds: the reactor's clock.
    """

    def __init__(
        self, node: INode, etcd: EtcdApi | None, metrics: RequestMetrics, limits: Limits, seconds: Callable[[], float]
    ) -> None:
        self._node = node
        self._etcd = etcd
        self._record = metrics.record
        self._limits = limits
        self._seconds = seconds

    def answered(self, exchange: Exchange, response: HttpResponse) -> None:
        seconds, method = self._seconds() - exchange.started, exchange.method
        self._record(exchange.route, method if method in KNOWN_METHODS else b"other", response.status, seconds)
        if seconds > self._limits.slow_request_seconds:
            self._ended(exchange, response.status, len(response.body))

    def streaming(self, exchange: Exchange, response: StreamedResponse) -> StreamedResponse:
        began = self._seconds()
        self._record(exchange.route, exchange.method, response.status, began - exchange.started)
        if exchange.route in LONG_ROUTES:
            return response  # a watch does not keep its exchange
        return response._replace(ended=partial(self._body_ended, exchange, response.status, began))

    def _body_ended(self, exchange: Exchange, status: int, began: float, size_bytes: int, is_complete: bool) -> None:
        self._ended(exchange, status if is_complete else "cancelled", size_bytes, self._seconds() - began)

    def abandoned(self, exchange: Exchange) -> None:
        self._ended(exchange, "cancelled", 0)

    def _ended(self, exchange: Exchange, result: int | str, size_bytes: int, sending_seconds: float = 0.0) -> None:
        seconds = self._seconds() - exchange.started
        if seconds <= self._limits.slow_request_seconds or exchange.is_reported or _waits_on_purpose(exchange):
            return
        exchange.is_reported = True  # an abandoned request may still get its response
        method = exchange.method if exchange.method in KNOWN_METHODS else b"other"
        self._node.report_slow(
            RequestReport(
                operation=f"{method.decode('ascii')} {exchange.route}",
                user=self._user_of(exchange),
                client=exchange.peer.host,
                key=_key_of(exchange),
                size_bytes=exchange.size_bytes + size_bytes,
                seconds=seconds,
                result=result,
                sending_seconds=sending_seconds,
            )
        )

    def _user_of(self, exchange: Exchange) -> str | None:
        if hasattr(exchange, "access"):
            return exchange.access.rights.tally.user
        is_gateway = exchange.path.startswith(GATEWAY_PREFIX)
        return self._etcd.caller_of(context_of(exchange)).rights.tally.user if self._etcd and is_gateway else None


def _waits_on_purpose(exchange: Exchange) -> bool:
    if isinstance(exchange.subject, tuple):
        command = innermost(exchange.subject)
        return bool(ROWS[command[0]].field(command, "wait_ms"))
    return exchange.route in LONG_ROUTES


def _key_of(exchange: Exchange) -> bytes | None:
    if exchange.subject is not None:
        return first_key(exchange.subject)
    found = _KEY_PATH.match(exchange.path) or _KEY_PARAMETER.search(exchange.query.replace(b"+", b" "))
    return unquote_to_bytes(found[1]) if found else None
