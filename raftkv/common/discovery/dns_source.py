"""Finds nodes by SRV records, or else by the A and AAAA records of a name."""

import socket
from itertools import product
from typing import Any, Final

import dns.exception
import dns.name
import dns.resolver

from raftkv.common.discovery.source_model import (
    PortName,
    SourceAccess,
    SourceFailed,
    SourceName,
    usable_addresses,
)
from raftkv.common.host_port import join_address, split_address

_MAX_TIMEOUTS: Final = 3  # of the queries for hosts, after which the others are not asked
_PAYLOAD_BYTES: Final = 4096  # without EDNS, Consul cuts its answers to three records, and does not mark them


class DnsSource:
    """A domain. If the source names a server, that server also resolves the hosts, which the system may not know.

    :ivar names: the host name of each IP address with its port that the last lookup has returned.
    """

    def __init__(self, name: SourceName, access: SourceAccess) -> None:
        self._domain, self._port = split_address(name.name, 0)
        self._server, self._server_port = name.server
        self._access = access
        self._failed_servers: list[str] = []  # they are asked last
        self.names: dict[str, str] = {}

    def addresses(self, port: PortName, default_port: int) -> tuple[str, ...]:
        """Return the targets of ``_PORT._tcp.NAME``, for HTTP or else those of NAME, or else its addresses."""
        self.names = {}
        try:
            return self._look_up(port, self._port or default_port)
        except dns.exception.Timeout:
            raise SourceFailed(f"no answer within {self._access.timeout_seconds:g} s") from None
        except (dns.exception.DNSException, OSError) as error:
            raise SourceFailed(str(error)) from None

    def _look_up(self, port: PortName, default_port: int) -> tuple[str, ...]:
        service = f"_{port}._tcp.{self._domain}"
        if not (answer := self._services(service)):
            if self._access.stays_in_domain:
                return (join_address(self._domain.rstrip("."), default_port),)
            # Consul has the port of each instance in the SRV records of NAME. Kubernetes has all ports of a pod there.
            records = (
                [each for each in self._services(self._domain) if each.port]
                if port == "http" and not self._port
                else []
            )
            if records and all(record.port != default_port for record in records):
                return self._targets(records)
            return self._resolved([(self._domain, default_port)])
        records = [record for record in answer if record.target != dns.name.root]
        if self._access.stays_in_domain:
            domain = answer.qname.parent().parent()  # as it was asked: with the search domain, and before any CNAME
            records = [record for record in records if record.target.is_subdomain(domain)]
            if not records:
                raise SourceFailed(f"all targets of {service} are outside of this domain; to use them, give a CA")
        return self._targets(records)

    def _services(self, name: str) -> Any:
        try:
            return self._query(name, "SRV")
        except dns.resolver.NoNameservers, dns.resolver.NoResolverConfiguration:
            return ()  # the server of an isolated container network fails for all names but those of containers

    def _targets(self, records: list[Any]) -> tuple[str, ...]:
        targets = usable_addresses(f"{record.target.to_text(omit_final_dot=True)}:{record.port}" for record in records)
        if self._server and not self._access.stays_in_domain:
            return self._resolved([split_address(target) for target in targets])
        return targets

    def _resolved(self, targets: list[tuple[str, int]]) -> tuple[str, ...]:
        """Return the IP addresses of hosts. A query that fails does not hide the answers of the others."""
        errors = []
        for (host, port), kind in product(targets, ("A", "AAAA") if self._server else ("",)):
            try:
                self.names |= {join_address(each, port): host.rstrip(".") for each in self._ip_addresses(host, kind)}
            except (dns.resolver.NoNameservers, dns.exception.Timeout) as error:
                errors.append(error)
                if sum(isinstance(each, dns.exception.Timeout) for each in errors) > _MAX_TIMEOUTS:
                    break
        if errors and not self.names:
            raise errors[0]
        return usable_addresses(self.names)

    def _ip_addresses(self, host: str, kind: str) -> list[str]:
        if self._server:
            return [record.address for record in self._query(host, kind)]
        return [str(found[4][0]) for found in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)]

    def _query(self, name: str, kind: str) -> Any:
        """Return the records of a name; an empty tuple if there are none.

        Each server is asked for all search names. dnspython would wait for a silent one again at each of them.
        """
        resolver = dns.resolver.Resolver(configure=not self._server)
        if self._server:
            resolver.nameservers, resolver.port = [self._server], self._server_port
        *others, last = sorted(map(str, resolver.nameservers), key=self._failed_servers.__contains__)
        for server in others:
            try:
                return self._ask(resolver, server, name, kind, self._access.timeout_seconds / (len(others) + 1))
            except dns.resolver.NoNameservers, dns.exception.Timeout:
                self._failed_servers = [*self._failed_servers, server][-len(others) :]
        return self._ask(resolver, last, name, kind, self._access.timeout_seconds)

    def _ask(self, resolver: dns.resolver.Resolver, server: str, name: str, kind: str, seconds: float) -> Any:
        resolver.nameservers = [server]
        for version in (0, -1):  # of EDNS; none for a server that does not understand it
            resolver.use_edns(version, payload=_PAYLOAD_BYTES)
            try:
                return resolver.resolve(name, kind, search=not self._server, lifetime=seconds)
            except dns.resolver.NXDOMAIN, dns.resolver.NoAnswer:
                break
            except dns.resolver.NoNameservers as error:
                if version or "FORMERR" not in str(error):
                    raise
        return ()
