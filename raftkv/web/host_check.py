"""Protects a node without TLS from DNS rebinding.

A web page can let its own host name resolve to the address of a node. Its requests then reach the node, and their
``Origin`` equals their ``Host``. Only the name in ``Host`` shows that they are foreign. Such a page has no credentials
and cannot complete a TLS handshake, so a client with either needs no check.
"""

import re
from collections.abc import Mapping
from typing import Final

from raftkv.access.authorizer import Authorizer
from raftkv.config import Address, NodeConfig
from raftkv.errors import Forbidden, NoLeader, Unauthenticated
from raftkv.transport.connection_facts import ConnectionFacts
from raftkv.web.http.request_parser import shown

_PORT: Final = re.compile(rb"\.?(:[0-9]*)?\Z")
_NOT_FROM_DNS: Final = re.compile(rb"|localhost|[0-9]{1,3}(\.[0-9]{1,3}){3}|\[[0-9a-f:.]+(%[^\]]+)?\]")
_MAX_REMEMBERED: Final = 64
_MAX_REMEMBERED_BYTES: Final = 300


def is_from_browser(headers: Mapping[bytes, bytes]) -> bool:
    """Return whether a web page may have caused a request."""
    agent = headers.get(b"user-agent", b"")
    return agent.startswith(b"Mozilla/") or b"origin" in headers or b"sec-fetch-site" in headers


class HostCheck:
    """Checks the ``Host`` of requests.

    :param machine_name: the host name of this machine.
    :ivar own: values of the header that are known not to be foreign; requests with them need no check.
    """

    def __init__(self, config: NodeConfig, authorizer: Authorizer, machine_name: str) -> None:
        self._authorizer = authorizer
        self._machine_names = (machine_name, machine_name.partition(".")[0])
        self.configure(config)

    def configure(self, config: NodeConfig) -> None:
        """Use a reloaded configuration."""
        advertised = (config.http_advertised_addr, config.rpc_advertised_addr, config.raft_advertised_addr)
        hosts = (address.host for address in (config.http_addr, *map(Address.parse, advertised)))
        self._names = {name.lower().rstrip(".").encode() for name in (*self._machine_names, *hosts, *config.http_hosts)}
        self._serves_all_programs = config.auth_anonymous
        self.own: set[bytes] = set()

    def is_foreign(self, peer: ConnectionFacts, host: bytes) -> bool:
        """Return whether a page could have chosen the ``Host`` of a request."""
        if host in self.own or peer.is_tls or peer.is_control:
            return False
        name = _PORT.sub(b"", host.lower())
        if name not in self._names and not _NOT_FROM_DNS.fullmatch(name):
            return True
        if len(self.own) >= _MAX_REMEMBERED:
            self.own.clear()
        if len(host) <= _MAX_REMEMBERED_BYTES:
            self.own.add(host)
        return False

    def serves_program(self, *, has_credentials: bool) -> bool:
        """Return whether a client that is no browser may use a foreign ``Host``. Its credentials are checked later."""
        return self._serves_all_programs or (has_credentials and self._authorizer.has_users)

    def check_foreign(self, headers: Mapping[bytes, bytes], *, has_credentials: bool, is_public: bool) -> None:
        """Check a request whose ``Host`` is foreign.

        :param is_public: whether its route needs no right, as health checks and the login do.
        :raises RaftKVError: it would be served as ``anonymous``.
        """
        authorizer = self._authorizer
        if has_credentials and authorizer.has_users:  # without users they are ignored, and a page can invent some
            return
        if (is_public or self._serves_all_programs) and not is_from_browser(headers):
            return
        reason = (
            f"Host {shown(headers[b'host'])}: expected localhost, an IP address, or a name in the setting httpHosts"
        )
        if authorizer.is_open:
            raise NoLeader() if authorizer.may_lack_users else Forbidden(reason)
        if not is_public and authorizer.serves_anonymous:
            raise Unauthenticated(f"{reason}; any other name needs credentials")  # the dashboard then offers its login
