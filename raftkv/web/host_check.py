"""Protects an open cluster on a loopback address from DNS rebinding.

A web page can let its own host name resolve to 127.0.0.1. Its requests then reach the node, and their ``Origin`` equals
their ``Host``. Only the name in ``Host`` shows that they are foreign.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from twisted.logger import Logger

from raftkv.config import NodeConfig
from raftkv.errors import Forbidden
from raftkv.transport.wrongport import SeldomLog
from raftkv.web.http.request_parser import shown

_PORT: Final = re.compile(rb"\.?(:[0-9]*)?\Z")
_NOT_FROM_DNS: Final = re.compile(rb"localhost|[0-9]{1,3}(\.[0-9]{1,3}){3}|\[[0-9a-f:.]+\]")
#: Routes that were released without the check. A proxy in front of them continues to work until ``httpHosts`` is set.
_TOLERANT_ROUTES: Final = frozenset(
    (
        *("/", "/get", "/set", "/delete", "/health/live", "/health/ready", "/metrics", "/v1/status", "/v1/watch"),
        *("/v1/kv", "/v1/kv/", "/v1/kv/{key}", "/v1/txn", "/v1/increment", "/v1/compact"),
        *("/v1/leases", "/v1/leases/{id}", "/v1/leases/{id}/keepalive", "/v1/locks", "/v1/locks/{name}"),
        *("/v1/elections/{name}", "/v1/elections/{name}/observe", "/v1/snapshots", "/v1/snapshots/latest"),
        *("/v1/archive", "/v1/cluster", "/v1/cluster/members", "/v1/cluster/members/{id}"),
        *("/v1/cluster/members/{id}/promote", "/v1/cluster/transfer-leadership"),
    )
)


def is_from_browser(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether a web page may have caused a request."""
    agent = headers.get(b"user-agent", b"")
    return agent.startswith(b"Mozilla/") or b"origin" in headers or b"sec-fetch-site" in headers


class HostCheck:
    """Checks the ``Host`` of requests from browsers.

    :param config: returns the configuration in force.
    :param is_open: returns whether requests without credentials have all rights.
    :ivar local_host: the latest ``Host`` that cannot come from DNS; requests with it need no check.
    """

    _log = Logger()

    def __init__(
        self, config: Callable[[], NodeConfig], *, is_open: Callable[[], bool], seconds: Callable[[], float]
    ) -> None:
        self._config = config
        self._is_open = is_open
        self._seconds = seconds
        self._seldom = SeldomLog()
        self.local_host: bytes | None = None

    def check(self, template: str, headers: Mapping[bytes, bytes]) -> None:
        """Check a request.

        :raises Forbidden: it comes from a browser, and its ``Host`` is foreign.
        """
        host, allowed = _PORT.sub(b"", headers.get(b"host", b"").lower()), self._config().http_hosts
        if _NOT_FROM_DNS.fullmatch(host):
            self.local_host = headers[b"host"]
            return
        if not is_from_browser(headers) or host.decode("latin-1") in allowed or not self._is_open():
            return
        reason = f"Host {shown(host)}: expected localhost, an IP address, or a name in the setting httpHosts"
        if allowed or template not in _TOLERANT_ROUTES:
            raise Forbidden(reason)
        if self._seldom.is_due(now=self._seconds()):
            self._log.warn("answered a browser that a foreign page may control: {reason}", reason=reason)
